"""Waits for the rollback with which the leader undoes a failed atomic deploy, and works out what it has changed."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from orch._connection.connection import Connection
from orch._convergence.atomic import POLL_S, atomic_of
from orch._convergence.removal import NAMES_AND_PORTS_TIMEOUT_S
from orch._deployments import Deployment, latest_deployment
from orch._objects import Objects
from orch._services import APPLY_TIMEOUT_S, Services
from orch_proto.control_pb2 import (
    CHANGE_KIND_CREATE,
    CHANGE_KIND_UPDATE,
    DiffStackResponse,
    ObjectChange,
)
from orch_proto.objects_pb2 import Stack
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import FailedPrecondition, NotFound

#: `Stacks.diff`, which compares two releases of a stack.
type _Diff = Callable[[str, int, int], Awaitable[DiffStackResponse]]


async def wait_for_atomic_rollback(connection: Connection, deployment: Deployment, diff: _Diff) -> Deployment | None:
    """Returns the leader's rollback of an atomic deploy, if there is one. This implements `Stacks.atomic_rollback`."""
    stacks = Objects(connection, Stack)
    deadline_s = time.monotonic() + NAMES_AND_PORTS_TIMEOUT_S + APPLY_TIMEOUT_S
    stack = await stacks.get(deployment.id)
    while stack.current.number == deployment.release:
        if refusal := stack.current.atomic.refusal:
            advice = "deploy a corrected file, or remove the obstacle and roll back"
            raise FailedPrecondition(f"cannot roll back stack {deployment.name}", refusal, advice)
        if not stack.current.atomic.HasField("failure") or time.monotonic() >= deadline_s:
            return None
        await asyncio.sleep(POLL_S)
        stack = await stacks.get(deployment.id)
    if stack.current.restored_release != deployment.last_successful_release:
        return None
    changes = await _rollback_changes(connection, deployment, stack, diff)
    warnings = tuple(atomic_of(stack, deployment.release).warnings)
    return replace(latest_deployment(stack), changes=changes, warnings=warnings)


async def _rollback_changes(
    connection: Connection, deployment: Deployment, stack: Stack, diff: _Diff
) -> Sequence[ObjectChange]:
    """Returns the changes that the leader's rollback of an atomic deploy has made.

    They are reconstructed from a diff of the two releases, because no client received a response for that rollback.
    """
    services = {each.spec.annotations.name: each for each in await Services(connection).list(stack=stack.id)}
    changes: Sequence[ObjectChange] = ()
    with suppress(NotFound):  # A very large release is dropped from the history immediately.
        changes = (await diff(deployment.name, deployment.release, stack.current.number)).changes
    for change in changes:
        service = services.get(change.name) if change.kind == OBJECT_KIND_SERVICE else None
        change.id = service.id if service else ""
        if service is None:
            continue
        existed_before = service.meta.created_at_unix_ms < deployment.started_at_unix_ms
        if service.rollout.is_skipped:
            change.change = CHANGE_KIND_UPDATE
            change.remark = "not run again"
        elif change.change == CHANGE_KIND_CREATE and existed_before:
            change.change = CHANGE_KIND_UPDATE
            change.remark = "no longer pending removal"
    return changes
