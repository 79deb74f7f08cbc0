"""Reads a stack's history: what a rollback returns to, and what it needs."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import filterfalse

from orch_manager.state.objects import used_ids
from orch_model.services import effects
from orch_model.services.releases import version_has_run
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import Stack, StackVersion
from orch_proto.specs_pb2 import ServiceSpec

_UNSUCCESSFUL = (objects.RELEASE_OUTCOME_FAILED, objects.RELEASE_OUTCOME_PAUSED, objects.RELEASE_OUTCOME_ROLLED_BACK)


def rollback_target(current: StackVersion, earlier: Sequence[StackVersion]) -> StackVersion | None:
    """Returns the last version that ran before `current`, or None. `earlier` has the newest first.

    Scaling, labels and renewed certificates do not use up the step: unless `current` has failed, versions of the same
    release are skipped if another one ran.
    """
    ran = _proven(earlier, current)
    is_any = current.outcome in _UNSUCCESSFUL
    present = _without_renewals(current)
    others = (each for each in ran if is_any or not is_same_release(_without_renewals(each), present))
    return next(others, next(iter(ran), None))


def _without_renewals(version: StackVersion) -> StackVersion:
    """Returns a copy whose routes say only whether they have a certificate of their own."""
    plain = StackVersion(spec=version.spec)
    for route in (route for spec in plain.spec.services for route in spec.endpoint.routes if route.certificate_id):
        route.certificate = route.certificate_id = "own"
    return plain


def last_that_ran(stack: Stack, new: StackVersion | None = None) -> StackVersion | None:
    """Returns the newest version that ran, which may be the current one. `new` is about to replace that."""
    return next(iter(_proven((stack.current, *stack.history), new or stack.current)), None)


def _proven(versions: Sequence[StackVersion], latest: StackVersion) -> list[StackVersion]:
    """Returns the versions that ran, except those with a program that has only had 0 replicas.

    Such a program matters only if its service has replicas in `latest`, because a rollback may keep that count.
    """
    ran = list(filter(version_has_run, versions))
    wanted = {spec.annotations.name for spec in latest.spec.services if not _is_stopped(spec)}
    tried: dict[str, list[ServiceSpec]] = {}
    for version in filter(version_has_run, (latest, *ran)):
        for spec in filterfalse(_is_stopped, version.spec.services):
            tried.setdefault(spec.annotations.name, []).append(spec)

    def is_untried(spec: ServiceSpec) -> bool:
        name = spec.annotations.name
        return name in wanted and not any(effects.is_same_program(spec, other) for other in tried.get(name, ()))

    return [version for version in ran if not any(map(is_untried, filter(_is_stopped, version.spec.services)))]


def _is_stopped(spec: ServiceSpec) -> bool:
    return spec.mode.HasField("replicated") and not spec.mode.replicated.replicas


def is_same_release(one: StackVersion, other: StackVersion) -> bool:
    """Returns whether two versions have the same services, which differ at most in their tuning."""
    return len(one.spec.services) == len(other.spec.services) and all(
        left.annotations.name == right.annotations.name and effects.is_only_tuned(left, right)
        for left, right in zip(one.spec.services, other.spec.services, strict=True)
    )


def needed_ids(version: StackVersion) -> set[str]:
    """Returns the IDs of the secrets and configs that a version declares or uses, and the names of its networks."""
    used = map(used_ids, version.spec.services)
    return {*version.secret_ids.values(), *version.config_ids.values()}.union(*used)
