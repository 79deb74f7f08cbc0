"""A gRPC channel that detects manager failures and fails over to another manager in the context.

A crashed manager closes the connection, but a frozen or partitioned manager just stops responding. While a call is
idle, the channel therefore probes the manager with an empty linearizable read, which succeeds only if the manager can
reach a quorum.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Any, Final

import grpc.aio

from orch._connection.notices import Notice, NoticeHandler, log_notice
from orch_model.nodes import READ_ONLY_CALLS
from orch_proto import defaults
from orch_proto.control_pb2 import (
    CallNodesRequest,
    EventsRequest,
    Filter,
    ListRequest,
    LogsRequest,
    ServiceStatusRequest,
    WatchRequest,
)
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.types_pb2 import OBJECT_KIND_STACK
from orch_rpc.errors import Cancelled, OutcomeUnknown, Unavailable, is_from_orch
from orch_rpc.method_access import method_at
from orch_rpc.tls_failures import explain_connection, never_connected
from orch_support.cancellation import CancellationGuard

PROBE_INTERVAL_S: Final = defaults.CLIENT_PROBE_INTERVAL_MS / 1000
PROBE_TIMEOUT_S: Final = defaults.CLIENT_PROBE_TIMEOUT_MS / 1000
#: After this many missed probes, calls that can fail over are cancelled. Other calls send a notice.
_MISSES_SUSPECT: Final = 2
#: After this many missed probes, all calls are cancelled.
_MISSES_LOST: Final = 8
_BULK_BYTES: Final = 4096
#: How long a read may keep running after its caller was cancelled. See `_finishing`.
_FINISH_S: Final = 1.0
_NO_RESPONSE: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
_ADVICE: Final = "check the managers with `orch --stale cluster info`, or choose another one with --host"


class ContactLost(Unavailable):
    """Raised when the manager stops answering during a call.

    Args:
        manager: the manager's socket path or address.
        why: how the loss was detected.
    """

    def __init__(self, manager: str, why: str) -> None:
        super().__init__(f"lost contact with the manager at {manager}", why, _ADVICE)


def outcome_unknown(cause: Unavailable) -> OutcomeUnknown:
    """Converts a connection error during or after a write into `OutcomeUnknown`.

    The write may have been applied, so it is not safe to retry.
    """
    advice = "the outcome is unknown, and the change may have been made: check the state before repeating the command"
    return OutcomeUnknown(cause.what, cause.why, advice)


def probe_request(*, stale: bool = False) -> ListRequest:
    """Returns a cheap list request for probing a manager. It matches nothing, and every role may send it."""
    return ListRequest(kind=OBJECT_KIND_STACK, filters=[Filter(key="name", values=["-"])], stale=stale)


def _is_read(path: str, request: object) -> bool:
    """Returns whether the call to the gRPC method `path` is safe to retry, as a read is."""
    if isinstance(request, CallNodesRequest):
        return request.call.WhichOneof("call") in READ_ONLY_CALLS
    return method_at(path).retried


async def _probe(channel: grpc.aio.Channel, *, stale: bool, timeout_s: float) -> bool:
    """Probes a manager, and returns whether it responds and, unless `stale` is set, has a quorum.

    A permission error counts as a response.
    """
    try:
        await ControlStub(channel).List(probe_request(stale=stale), timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        return error.code() not in _NO_RESPONSE
    return True


def _check_open(channel: grpc.aio.Channel) -> None:
    if channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN:
        raise Cancelled("the client is closed", "its `async with` block has ended") from None


class _Watchdog:
    """Probes the manager while a gRPC call is idle, and cancels the call if too many probes in a row fail.

    A probe counts as missed for each `PROBE_TIMEOUT_S` without an answer. It stays open meanwhile, because a late
    answer shows that the manager is only slow. A call that can be retried or reopened (`can_resume`) is cancelled
    sooner than other calls.
    """

    def __init__(
        self, manager: str, channel: grpc.aio.Channel, on_notice: NoticeHandler, *, stale: bool, can_resume: bool
    ) -> None:
        _check_open(channel)
        self._on_notice = on_notice
        self._manager = manager
        self._channel = channel
        self._stale = stale
        self._limit = _MISSES_SUSPECT if can_resume else _MISSES_LOST
        #: The number of messages sent or received so far. Traffic shows that the manager is alive, and may delay the
        #: probes on a slow link.
        self.messages = 0
        #: The monotonic time at which each manager last answered a probe. Concurrent calls, such as forwarded
        #: connections, can share this dict so that they do not each send probes.
        self.answered_s: dict[str, float] = {}

    @contextmanager
    def guarding(self, call: Any) -> Iterator[None]:
        """Returns a context manager that monitors the manager while `call` runs, and cancels `call` on exit.

        Raises:
            ContactLost: the manager stopped responding, or the connection broke.
            Unavailable: no connection could be made, so nothing was sent.
        """
        watching = asyncio.create_task(self._cancel_when_silent(call), name="manager-watchdog")
        try:
            yield
        except asyncio.CancelledError:
            # gRPC raises this too when the channel is closed, or when the watchdog cancels the call.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            _check_open(self._channel)
            if not watching.done():
                raise
            raise ContactLost(self._manager, f"it {self._symptom}") from None
        except grpc.aio.AioRpcError as error:
            details = error.details() or ""
            # Errors that the manager itself sent, and TLS failures, get a better explanation elsewhere.
            if error.code() is not grpc.StatusCode.UNAVAILABLE or is_from_orch(error) or explain_connection(details):
                raise
            if never_connected(details):
                why = details.rpartition(": ")[2]
                advice = (
                    "check the manager, the network and the firewall; orch context inspect shows the addresses, and "
                    "orch node firewall on the manager shows how to admit a client"
                )
                raise Unavailable(f"cannot reach the manager at {self._manager}", why, advice) from error
            raise ContactLost(self._manager, "the connection was closed") from error
        finally:
            watching.cancel()
            call.cancel()

    @property
    def _symptom(self) -> str:
        return "is not responding" if self._stale else "is not responding or has no leader"

    async def _answers(self) -> bool:
        if time.monotonic() - self.answered_s.get(self._manager, -PROBE_INTERVAL_S) >= PROBE_INTERVAL_S:
            if not await _probe(self._channel, stale=self._stale, timeout_s=self._limit * PROBE_TIMEOUT_S):
                return False
            self.answered_s[self._manager] = time.monotonic()
        return True

    async def _cancel_when_silent(self, call: Any) -> None:
        misses = 0
        probe: asyncio.Task[bool] | None = None
        try:
            while misses < self._limit:
                seen = self.messages
                if misses == 0:
                    await asyncio.sleep(PROBE_INTERVAL_S)
                elif misses == _MISSES_SUSPECT:
                    self._on_notice(Notice(f"the manager at {self._manager} {self._symptom}; waiting"))
                if self.messages != seen:
                    continue
                due_s = time.monotonic() + PROBE_TIMEOUT_S
                if probe is None or probe.done():
                    probe = asyncio.create_task(self._answers(), name="manager-probe")
                await asyncio.wait([probe], timeout=PROBE_TIMEOUT_S)
                if probe.done() and not probe.result():
                    # Wait out the probe's timeout, because probes can fail immediately during an election.
                    await asyncio.sleep(due_s - time.monotonic())
                is_alive = self.messages != seen or (probe.done() and probe.result())
                misses = 0 if is_alive else misses + 1
        finally:
            if probe is not None:
                probe.cancel()
        call.cancel()


class FailoverChannel:
    """A gRPC channel that sends calls to one of several managers, and fails over when that manager fails.

    Reads, and calls that certainly had no effect, are retried on another manager. An interrupted write raises
    `OutcomeUnknown`. An interrupted stream raises `ContactLost`, and the next call goes to a working manager. The class
    implements only the part of `grpc.aio.Channel` that stubs use.

    Args:
        channels: the channel to each manager, by socket path or address, in order of preference.
        stale: accept a manager that has no quorum.
        on_notice: called when a manager stops answering during a call that cannot fail over.
    """

    def __init__(
        self, channels: Mapping[str, grpc.aio.Channel], *, stale: bool, on_notice: NoticeHandler = log_notice
    ) -> None:
        self._on_notice = on_notice
        self._channels = channels
        self._stale = stale
        self._current = next(iter(channels))
        self._failed = ""
        self._answered_s: dict[str, float] = {}

    @property
    def current(self) -> str:
        """The socket or address of the selected manager."""
        return self._current

    async def select(self) -> bool:
        """Selects the manager for the next calls, and returns whether a manager was found.

        It prefers a manager with a quorum, and falls back to any manager that responds. If there is only one manager,
        it is selected without a probe.
        """
        if len(self._channels) == 1:
            return True
        found = await self._first_working(stale=self._stale) or await self._first_working(stale=True)
        if found:
            self._current = found
            self._failed = ""
        return bool(found)

    async def _first_working(self, *, stale: bool) -> str:
        """Returns the address of the first manager that answers a probe, or an empty string if none does.

        The probes overlap, with staggered starts as in Happy Eyeballs (RFC 8305), so that an unresponsive manager costs
        little time.
        """
        # Try the manager that has just failed last.
        waiting = sorted(self._channels, key=lambda name: name == self._failed)
        probes: dict[asyncio.Task[bool], str] = {}
        try:
            while waiting or probes:
                if waiting:
                    name = waiting.pop(0)
                    probing = _probe(self._channels[name], stale=stale, timeout_s=PROBE_TIMEOUT_S)
                    probes[asyncio.create_task(probing)] = name
                done, _ = await asyncio.wait(probes, timeout=PROBE_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
                for probe in done:
                    name = probes.pop(probe)
                    if probe.result():
                        return name
            return ""
        finally:
            for probe in probes:
                probe.cancel()

    def unary_unary(self, path: str, **codecs: Any) -> Callable[..., Any]:
        """Returns a callable for a unary method that fails over to another manager."""

        async def attempt(manager: str, request: Any, options: dict[str, Any]) -> Any:
            can_repeat = _is_read(path, request)
            channel = self._channels[manager]
            # The probes need not check for a quorum: a manager without a quorum fails a unary call with a more helpful
            # error than ours.
            watchdog = _Watchdog(
                manager, channel, self._on_notice, stale=True, can_resume=can_repeat and len(self._channels) > 1
            )
            call = channel.unary_unary(path, **codecs)(request, **options)
            try:
                with self._noting_failure(manager), watchdog.guarding(call):
                    return await call
            except ContactLost as error:
                if can_repeat:
                    raise
                raise outcome_unknown(error) from error

        async def invoke(request: Any, **options: Any) -> Any:
            if self._failed:
                await self.select()
            tried = set()
            while True:
                tried.add(self._current)
                try:
                    with CancellationGuard():
                        return await attempt(self._current, request, options)
                except (Unavailable, grpc.aio.AioRpcError) as error:
                    if not _is_unavailable(error):
                        raise
                    has_untried_manager = await self.select() and self._current not in tried
                    if not has_untried_manager:
                        raise

        return invoke

    def unary_stream(self, path: str, **codecs: Any) -> Callable[..., Any]:
        """Returns a callable for a server-streaming method. A watchdog cancels the call if the manager hangs."""

        async def invoke(request: Any, **options: Any) -> AsyncIterator[Any]:
            if self._failed:
                await self.select()
            manager = self._current
            channel = self._channels[self._current]
            watchdog = _Watchdog(
                manager, channel, self._on_notice, stale=self._stale, can_resume=_is_subscription(request)
            )
            call = channel.unary_stream(path, **codecs)(request, **options)
            async with aclosing(self._responses(manager, call, watchdog)) as responses:
                async for response in responses:
                    yield response

        return invoke

    def stream_stream(self, path: str, **codecs: Any) -> Callable[..., Any]:
        """Returns a callable for a bidirectional streaming method. A watchdog cancels the call if the manager hangs."""

        async def invoke(requests: AsyncIterator[Any], **options: Any) -> AsyncGenerator[Any]:
            if self._failed:
                await self.select()
            manager = self._current
            channel = self._channels[self._current]
            watchdog = _Watchdog(manager, channel, self._on_notice, stale=self._stale, can_resume=False)
            watchdog.answered_s = self._answered_s

            async def counted(source: AsyncIterator[Any]) -> AsyncIterator[Any]:
                async for request in source:
                    # Only bulk data shows that the manager is alive. Small messages, such as keystrokes, fit into the
                    # socket buffer even if the manager is frozen.
                    if request.ByteSize() >= _BULK_BYTES:
                        watchdog.messages += 1
                    yield request

            call = channel.stream_stream(path, **codecs)(counted(requests), **options)
            # Drop our reference: the caller detects a failed write when gRPC releases the request iterator.
            del requests
            async with aclosing(self._responses(manager, call, watchdog)) as responses:
                async for response in responses:
                    yield response

        return invoke

    async def _responses(self, manager: str, call: Any, watchdog: _Watchdog) -> AsyncGenerator[Any]:
        with self._noting_failure(manager), watchdog.guarding(call):
            async for response in call:
                watchdog.messages += 1
                yield response

    @contextmanager
    def _noting_failure(self, manager: str) -> Iterator[None]:
        try:
            yield
        except (Unavailable, grpc.aio.AioRpcError) as error:
            if _is_unavailable(error) and manager == self._current:
                self._failed = manager
            raise


async def _finishing(call: Any) -> Any:
    """Awaits a read call and returns its response. If the caller is cancelled, the call gets `_FINISH_S` to finish.

    This avoids a leak: grpcio 1.85 loses about 1 KiB whenever a call is cancelled while it waits for its response
    (decision 77).
    """
    response = asyncio.ensure_future(call)
    try:
        await asyncio.wait([response])  # unlike `shield`, this does not log a later error
    except asyncio.CancelledError:
        asyncio.get_running_loop().call_later(_FINISH_S, response.cancel)
        raise
    try:
        return response.result()
    finally:
        del response  # Break the reference cycle: the future's exception refers to this frame.


class WriteReportingChannel:
    """A channel to a local socket that raises `OutcomeUnknown` if the connection breaks during a write.

    As with `FailoverChannel`, the caller can then tell an interrupted write from a write that was refused.

    Args:
        channel: the underlying channel to the socket.
        on_write: called after each successful write.
    """

    def __init__(self, channel: grpc.aio.Channel, on_write: Callable[[], None]) -> None:
        self._channel = channel
        self._on_write = on_write
        self.unary_stream, self.stream_stream = channel.unary_stream, channel.stream_stream

    def unary_unary(self, path: str, **codecs: Any) -> Callable[..., Any]:
        """Returns a callable for a unary method, which raises `OutcomeUnknown` if a write is interrupted."""

        async def invoke(request: Any, **options: Any) -> Any:
            call = self._channel.unary_unary(path, **codecs)(request, **options)
            if _is_read(path, request):
                return await _finishing(call)
            try:
                response = await call
            except grpc.aio.AioRpcError as error:
                details = error.details() or ""
                was_interrupted = _is_unavailable(error) and not is_from_orch(error) and not never_connected(details)
                if not was_interrupted:
                    raise
                raise outcome_unknown(
                    Unavailable("lost contact with the cluster", "the connection was closed")
                ) from error
            self._on_write()
            return response

        return invoke


def _is_unavailable(error: Unavailable | grpc.aio.AioRpcError) -> bool:
    return isinstance(error, Unavailable) or error.code() is grpc.StatusCode.UNAVAILABLE


def _is_subscription(request: object) -> bool:
    """Returns whether a stream runs indefinitely. Callers reopen such streams after a failure."""
    if isinstance(request, LogsRequest):
        return request.options.follow
    return isinstance(request, WatchRequest | ServiceStatusRequest | EventsRequest)
