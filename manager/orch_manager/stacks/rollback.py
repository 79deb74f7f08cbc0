"""Chooses the releases of a stack that a rollback restores or a diff compares, and computes the diff."""

from collections.abc import Iterator
from functools import partial
from typing import Any

from orch_manager.releases.stack_releases import (
    choose_release,
    default_target,
    is_rolled_back,
    numbered_release,
)
from orch_manager.stacks.changes import field_changes, route_changes
from orch_manager.stacks.kept_secrets import as_restored
from orch_manager.stacks.plan_values import PlanValues
from orch_manager.stacks.snapshots import content_ids, snapshot
from orch_manager.stacks.sources import serving_release, variable_changes
from orch_manager.store.schema import SCHEMA
from orch_manager.store.tables import StoreReader
from orch_model.services import effects
from orch_proto import control_pb2 as control
from orch_proto.control_pb2 import ApplyStackRequest, DiffStackRequest, DiffStackResponse, ObjectChange
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, StackRelease, Volume
from orch_rpc.errors import NotFound


def release_to_restore(reader: StoreReader, request: ApplyStackRequest, what: str) -> StackRelease:
    """Returns the release that a rollback request restores, adjusted to keep current certificates and secrets.

    `kept_secrets.as_restored` describes the adjustments.

    Raises:
        NotFound: the stack or the release does not exist.
        FailedPrecondition: the release never succeeded, or there is no release to return to.
    """
    stack = _stack(reader, request.spec.name, what)
    if request.request_id and request.request_id == stack.current.request_id:
        return stack.current  # This is a retry of the rollback that created the current release.
    return choose_release(
        reader,
        stack,
        request.rollback,
        what,
        partial(as_restored, reader, stack.id, keep_secrets=request.rollback.keep_secrets),
    )


def diff(reader: StoreReader, request: DiffStackRequest) -> DiffStackResponse:
    """Returns the differences between two releases of a stack, or between a release and what is running.

    Raises:
        NotFound: the stack or a release does not exist.
    """
    what = f"cannot compare the releases of stack {request.name}"
    stack = _stack(reader, request.name, what)
    if request.to_release:
        new = numbered_release(stack, request.to_release, what)
    else:
        new = snapshot(reader, stack.id, request.name)
        new.source.CopyFrom(serving_release(stack, reader.find(Service, stack_id=stack.id)).source)
    if request.from_release:
        old = numbered_release(stack, request.from_release, what)
    elif is_rolled_back(stack):
        old = stack.current
    else:
        old = default_target(reader, stack, partial(as_restored, reader, stack.id, keep_secrets=False)) or stack.current
        if old.is_undone:
            old = stack.current
    kinds: tuple[Any, ...] = (Network, Secret, Config, Volume, Service)
    changes = [change for kind in kinds for change in _changes(kind, old, new)]
    changes += variable_changes(request.name, old.source.stored_variables, new.source.stored_variables)
    PlanValues([stack]).prepare_changes(changes)
    return DiffStackResponse(from_release=old.number, to_release=new.number, changes=changes)


def _changes(kind: Any, old: StackRelease, new: StackRelease) -> Iterator[ObjectChange]:
    schema = SCHEMA[kind]
    before = {entry.annotations.name: entry for entry in getattr(old.spec, f"{schema.label}s")}
    after = {entry.annotations.name: entry for entry in getattr(new.spec, f"{schema.label}s")}
    for name in sorted(before | after):
        change = ObjectChange(kind=schema.number, name=name, change=control.CHANGE_KIND_UPDATE)
        if name not in before or name not in after:
            change.change = control.CHANGE_KIND_CREATE if name in after else control.CHANGE_KIND_REMOVE
            if kind is Service:
                change.fields.extend(route_changes(before.get(name), after.get(name)))
        elif kind in (Secret, Config) and content_ids(old, kind).get(name) != content_ids(new, kind).get(name):
            change.change = control.CHANGE_KIND_REPLACE
        elif before[name] == after[name]:
            continue
        else:
            change.fields.extend(field_changes(before[name], after[name]))
            if kind is Service and effects.needs_new_tasks(before[name], after[name]):
                in_place = effects.only_limits_differ(before[name], after[name]) or after[name].HasField("schedule")
                change.change = control.CHANGE_KIND_UPDATE if in_place else control.CHANGE_KIND_REPLACE
        yield change


def _stack(reader: StoreReader, name: str, what: str) -> Stack:
    for stack in reader.find(Stack, name=name):
        return stack
    raise NotFound(what, "there is no stack with this name", "list them with orch stack ls")
