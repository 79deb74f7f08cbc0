"""Reads the stack object that a deploy starts from, and records the deploy in it as a new release."""

from typing import Final

from orch_manager.stacks import pruning, sources
from orch_manager.stacks.history import push_release
from orch_manager.stacks.parts import Deployment
from orch_manager.stacks.plan_values import PlanValues
from orch_manager.stacks.snapshots import snapshot
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState
from orch_model.limits import stack_size_problems
from orch_model.rollback_targets import last_successful
from orch_model.services.releases import is_successful
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_ROLLED_BACK,
    Config,
    Network,
    Secret,
    Service,
    Stack,
    StackRelease,
)
from orch_proto.specs_pb2 import StackSource
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OutOfDate

_STORED_WARNINGS: Final = 20


def current_stack(reader: StoreReader, request: ApplyStackRequest, what: str) -> Stack | None:
    """Returns the stack that a request deploys, or None if it does not exist yet.

    Raises:
        FailedPrecondition: the stack is being removed, or an edit would keep the variables of a failed release.
        InvalidArgument: a variable cannot be stored.
        OutOfDate: the stack is not at the release that the request expects, or has other variables.
    """
    stack = next(iter(reader.find(Stack, name=request.spec.name)), None)
    if stack is not None and stack.pending_delete:
        why = "it is being removed"
        dependents = pruning.outside_dependents(reader, stack.id)
        for kind in (Network, Secret, Config):
            for item in reader.find(kind, stack_id=stack.id):
                if item.id in dependents:
                    why += f", but {dependents[item.id]} still uses its {label_of(kind)} {name_of(item)}"
                    raise FailedPrecondition(what, why, "remove that service or container, or let it use another one")
        raise FailedPrecondition(what, why, "wait until it is gone: orch stack ls")
    release = stack.current.number if stack is not None else 0
    if request.if_absent and stack is not None:
        raise OutOfDate(what, "it exists already", "review the current release and try again")
    if request.if_release and release != request.if_release:
        reason = f"it is at release {release}, not {request.if_release}"
        raise OutOfDate(what, reason, "review the current release and try again")
    if not request.HasField("rollback"):
        serving = _serving(reader, stack)
        sources.check_source(request, stack, serving, what)
        if stack is not None and request.HasField("edit"):
            sources.check_failed_variables(reader, stack, serving, request.edit, what)
    return stack


def _serving(reader: StoreReader, stack: Stack | None) -> StackRelease:
    return sources.serving_release(stack, reader.find(Service, stack_id=stack.id)) if stack else StackRelease()


def is_retry(stack: Stack | None, request: ApplyStackRequest) -> bool:
    """Returns whether a request is a retry of the rollback or atomic deploy that created the current release."""
    return bool(request.request_id and stack and stack.current.request_id == request.request_id)


def write_stack(
    reader: StoreReader,
    stack: Stack | None,
    request: ApplyStackRequest,
    result: Deployment,
    *,
    restored: StackRelease | None,
    now_ms: int,
    what: str,
) -> None:
    """Adds the stack to the writes of `result`, with a new release that describes the state after those writes.

    A deploy that changes nothing usually stays at the current release. `DeploymentPlanner` explains the arguments.

    Raises:
        InvalidArgument: the release is too large.
    """
    number = stack.current.number if stack else 0
    serving = _serving(reader, stack)
    old_variables, variables = serving.source.stored_variables, request.source.stored_variables
    result.changes += sources.variable_changes(request.spec.name, old_variables, variables)
    if stack and not result.changed and variables == old_variables and not _is_new_attempt(stack, request):
        result.last_successful_release = (last_successful(stack) or StackRelease()).number
        result.release = number
        if restored is None:
            result.updates += _with_source(stack, request.source)
        return
    after = PendingState(reader)
    for item in (*result.updates, *result.creates):
        after.set(type(item), item.id, item)
    release = snapshot(after, result.stack_id, request.spec.name)
    if any(stack_size_problems(release.spec)):
        reason = f"with what is no longer in the file, it exceeds {defaults.STACK_BYTES // defaults.MIB} MiB"
        raise InvalidArgument(what, reason, "remove them with --prune, or split the stack")
    release.number = number + 1
    release.author = request.author
    release.deployed_at_unix_ms = now_ms
    sources.follow(stack or Stack(), serving, release)
    release.source.CopyFrom(request.source)
    if variables != old_variables:
        release.variables_release = release.number
        release.message = sources.describe_variable_changes(old_variables, variables)
    if restored is not None:
        release.variables_release = restored.variables_release
        release.restored_release = restored.number
        release.request_id = request.request_id
        release.message = f"rollback to release {restored.number}"
    if request.renew_anonymous_volumes:
        release.request_id = request.request_id  # A retry must not give the new volumes up too.
    result.release = number + 1
    if stack is None:
        new = Stack(id=result.stack_id, current=release, team=result.team, has_stored_variables=bool(variables))
        new.annotations.name = request.spec.name
        result.creates.append(new)
        return
    result.last_successful_release = (last_successful(stack, release) or StackRelease()).number
    edited = copy_of(stack)
    edited.has_stored_variables |= bool(variables)
    if request.atomic_timeout_ms and result.last_successful_release:
        release.request_id = request.request_id
        release.atomic.fallback_release = result.last_successful_release
        release.atomic.deadline_unix_ms = now_ms + request.atomic_timeout_ms
    if restored is not None and edited.current.atomic.HasField("failure"):
        edited.current.atomic.warnings.extend(map(PlanValues([stack]).hide, result.warnings[:_STORED_WARNINGS]))
    push_release(reader, edited, release)
    result.updates.append(edited)


def _with_source(stack: Stack, source: StackSource) -> list[Stack]:
    """Returns the write, if any, that gives the current release a source that differs but has the same effect.

    That happens after an edited comment, and in the first deploy after an upgrade.
    """
    if stack.current.source == source:
        return []
    edited = copy_of(stack)
    edited.current.source.CopyFrom(source)
    return [edited]


def _is_new_attempt(stack: Stack, request: ApplyStackRequest) -> bool:
    """Returns whether a deploy that changes nothing must still create a new release.

    It must if the current release was given up or has other variables, or if the deploy is atomic and that release has
    not succeeded.
    """
    current = stack.current
    if current.phase == ROLLOUT_PHASE_ROLLED_BACK or current.is_undone or current.atomic.HasField("failure"):
        return True  # The current release has been given up.
    if current.source.stored_variables != request.source.stored_variables:
        return True
    return bool(request.atomic_timeout_ms) and not is_successful(current) and not is_retry(stack, request)
