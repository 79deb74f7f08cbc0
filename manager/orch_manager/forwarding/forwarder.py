"""Proxies calls to the leader without decoding them.

The leader validates and authorises each call for the original caller named in the metadata. Deadlines and cancellation
propagate. A call is retried only if it certainly had no effect. A write that loses its connection fails with an unknown
outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from orch_manager.errors import LeaderRequired
from orch_manager.forwarding.leader import LeaderTracker
from orch_proto import defaults
from orch_rpc.addresses import parse_address
from orch_rpc.authentication import caller_of
from orch_rpc.errors import OutcomeUnknown, Unavailable, from_rpc_error, is_from_orch
from orch_rpc.method_access import Method
from orch_rpc.tls import ManagerChannels
from orch_rpc.tls_failures import never_connected
from orch_support import loggers

_log = loggers.get("forwarding")
_Context = Any
#: Serves a serialised request on this manager and returns the serialised response.
LocalHandler = Callable[[bytes, _Context], Awaitable[bytes]]
#: A trailing metadata key that means the manager is not the leader and the call had no effect.
NOT_LEADER_KEY: Final = "orch-not-leading"
_NOT_FORWARDED: Final = "cannot forward the request to the leader"
_NOT_LEADING: Final = "it is taking over or stepping down"
_MIN_BACKOFF_S: Final = 0.01
_MAX_BACKOFF_S: Final = 0.2
#: How long to wait for an in-flight response from a former leader.
_FORMER_LEADER_WAIT_S: Final = 1.0


class _RetryableError(Exception):
    """The call had no effect and can be retried."""


class Forwarder:
    """A proxy to the current leader.

    Args:
        leader: tracks the current leader.
        channels: connections to the other managers.
        on_call: called with the path of each forwarded method.
        wait_s: how long to wait for a leader to be elected.
    """

    def __init__(
        self,
        leader: LeaderTracker,
        channels: ManagerChannels,
        *,
        on_call: Callable[[str], None] = lambda _path: None,
        wait_s: float = defaults.LEADER_WAIT_MS / 1000,
    ) -> None:
        self._leader = leader
        self._channels = channels
        self._on_call = on_call
        self._wait_s = wait_s

    def _deadline_s(self, context: _Context) -> float:
        """Returns when to stop waiting for a leader: before the call's own deadline, so that the caller learns why."""
        wait_s = self._wait_s
        remaining_s = context.time_remaining()
        if remaining_s is not None:
            wait_s = min(wait_s, max(0.0, remaining_s * 0.9))
        return asyncio.get_running_loop().time() + wait_s

    # ---- unary calls ---------------------------------------------------------------------------------

    async def unary(self, method: Method, request: bytes, context: _Context, *, local: LocalHandler) -> bytes:
        """Runs a unary call on the leader, waiting briefly for one if necessary.

        Args:
            method: the method to call.
            request: the serialised request.
            context: the context of the incoming call.
            local: serves the call if this manager becomes the leader.

        Raises:
            Unavailable: no leader accepted the call in time, and it had no effect.
            OutcomeUnknown: the connection to the leader was lost during a write.
        """
        until_s = self._deadline_s(context)
        pause_s = _MIN_BACKOFF_S
        last_failure = ""
        while True:
            found = await self._leader.wait(until_s)
            if found is None:
                raise self._leader.no_leader_error(_NOT_FORWARDED, caller_of(context), last_failure)
            try:
                if found.here:
                    return await local(request, context)
                return await self._call_leader(method, found.address, request, context)
            except (LeaderRequired, _RetryableError) as error:
                # The presumed leader has died, is not ready yet, or has been replaced.
                _log.debug("forwarding.retrying", method=method.path, address=found.address, reason=error)
                if not last_failure:  # a migration may have held the call for a while before the election began
                    until_s = self._deadline_s(context)
                last_failure = _NOT_LEADING if isinstance(error, LeaderRequired) else str(error)
                # Always try a new leader once, even if the deadline expired while waiting for the old one.
                if asyncio.get_running_loop().time() >= until_s and self._leader.locate() == found:
                    raise self._leader.no_leader_error(_NOT_FORWARDED, caller_of(context), last_failure) from error
                has_moved = await self._leader.wait_for_move(found, pause_s)
                pause_s = _MIN_BACKOFF_S if has_moved else min(pause_s * 2, _MAX_BACKOFF_S)

    async def _call_leader(self, method: Method, address: str, request: bytes, context: _Context) -> bytes:
        self._on_call(method.path)
        call = self._channels.get(parse_address(address)).unary_unary(method.path, None, None)(
            request, timeout=context.time_remaining(), metadata=caller_of(context).to_metadata()
        )
        response: asyncio.Future[bytes] = asyncio.ensure_future(call)
        moved = asyncio.create_task(self._leader.wait_until_replaced(address), name="leader-moved")
        try:
            await asyncio.wait((response, moved), return_when=asyncio.FIRST_COMPLETED)
            # A partitioned leader never responds, but its connection stays open.
            await asyncio.wait((response,), timeout=None if method.outlasts_leadership else _FORMER_LEADER_WAIT_S)
            if not response.done():
                self._channels.drop(parse_address(address))
                self._raise_no_response(method, address, "another manager has taken over")
            return response.result()
        except grpc.aio.AioRpcError as error:
            self._raise_call_error(method, address, error)
        finally:
            moved.cancel()
            response.cancel()

    # ---- streams -------------------------------------------------------------------------------------

    async def stream(self, method: Method, requests: AsyncIterator[bytes], context: _Context) -> AsyncIterator[bytes]:
        """Proxies a stream to the leader.

        Raises:
            Unavailable: there is no leader or it has changed, and the call had no effect.
            OutcomeUnknown: the connection to the leader was lost during a write.
        """
        until_s = self._deadline_s(context)
        found = await self._leader.wait(until_s)
        if found is None:
            raise self._leader.no_leader_error(_NOT_FORWARDED, caller_of(context))
        if found.here:
            raise Unavailable(_NOT_FORWARDED, "this manager has just become the leader", "try again")
        self._on_call(method.path)
        call = self._channels.get(parse_address(found.address)).stream_stream(method.path, None, None)(
            requests, timeout=context.time_remaining(), metadata=caller_of(context).to_metadata()
        )
        # A frozen or partitioned leader leaves the stream open and silent.
        moved = asyncio.create_task(self._leader.wait_until_replaced(found.address), name="leader-moved")
        moved.add_done_callback(lambda _: call.cancel())
        try:
            async for response in call:
                yield response
        except asyncio.CancelledError:
            task = asyncio.current_task()
            is_cancelled_by_caller = task is not None and task.cancelling()
            if is_cancelled_by_caller or not moved.done():
                raise
            what = f"lost contact with the leader at {found.address}"
            reason = "another manager has taken over"
            if not method.writes:
                raise Unavailable(what, reason, "repeat the command") from None
            raise OutcomeUnknown(what, reason, "check the state before repeating the command") from None
        except grpc.aio.AioRpcError as error:
            try:
                self._raise_call_error(method, found.address, error)
            except _RetryableError as retryable:
                raise Unavailable(
                    _NOT_FORWARDED, "the leader is changing; nothing was done", "try again"
                ) from retryable
        finally:
            moved.cancel()
            call.cancel()

    # ---- error handling ------------------------------------------------------------------------------

    def _raise_call_error(self, method: Method, address: str, error: grpc.aio.AioRpcError) -> NoReturn:
        """Raises the appropriate error for a failed call.

        Raises:
            _RetryableError: the call had no effect.
            OutcomeUnknown: the call may have taken effect.
            OrchError: the leader returned an error, which is passed on.
        """
        details = error.details() or ""
        trailing: Any = error.trailing_metadata() or ()
        if any(key == NOT_LEADER_KEY for key, _ in trailing):
            raise _RetryableError(_NOT_LEADING) from error
        if error.code() is not grpc.StatusCode.UNAVAILABLE or is_from_orch(error):
            # The error came from the leader. Pass it on unchanged.
            raise from_rpc_error(error) from error
        self._channels.drop(parse_address(address))
        if never_connected(details):
            raise _RetryableError(details) from error
        self._raise_no_response(method, address, "the connection was lost")

    @staticmethod
    def _raise_no_response(method: Method, address: str, why: str) -> NoReturn:
        """Raises the appropriate error for a call that got no response.

        Raises:
            _RetryableError: the call was read-only.
            OutcomeUnknown: the write may have been applied.
        """
        if not method.writes:
            raise _RetryableError(why)
        raise OutcomeUnknown(
            _NOT_FORWARDED,
            f"the leader ({address}) did not answer: {why}",
            "the change may have been applied: check the state before retrying",
        )
