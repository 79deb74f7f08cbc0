"""Proxies calls to the leader without decoding them.

The leader validates and authorises each call for the original caller named in the metadata. Deadlines and cancellation
propagate. A call is retried only if it certainly had no effect. A write that loses its connection fails with an unknown
outcome.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, closing
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from orch_manager.errors import LeaderRequired
from orch_manager.forwarding.leader import LeaderLocation, LeaderTracker
from orch_proto import defaults
from orch_rpc.addresses import parse_address
from orch_rpc.authentication import caller_of
from orch_rpc.errors import InvalidArgument, OutcomeUnknown, Unavailable, from_rpc_error, is_from_orch
from orch_rpc.method_access import Method
from orch_rpc.tls import ManagerChannels
from orch_rpc.tls_failures import never_connected
from orch_support import loggers

_log = loggers.get("forwarding")
type _Context = Any
#: Serves a serialised request on this manager and returns the serialised response.
type LocalHandler = Callable[[bytes, _Context], Awaitable[bytes]]
#: Serves serialised requests on this manager, and writes the serialised responses to the context.
type LocalStreamHandler = Callable[[AsyncIterator[bytes], _Context], Awaitable[None]]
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


class _LeaderSearch:
    """The retry state of one forwarded call: finds the leader for each attempt, with backoff, for up to `wait_s`."""

    def __init__(self, leader: LeaderTracker, method: Method, context: _Context, wait_s: float) -> None:
        self._leader = leader
        self._method = method
        self._context = context
        self._wait_s = wait_s
        self._until_s = self._deadline_s()
        self._pause_s = _MIN_BACKOFF_S
        self._last_failure = ""

    async def find(self) -> LeaderLocation:
        """Waits until a leader is known, and returns its location for the call's next attempt.

        Raises:
            Unavailable: no leader was found before the deadline.
        """
        found = await self._leader.wait(self._until_s)
        if found is None:
            raise self._failure()
        return found

    async def back_off(self, tried: LeaderLocation, error: Exception) -> None:
        """Waits with exponential backoff after an attempt to call the leader at `tried` has failed with `error`.

        That leader may have died, may not be ready yet, or may have been replaced. The wait ends early if the leader
        changes.

        Raises:
            Unavailable: the deadline has passed, and there is no new leader to try.
        """
        _log.debug("forwarding.retrying", method=self._method.path, address=tried.address, reason=error)
        # Restart the deadline at the first failure: a datastore migration may have delayed the call before the election
        # began.
        if not self._last_failure:
            self._until_s = self._deadline_s()
        self._last_failure = _NOT_LEADING if isinstance(error, LeaderRequired) else str(error)
        # Always try a new leader once, even if the deadline expired while waiting for the old leader.
        if asyncio.get_running_loop().time() >= self._until_s and self._leader.locate() == tried:
            raise self._failure() from error
        has_moved = await self._leader.wait_for_move(tried, self._pause_s)
        self._pause_s = _MIN_BACKOFF_S if has_moved else min(self._pause_s * 2, _MAX_BACKOFF_S)

    def _deadline_s(self) -> float:
        """Returns the event loop time at which to stop waiting for a leader.

        It is earlier than the call's own deadline, so that the caller gets an explanation instead of a timeout.
        """
        wait_s = self._wait_s
        remaining_s = self._context.time_remaining()
        if remaining_s is not None:
            wait_s = min(wait_s, max(0.0, remaining_s * 0.9))
        return asyncio.get_running_loop().time() + wait_s

    def _failure(self) -> Unavailable:
        return self._leader.no_leader_error(_NOT_FORWARDED, caller_of(self._context), self._last_failure)


class _RepeatableRequests:
    """Wraps the requests of a forwarded stream so that a retry can replay them from the start.

    Only the first request is buffered, so that a caller cannot fill the memory. Once a second request has been passed
    on, the stream cannot be retried.
    """

    def __init__(self, first: bytes, others: AsyncIterator[bytes]) -> None:
        self._first = first
        self._others = others
        # Cancelling a read would break the caller's stream, so this read is a separate task that outlasts a failed
        # attempt.
        self._second = asyncio.ensure_future(anext(others, None))
        #: Whether another attempt can start from the beginning.
        self.is_repeatable = True

    async def from_start(self) -> AsyncIterator[bytes]:
        """Yields the stream's requests from the first, for one attempt to forward the call."""
        yield self._first
        second = await asyncio.shield(self._second)
        if second is None:
            return
        self.is_repeatable = False
        yield second
        async for request in self._others:
            yield request

    def close(self) -> None:
        """Cancels the read of the caller's second request, if it is still pending."""
        self._second.cancel()


async def _first_request(requests: AsyncIterator[bytes]) -> bytes:
    """Reads the first request of a streaming call, with a timeout.

    The call has not been authorised yet, so it must not be able to stay open for ever.

    Raises:
        InvalidArgument: no request arrived in time.
    """
    try:
        async with asyncio.timeout(defaults.NODE_CALL_TIMEOUT_MS / 1000):
            return await anext(requests)
    except StopAsyncIteration, TimeoutError:
        raise InvalidArgument(_NOT_FORWARDED, "the call has no request") from None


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

    # ---- unary calls ---------------------------------------------------------------------------------

    async def unary(self, method: Method, request: bytes, context: _Context, *, local: LocalHandler) -> bytes:
        """Runs a unary call on the leader and returns the serialised response. Waits briefly if there is no leader.

        Args:
            method: the method to call.
            request: the serialised request.
            context: the context of the incoming call.
            local: serves the call if this manager becomes the leader.

        Raises:
            Unavailable: no leader accepted the call in time, and it had no effect.
            OutcomeUnknown: the connection to the leader was lost during a write.
        """
        search = _LeaderSearch(self._leader, method, context, self._wait_s)
        while True:
            found = await search.find()
            try:
                if found.here:
                    return await local(request, context)
                return await self._call_leader(method, found.address, request, context)
            except (LeaderRequired, _RetryableError) as error:
                await search.back_off(found, error)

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

    async def stream(
        self, method: Method, requests: AsyncIterator[bytes], context: _Context, *, local: LocalStreamHandler
    ) -> AsyncGenerator[bytes]:
        """Runs a streaming call on the leader, and yields its serialised responses.

        It waits briefly if there is no leader. If this manager becomes the leader, `local` serves the call and writes
        to `context` itself. The call is retried only while nothing but its first request has been passed on.

        Raises:
            Unavailable: no leader accepted the call in time and it had no effect, or a read was interrupted.
            OutcomeUnknown: the connection to the leader was lost during a write.
        """
        # Read the first request before anything can fail. If a refusal overtakes that request, gRPC reports an internal
        # error to the caller instead.
        first = await _first_request(requests)
        search = _LeaderSearch(self._leader, method, context, self._wait_s)
        with closing(_RepeatableRequests(first, requests)) as repeatable:
            while True:
                found = await search.find()
                if found.here:
                    await local(repeatable.from_start(), context)
                    return
                responses = self._stream_to_leader(method, found.address, repeatable.from_start(), context)
                try:
                    async with aclosing(responses):
                        async for response in responses:
                            repeatable.is_repeatable = False
                            yield response
                except _RetryableError as error:
                    if not repeatable.is_repeatable:
                        why = "the leader is changing; nothing was done"
                        raise Unavailable(_NOT_FORWARDED, why, "try again") from error
                    await search.back_off(found, error)
                else:
                    return

    async def _stream_to_leader(
        self, method: Method, address: str, requests: AsyncIterator[bytes], context: _Context
    ) -> AsyncGenerator[bytes]:
        self._on_call(method.path)
        call = self._channels.get(parse_address(address)).stream_stream(method.path, None, None)(
            requests, timeout=context.time_remaining(), metadata=caller_of(context).to_metadata()
        )
        has_answered = False

        async def wait_until_replaced() -> None:
            """Returns when another manager has become the leader, so that the stream to the old leader is cancelled.

            A frozen or partitioned leader would otherwise leave the stream open and silent.
            """
            await self._leader.wait_until_replaced(address)
            if not has_answered:  # a refusal may be on its way, which allows another attempt
                await asyncio.sleep(_FORMER_LEADER_WAIT_S)

        moved = asyncio.create_task(wait_until_replaced(), name="leader-moved")
        moved.add_done_callback(lambda _: call.cancel())
        try:
            async for response in call:
                has_answered = True
                yield response
        except asyncio.CancelledError:
            task = asyncio.current_task()
            is_cancelled_by_caller = task is not None and task.cancelling()
            if is_cancelled_by_caller or not moved.done():
                raise
            what = f"lost contact with the leader at {address}"
            reason = "another manager has taken over"
            if not method.writes:
                raise Unavailable(what, reason, "repeat the command") from None
            raise OutcomeUnknown(what, reason, "check the state before repeating the command") from None
        except grpc.aio.AioRpcError as error:
            self._raise_call_error(method, address, error)
        finally:
            moved.cancel()
            call.cancel()

    # ---- error handling ------------------------------------------------------------------------------

    def _raise_call_error(self, method: Method, address: str, error: grpc.aio.AioRpcError) -> NoReturn:
        """Translates the gRPC error of a call that was forwarded to the leader, and raises the result.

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
