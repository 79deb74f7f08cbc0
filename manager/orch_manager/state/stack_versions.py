"""Reads a stack's history: what a rollback returns to, and what it needs."""

from __future__ import annotations

from collections.abc import Sequence

from orch_manager.state import task_states
from orch_manager.state.objects import referenced_ids
from orch_model.services.releases import version_has_run
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import Stack, StackVersion

_UNSUCCESSFUL = (objects.RELEASE_OUTCOME_FAILED, objects.RELEASE_OUTCOME_PAUSED, objects.RELEASE_OUTCOME_ROLLED_BACK)


def rollback_target(current: StackVersion, earlier: Sequence[StackVersion]) -> StackVersion | None:
    """Returns the last version that ran before `current`, or None. `earlier` has the newest first.

    Scaling and label changes do not use up the step: unless `current` has failed, versions with its programs are
    skipped if another one ran.
    """
    ran = list(filter(version_has_run, earlier))
    is_any = current.outcome in _UNSUCCESSFUL
    return next((each for each in ran if is_any or not has_same_programs(each, current)), next(iter(ran), None))


def last_that_ran(stack: Stack) -> StackVersion | None:
    """Returns the newest version that ran, which may be the current one."""
    return next(filter(version_has_run, (stack.current, *stack.history)), None)


def has_same_programs(one: StackVersion, other: StackVersion) -> bool:
    """Returns whether two versions have the same services, with the same tasks."""
    return len(one.spec.services) == len(other.spec.services) and all(
        left.annotations.name == right.annotations.name and task_states.is_same_program(left, right)
        for left, right in zip(one.spec.services, other.spec.services, strict=True)
    )


def needed_ids(version: StackVersion) -> set[str]:
    """Returns the IDs of the secrets and configs that a version declares or uses, and the names of its networks."""
    used = (referenced_ids(service.task) for service in version.spec.services)
    return {*version.secret_ids.values(), *version.config_ids.values()}.union(*used)
