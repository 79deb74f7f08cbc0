"""Sends a stack to the leader: asks the user to confirm new privileges, and retries."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._services import APPLY_TIMEOUT_S
from orch_compose.loaded_stack import LoadedStack
from orch_proto.control_pb2 import (
    ApplyStackRequest,
    ApplyStackResponse,
    Grant,
)
from orch_rpc.errors import (
    FailedPrecondition,
    OrchError,
    OutcomeUnknown,
    Unavailable,
    rpc_errors,
)


@contextmanager
def locating_refusals(stack: LoadedStack) -> Iterator[None]:
    """Returns a context manager that adds the stack file's name and line to errors about one of the stack's routes."""
    try:
        yield
    except OrchError as error:
        if mark := stack.route_marks.get(error.route):
            error.why = f"{mark}: {error.why}"
            error.args = OrchError(error.what, error.why, error.advice).args
        raise


def not_granted(request: ApplyStackRequest) -> FailedPrecondition:
    """Returns the error to raise when the user declines to grant the privileges that a stack needs."""
    return FailedPrecondition(f"cannot deploy stack {request.spec.name}", "its privileges were not granted")


def confirm_early(
    request: ApplyStackRequest, planned: Sequence[Grant], confirm: Callable[[Sequence[Grant]], bool] | None
) -> Callable[[Sequence[Grant]], bool] | None:
    """Asks `confirm` about the privileges in a deploy's plan, and returns a callback that does not ask for them again.

    Raises:
        FailedPrecondition: `confirm` returned False.
    """
    risky = [grant for grant in planned if grant.needs_confirmation]
    if confirm is None or not risky:
        return confirm
    if not confirm(risky):
        raise not_granted(request)
    return lambda grants: all(grant in risky for grant in grants) or confirm(grants)


async def apply_confirmed(
    connection: Connection,
    request: ApplyStackRequest,
    deadline_s: float,
    confirm: Callable[[Sequence[Grant]], bool] | None,
) -> ApplyStackResponse:
    """Sends a deploy or rollback to the leader, and asks `confirm` before it grants new root-equivalent privileges.

    If such privileges are needed, the first request only reports them, and the request is sent again once the user has
    agreed. Without `confirm`, there is no question.

    Raises:
        FailedPrecondition: `confirm` returned False.
    """
    request.confirm_grants = confirm is not None
    response = await _apply(connection, request, deadline_s)
    risky = [grant for grant in response.grants if grant.needs_confirmation]
    if confirm is None or not risky:
        return response
    left_s = deadline_s - time.monotonic()  # The time that the user takes to answer does not count.
    if not confirm(risky):
        raise not_granted(request)
    request.confirm_grants = False
    # Pin the release to roll back to, because the default may have changed while the user was being asked.
    if response.restored_release:
        request.rollback.to_release = response.restored_release
    return await _apply(connection, request, time.monotonic() + left_s)


async def _apply(connection: Connection, request: ApplyStackRequest, deadline_s: float) -> ApplyStackResponse:
    """Sends an `ApplyStack` request, and retries with backoff if no manager is available or the response was lost.

    Retrying is safe: applying is idempotent, and the request ID keeps a job from running twice.
    """
    pause_s = 0.05
    is_reported = False
    verb = "roll back" if request.HasField("rollback") else "deploy"
    give_up_s = min(deadline_s, time.monotonic() + APPLY_TIMEOUT_S)
    while True:
        try:
            with rpc_errors(f"{verb} the stack {request.spec.name}"):
                return await connection.control.ApplyStack(request, timeout=APPLY_TIMEOUT_S, wait_for_ready=False)
        except (OutcomeUnknown, Unavailable) as error:
            if time.monotonic() + pause_s >= give_up_s:
                raise
            if not is_reported:
                is_reported = True
                connection.on_notice(Notice(error.what, f"{error.why}; retrying"))
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, 1.0)
