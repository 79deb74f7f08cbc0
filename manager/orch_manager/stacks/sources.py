"""Keeps the source of a stack's releases: the files as they were written, and the variables. See decision 125.

The leader never parses a source. A client reads it, loads it with a change, and sends the result as an *edit*.
"""

from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Final

from orch_manager.releases.kept_access_rules import keep_access_rules
from orch_manager.releases.stack_releases import service_declaration
from orch_manager.stacks.snapshots import list_externals, snapshot
from orch_manager.state.objects import copy_spec
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.options import hide_passwords, may_contain_password
from orch_manager.store.tables import StoreReader
from orch_model.rollback_targets import UNSUCCESSFUL
from orch_model.services.effects import is_same_task_spec
from orch_model.services.modes import is_standalone
from orch_model.services.releases import is_in_release
from orch_model.services.revisions import has_fallback, without_new_revision
from orch_model.services.update_defaults import as_written
from orch_model.stored_variables import HIDDEN, variable_problems
from orch_proto.control_pb2 import (
    CHANGE_KIND_UPDATE,
    ApplyStackRequest,
    FieldChange,
    GetStackSourceRequest,
    GetStackSourceResponse,
    ObjectChange,
    StackEdit,
)
from orch_proto.objects_pb2 import ROLLOUT_PHASE_CANARY, ROLLOUT_PHASE_IN_PROGRESS, Service, Stack, StackRelease
from orch_proto.specs_pb2 import ServiceSpec, StackSource, StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_STACK
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OutOfDate
from orch_support.text import first_few

_NAMED_VARIABLES: Final = 5


def serving_release(stack: Stack, services: Iterable[Service]) -> StackRelease:
    """Returns the release whose source and stored variables apply to a stack with these services.

    That is the current release, unless it was rolled back, or has failed while older revisions still serve. A release
    that has failed without anything to fall back on, such as the first, does serve, so a variable can repair it.
    """
    current = stack.current
    is_stuck = current.phase in UNSUCCESSFUL and any(has_fallback(each) for each in services if is_in_release(each))
    return _fallback(stack, current) if is_stuck or current.is_undone else current


def _fallback(stack: Stack, failed: StackRelease) -> StackRelease:
    """Returns the release that serves in place of a failed one, or the failed release if the history has none."""
    earlier = {release.number: release for release in stack.history}
    release = failed
    while release.base_release in earlier:
        release = earlier[release.base_release]
        if not release.is_undone:
            break
    return release


def follow(stack: Stack, serving: StackRelease, new: StackRelease) -> None:
    """Prepares a release that is about to become current: gives it the source of `serving`, and its base release."""
    new.source.CopyFrom(serving.source)
    new.variables_release = serving.variables_release
    # If the new release fails, its services return to their stable revisions, and not to an unfinished one.
    is_unfinished = serving is stack.current and serving.phase in (ROLLOUT_PHASE_IN_PROGRESS, ROLLOUT_PHASE_CANARY)
    new.base_release = (serving.base_release if is_unfinished else 0) or serving.number


def follow_service_rollback(stack: Stack) -> None:
    """Gives the current release, which has rolled one service back, the source of the release that it returns to."""
    follow(stack, _fallback(stack, stack.current), stack.current)


def as_running(stack: Stack, service: Service) -> Service:
    """Returns a service of a stack as it runs: after a failed release, with its stable revision as the latest."""
    has_failed = stack.current.phase in UNSUCCESSFUL and has_fallback(service)
    return without_new_revision(service) if has_failed else service


def running_services(reader: StoreReader, stack: Stack) -> dict[str, ServiceSpec]:
    """Returns the specs that a stack's services run, by name, in the form in which a release stores them.

    After a failed release, these are the stable revisions. A service that has been removed from the release that serves
    has its spec from that release.
    """
    services = reader.find(Service, stack_id=stack.id)
    specs = {spec.annotations.name: spec for spec in serving_release(stack, services).spec.services}
    for service in services:
        if not service.pending_delete and not is_standalone(service):
            specs[name_of(service)] = service_declaration(reader, as_running(stack, service))
    copies = StackSpec(services=specs.values()).services
    keep_access_rules(reader, stack, copies)
    return {spec.annotations.name: spec for spec in copies}


def unaffected_spec(reader: StoreReader, stack: Stack, service: Service) -> ServiceSpec:
    """Returns the spec that an edit gives a service whose definition it does not change, which is the one that runs."""
    spec = copy_spec(as_written(as_running(stack, service).spec))
    keep_access_rules(reader, stack, [spec])
    return spec


def read_source(reader: StoreReader, request: GetStackSourceRequest, *, is_reader: bool) -> GetStackSourceResponse:
    """Answers `Control.GetStackSource`. A reader gets the names of the variables, but no values."""
    response = GetStackSourceResponse(running=StackSpec(name=request.name), is_redacted=is_reader)
    stack = next(iter(reader.find(Stack, name=request.name)), None)
    if stack is None or stack.pending_delete:
        return response
    serving = serving_release(stack, reader.find(Service, stack_id=stack.id))
    response.release = serving.number
    response.current_release = stack.current.number
    if is_reader:
        response.source.CopyFrom(_for_readers(stack, serving))
    elif request.only_variables:
        response.source.stored_variables.update(serving.source.stored_variables)
    else:
        response.source.CopyFrom(serving.source)
        response.running.CopyFrom(_running_spec(reader, stack, serving))
    return response


def _for_readers(stack: Stack, serving: StackRelease) -> StackSource:
    source = serving.source
    shown = StackSource(
        stored_variables=dict.fromkeys(source.stored_variables, ""),
        local_variables=dict.fromkeys(source.local_variables, ""),
        used_variables=source.used_variables,
        is_complete=source.is_complete,
    )
    # The files have the commands, and the environment values that are not variables.
    if not stack.has_stored_variables and not may_contain_password(serving):
        shown.compose_files.extend(source.compose_files)
    return shown


def _running_spec(reader: StoreReader, stack: Stack, serving: StackRelease) -> StackSpec:
    spec = snapshot(reader, stack.id, name_of(stack)).spec
    del spec.services[:]
    spec.services.extend(running_services(reader, stack).values())
    # A failed release may have pruned secrets that the stable revisions use.
    declared = {secret.annotations.name for secret in spec.secrets}
    spec.secrets.extend(secret for secret in serving.spec.secrets if secret.annotations.name not in declared)
    list_externals(spec)
    for part in (*spec.services, *spec.volumes):
        hide_passwords(part)
    return spec


def check_source(request: ApplyStackRequest, stack: Stack | None, serving: StackRelease, what: str) -> None:
    """Checks that a deploy was loaded from what the stack stores now, so that it reverts nobody's change.

    Raises:
        InvalidArgument: a variable cannot be stored.
        OutOfDate: the stack or its variables have changed since the client read them.
    """
    for problem in variable_problems(request.source.stored_variables):
        raise InvalidArgument(what, problem)
    if request.HasField("edit"):
        current = stack.current.number if stack else 0
        if (request.edit.release, request.edit.current_release) != (serving.number, current):
            why = f"it has changed in the meantime, and release {serving.number} serves now"
            raise OutOfDate(what, why, "review that release and try again")
    elif request.source.stored_variables != serving.source.stored_variables:
        why = "the stack file was not loaded with the variables that the stack stores now"
        raise OutOfDate(what, why, "deploy again; in Python, load the file with `client.stacks.load`")


def check_failed_variables(
    reader: StoreReader, stack: Stack, serving: StackRelease, edit: StackEdit, what: str
) -> None:
    """Refuses an edit that would leave a service running with the variables of a failed release.

    A release can succeed for some services and fail for others, and its variables are then not stored. If the edit
    succeeded, a database could keep a password that its clients lack, while the stack looked healthy.

    Raises:
        FailedPrecondition: the edit does not affect such a service.
    """
    running = running_services(reader, stack)

    def running_as_in(release: StackRelease) -> set[str]:
        specs = {spec.annotations.name: spec for spec in release.spec.services}
        return {name for name in specs.keys() & running.keys() if is_same_task_spec(specs[name], running[name])}

    for failed, previous in pairwise([stack.current, *stack.history]):
        variables = _changed_names(serving.source.stored_variables, failed.source.stored_variables)
        if failed.number <= serving.number or not variables:
            continue
        updated = running_as_in(failed) - running_as_in(previous) - running_as_in(serving)
        for service in sorted(updated.intersection(edit.unaffected_services)):
            names = first_few(variables, _NAMED_VARIABLES)
            why = f"{service} still runs with the failed release {failed.number}, which has changed {names}"
            advice = f"undo that release with `orch rollback {name_of(stack)}`, or give {names} a new value too"
            raise FailedPrecondition(what, why, advice)


def variable_changes(stack_name: str, old: Mapping[str, str], new: Mapping[str, str]) -> list[ObjectChange]:
    """Returns the entry of a plan that names the stored variables which change, or no entry if none does."""
    fields = [
        FieldChange(
            path=f"variables.{name}", old_value=HIDDEN if name in old else "", new_value=HIDDEN if name in new else ""
        )
        for name in _changed_names(old, new)
    ]
    if not fields:
        return []
    return [ObjectChange(change=CHANGE_KIND_UPDATE, kind=OBJECT_KIND_STACK, name=stack_name, fields=fields)]


def describe_variable_changes(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """Returns the message for a release that changes stored variables, such as "set A, B; remove C"."""
    changed = _changed_names(old, new)
    names = {"set": [name for name in changed if name in new], "remove": [name for name in changed if name not in new]}
    return "; ".join(f"{verb} {first_few(each, _NAMED_VARIABLES)}" for verb, each in names.items() if each)


def _changed_names(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return sorted(name for name in {*old, *new} if old.get(name) != new.get(name))
