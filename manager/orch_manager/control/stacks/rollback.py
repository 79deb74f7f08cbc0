"""Chooses the versions of a stack that a rollback restores or a diff compares, and computes the diff."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from orch_manager.control.stacks.changes import field_changes, route_changes
from orch_manager.control.stacks.kept_secrets import as_restored
from orch_manager.control.stacks.snapshots import content_ids, snapshot
from orch_manager.state.stack_versions import rollback_target
from orch_manager.store.schema import SCHEMA
from orch_manager.store.tables import StoreReader
from orch_model.enums import enum_word
from orch_model.services import effects
from orch_model.services.releases import version_has_run
from orch_proto import control_pb2 as control
from orch_proto.control_pb2 import ApplyStackRequest, DiffStackRequest, DiffStackResponse, ObjectChange
from orch_proto.objects_pb2 import Config, Network, ReleaseOutcome, Secret, Service, Stack, StackVersion, Volume
from orch_rpc.errors import FailedPrecondition, NotFound


def version_to_restore(reader: StoreReader, request: ApplyStackRequest, what: str) -> StackVersion:
    """Returns the version that a rollback asks for, with the secrets and certificates that it keeps.

    Raises:
        NotFound: the stack or the version does not exist.
        FailedPrecondition: the version never ran, or there is none to return to.
    """
    stack, wanted = _stack(reader, request.spec.name, what), request.rollback
    current, history = stack.current, f"orch stack history {request.spec.name}"
    if request.request_id and request.request_id == current.request_id:
        return current  # a retry of the rollback that made this version
    if wanted.to_version:
        version = _version(stack, wanted.to_version, what)
        if not version_has_run(version) and not wanted.force:
            outcome = enum_word(ReleaseOutcome, version.outcome).replace("_", " ")
            why = f"version {version.number} never ran ({outcome if version.spec.services else 'no services'})"
            raise FailedPrecondition(what, why, f"choose another from `{history}`, or add --force")
        return as_restored(reader, stack.id, version, keep_secrets=wanted.keep_secrets)
    if _is_rolled_back(stack):
        why = f"it has been rolled back to version {current.restored_version} already"
        raise FailedPrecondition(what, why, f"choose a version from `{history}`, and name it with --to")
    if (target := _default_target(reader, stack, keep_secrets=wanted.keep_secrets)) is None:
        raise FailedPrecondition(what, "no earlier version of it ran", f"`{history}` lists the versions")
    return target


def diff(reader: StoreReader, request: DiffStackRequest) -> DiffStackResponse:
    """Returns what differs between two versions of a stack, or between one and what runs.

    Raises:
        NotFound: the stack or a version does not exist.
    """
    what = f"cannot compare the versions of stack {request.name}"
    stack = _stack(reader, request.name, what)
    new = _version(stack, request.to_version, what) if request.to_version else snapshot(reader, stack.id, request.name)
    if request.from_version:
        old = _version(stack, request.from_version, what)
    elif _is_rolled_back(stack):
        old = stack.current
    else:
        old = _default_target(reader, stack) or stack.current
    kinds: tuple[Any, ...] = (Network, Secret, Config, Volume, Service)
    changes = [change for kind in kinds for change in _changes(kind, old, new)]
    return DiffStackResponse(from_version=old.number, to_version=new.number, changes=changes)


def _default_target(reader: StoreReader, stack: Stack, *, keep_secrets: bool = False) -> StackVersion | None:
    """Prefers a version that ran the services that have replicas now: `orch service scale` makes no version."""
    scaled = StackVersion(spec=stack.current.spec, outcome=stack.current.outcome)
    modes = {item.spec.annotations.name: item.spec.mode for item in reader.find(Service, stack_id=stack.id)}
    for spec in scaled.spec.services:
        if spec.annotations.name in modes:
            spec.mode.CopyFrom(modes[spec.annotations.name])
    history = [as_restored(reader, stack.id, version, keep_secrets=keep_secrets) for version in stack.history]
    return rollback_target(scaled, history) or rollback_target(stack.current, history)


def _is_rolled_back(stack: Stack) -> bool:
    return bool(stack.current.restored_version) and version_has_run(stack.current)


def _changes(kind: Any, old: StackVersion, new: StackVersion) -> Iterator[ObjectChange]:
    schema = SCHEMA[kind]
    before, after = (
        {entry.annotations.name: entry for entry in getattr(version.spec, f"{schema.label}s")} for version in (old, new)
    )
    for name in sorted(before | after):
        change = ObjectChange(kind=schema.number, name=name, change=control.CHANGE_KIND_UPDATE)
        if name not in before or name not in after:
            change.change = control.CHANGE_KIND_CREATE if name in after else control.CHANGE_KIND_REMOVE
            change.fields.extend(route_changes(before.get(name), after.get(name)) if kind is Service else ())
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


def _version(stack: Stack, number: int, what: str) -> StackVersion:
    versions = {version.number: version for version in (stack.current, *stack.history)}
    if number not in versions:
        kept = ", ".join(map(str, sorted(versions)))
        raise NotFound(what, f"its history has no version {number}", f"choose one of {kept}")
    return versions[number]
