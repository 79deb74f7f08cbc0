"""Reads the stack object that a deploy starts from, and records the deploy in it as a new release."""

from __future__ import annotations

from typing import Final

from orch_manager.stacks import pruning
from orch_manager.stacks.history import push_release
from orch_manager.stacks.parts import Deployment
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
    Stack,
    StackRelease,
)
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OutOfDate

#: The size limit of the source text stored with a stack release.
_SOURCE_CHARACTERS: Final = 64 * 1024
_STORED_WARNINGS: Final = 20


def current_stack(reader: StoreReader, request: ApplyStackRequest, what: str) -> Stack | None:
    """Returns the stack that a request deploys, or None if it does not exist yet.

    Raises:
        FailedPrecondition: the stack is being removed.
        OutOfDate: the stack is not at the release that the request expects.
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
    return stack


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
    if stack and not result.changed and not _is_new_attempt(stack, request):
        result.last_successful_release = (last_successful(stack) or StackRelease()).number
        result.release = number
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
    release.source = request.source if len(request.source) <= _SOURCE_CHARACTERS else ""
    if restored is not None:
        release.restored_release = restored.number
        release.request_id = request.request_id
        release.message = f"rollback to release {restored.number}"
    if request.renew_anonymous_volumes:
        release.request_id = request.request_id  # A retry must not give the new volumes up too.
    result.release = number + 1
    if stack is None:
        new = Stack(id=result.stack_id, current=release, team=result.team)
        new.annotations.name = request.spec.name
        result.creates.append(new)
        return
    result.last_successful_release = (last_successful(stack, release) or StackRelease()).number
    edited = copy_of(stack)
    if request.atomic_timeout_ms and result.last_successful_release:
        release.request_id = request.request_id
        release.atomic.fallback_release = result.last_successful_release
        release.atomic.deadline_unix_ms = now_ms + request.atomic_timeout_ms
    if restored is not None and edited.current.atomic.HasField("failure"):
        edited.current.atomic.warnings.extend(result.warnings[:_STORED_WARNINGS])
    push_release(reader, edited, release)
    result.updates.append(edited)


def _is_new_attempt(stack: Stack, request: ApplyStackRequest) -> bool:
    """Returns whether a deploy that changes nothing must still create a new release.

    It must if the current release was given up, or if the deploy is atomic and that release has not succeeded.
    """
    current = stack.current
    if current.phase == ROLLOUT_PHASE_ROLLED_BACK or current.atomic.HasField("failure"):
        return True  # The current release has been given up.
    return bool(request.atomic_timeout_ms) and not is_successful(current) and not is_retry(stack, request)
