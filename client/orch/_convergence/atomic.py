"""Follows the progress of an atomic release: a deploy that the leader rolls back entirely if it fails."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final

from orch._convergence.progress import ServiceConvergence, ServiceProgress
from orch._convergence.wait import Outcome, Progress
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, AtomicRelease, ReleaseFailure, Stack
from orch_rpc.errors import Unavailable

POLL_S: Final = 1.0
#: How long to wait beyond the timeout for the leader to decide whether the release has failed. A new leader first waits
#: for the nodes to reconnect.
_DECISION_WAIT_S: Final = 45


def atomic_of(stack: Stack, number: int) -> AtomicRelease:
    """Returns the stored atomic state of a stack's release `number`, such as its failure.

    The result is an empty message if the release is not atomic, or is not in the stack's history.
    """
    for release in (stack.current, *stack.history):
        if release.number == number:
            return release.atomic
    return AtomicRelease()


async def follow_atomic(
    follow: Callable[[float], AsyncGenerator[Progress]],
    read: Callable[[], Awaitable[Stack]],
    number: int,
    timeout_s: float,
) -> AsyncGenerator[Progress]:
    """Yields the progress of an atomic release until it has converged or the leader has decided to roll it back.

    An ordinary wait would mistake a successful rollback for a successful release, so this function also polls the stack
    for the leader's decision.

    Args:
        follow: starts an ordinary wait with the given timeout in seconds.
        read: returns the current state of the stack.
        number: the number of the release.
        timeout_s: the timeout of the release. The leader gets `_DECISION_WAIT_S` more to decide.
    """
    end_s = time.monotonic() + timeout_s + _DECISION_WAIT_S
    read_at_s = 0.0
    stack = Stack()
    while True:
        async with aclosing(follow(max(POLL_S, end_s - time.monotonic()))) as updates:
            async for progress in updates:
                if progress.outcome:
                    stack = await read()
                elif time.monotonic() >= read_at_s:
                    read_at_s = time.monotonic() + POLL_S
                    with suppress(Unavailable):  # The wait itself reports an outage.
                        stack = await read()
                atomic = atomic_of(stack, number)
                if atomic.HasField("failure"):
                    yield _given_up(progress, atomic.failure)
                    return
                if not progress.outcome:
                    yield progress
        is_replaced = stack.current.number != number
        if is_replaced and stack.current.restored_release:
            progress = replace(progress, outcome=Outcome.ROLLED_BACK)
        is_decided = is_replaced or stack.current.phase == ROLLOUT_PHASE_SUCCEEDED
        if is_decided or progress.outcome is Outcome.CONVERGED or time.monotonic() >= end_s:
            yield progress
            return
        await asyncio.sleep(POLL_S)  # The wait has failed, but the leader has yet to decide.


def _given_up(progress: Progress, failure: ReleaseFailure) -> Progress:
    """Returns the final progress of a failed atomic release, with the outcome `Outcome.ROLLED_BACK`.

    Only the failed service is listed, because the progress of the other services may already describe the rollback.
    """
    failed = ServiceConvergence.FAILED
    unknown = ServiceProgress(failure.service, desired=0, running=0, restarts=0, status=failed)
    service = next((each for each in progress.services if each.name == failure.service), unknown)
    service = replace(service, status=failed, reason=failure.reason, failing_task=failure.task_id)
    return replace(progress, services=[service], outcome=Outcome.ROLLED_BACK)
