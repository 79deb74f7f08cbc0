"""The gRPC interceptor that limits each peer's calls, and the bytes that they hold, before requests are parsed.

Managers and the local socket are exempt from the limits on the number and rate of calls, so consensus traffic and
forwarded calls never compete with a flood. Bytes count for the original caller, however a call has arrived.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, override

import grpc
import grpc.aio

from orch_proto import defaults
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authentication import caller_of, peer_of
from orch_rpc.byte_budget import BudgetExceeded, ByteBudget, CallAccount
from orch_rpc.caller_categories import Callers, category_of
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.channels import WINDOW_BYTES
from orch_rpc.connection_limits import Peer, parse_peer
from orch_rpc.errors import Denial, InvalidArgument, OrchError, PermissionDenied, Unauthenticated, Unavailable
from orch_rpc.method_access import method_at
from orch_rpc.rate_limit import RateLimit
from orch_rpc.servers import END_OF_STREAM, Interceptor, as_coroutine

#: How long to wait before refusing a call that exceeds the rate limit. This slows down a client that retries in a loop.
_REFUSAL_DELAY_S: Final = 0.5
#: What a relay call costs under the rate limit, where other calls cost 1. It is low because workers open a relay for
#: every exec, copy and log request.
_RELAY_COST: Final = 0.02
#: What backs up behind a stalled stream: gRPC's flow-control window, and the frames in the queues of a relay.
_BACKLOG_BYTES: Final = 2 * WINDOW_BYTES
#: The start of the error messages. It is generic, because the limits apply before the request is parsed.
_REFUSED: Final = "cannot accept the request"


@dataclass(slots=True)
class _Usage:
    """The number of open calls, and the limit on concurrent uploads, of one certificate or anonymous address."""

    calls: int = 0
    uploads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(defaults.UPLOADS_PER_CERTIFICATE))


@dataclass(slots=True)
class _Call:
    path: str
    handler: Any
    caller: Caller = field(init=False)
    host: str = ""
    is_denied: bool = False

    @property
    def method(self) -> str:
        return self.path.rpartition(".")[2]

    @property
    def is_exempt(self) -> bool:
        return self.caller.kind in (CallerKind.LOCAL, CallerKind.MANAGER)

    @property
    def is_relay(self) -> bool:
        return self.method.startswith("Relay/")

    @property
    def owner(self) -> str:
        # Limits are per certificate, so that a revoked certificate cannot use up those of its replacement.
        if self.caller.kind is CallerKind.USER:
            return f"{self.caller} with certificate {self.caller.serial[:8]}"
        return str(self.caller) if self.caller.id else self.host

    @property
    def is_between_nodes(self) -> bool:
        """Whether this is a stream that only nodes open: Raft, an agent's session, or the node's side of a relay."""
        return self.handler.request_streaming and not method_at(self.path).callers & Callers.ADMIN

    def serialise(self, response: Any) -> bytes:
        serialise = self.handler.response_serializer
        data: bytes = response if serialise is None else serialise(response)
        return data

    def parse(self, data: bytes) -> Any:
        parse = self.handler.request_deserializer
        if parse is None:
            return data
        # A large request of a denied call is not parsed. `Authorization` refuses the call next, and needs the request
        # only to name its object in the audit log.
        return parse(b"" if self.is_denied and len(data) > defaults.SMALL_REQUEST_BYTES else data)


class _CountedCall:
    """Stands in for a call's gRPC context and its iterator of requests, and counts each message against the budget."""

    def __init__(self, call: _Call, context: Any, budget: ByteBudget) -> None:
        self._call = call
        self._context = context
        self.account = CallAccount(budget, _original_caller(context))
        #: Holds the latest request, until the handler asks for the next one or returns.
        self._request = ExitStack()
        self._has_read = False
        self._sending: asyncio.Future[None] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def __aiter__(self) -> _CountedCall:
        return self

    async def __anext__(self) -> Any:
        request = await self.read()
        if request is END_OF_STREAM:
            raise StopAsyncIteration
        return request

    async def read(self) -> Any:
        """Returns the next request of a stream, or `END_OF_STREAM`."""
        self._request.close()
        data = await self._context.read()
        if data is END_OF_STREAM:
            return data
        request = self.accept(data)
        # The first request only starts the work, which may take a while. Later ones carry data, with more behind them.
        if self._has_read:
            self._request.enter_context(self.account.counting_if_stalled(_BACKLOG_BYTES))
        self._has_read = True
        return request

    def accept(self, data: bytes) -> Any:
        """Counts a request that has arrived, and returns it parsed."""
        self._request.callback(self.account.take(data))
        return self._call.parse(data)

    async def write(self, response: Any) -> None:
        """Sends one answer of a stream, and waits until the connection has taken it."""
        data = self._call.serialise(response)
        release = self.account.take(data)
        self._sending = asyncio.ensure_future(self._context.write(data))
        self._sending.add_done_callback(lambda _: release())
        # What a node or the leader sends for this stream backs up behind an answer that the client does not read.
        with self.account.counting_if_stalled(_BACKLOG_BYTES):
            await asyncio.shield(self._sending)

    def last_answer(self, response: Any) -> bytes:
        """Serialises a call's only answer, and counts it until gRPC has sent it, which is after the handler returns."""
        data = self._call.serialise(response)
        release = self.account.take(data)
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda _: release())
        return data

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Wraps the call's handler, and releases what the call holds when the handler ends."""
        try:
            with self._request:
                async with self.account.running():
                    yield
        except BudgetExceeded:
            # The handler's buffers are gone, but gRPC cannot take back an answer. The error has to follow it.
            if self._sending is not None:
                await self._sending
            raise
        finally:
            if self._sending is not None:
                self._sending.cancel()


def _original_caller(context: Any) -> Caller:
    """Returns the user for whom a follower or the gateway makes a call, or else the peer itself."""
    with suppress(PermissionDenied):  # `Authorization` denies and audits the call next.
        return caller_of(context)
    return peer_of(context)


class CallLimits(Interceptor):
    """A gRPC interceptor that limits each peer's open calls and call rate, and the bytes that each caller holds.

    It is the first interceptor of a manager's servers.

    Args:
        authenticated: called for each authenticated TCP call with the remote (IP address, port), the name under which
            the peer's limits are counted, and the peer's identity.
    """

    def __init__(self, authenticated: Callable[[Peer, str, Caller], None]) -> None:
        self._authenticated = authenticated
        self._budget = ByteBudget()
        self._usage: dict[str, _Usage] = {}
        self._rate = RateLimit(defaults.PEER_CALLS_PER_SECOND, defaults.PEER_CALL_BURST)
        self._reports = RateLimit(1000 / defaults.LIMIT_REPORT_INTERVAL_MS, 0)

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the method's handler wrapped in the limits, or None for an unknown method.

        Every method is served as if the client streamed its requests, so that this interceptor reads the request
        itself. Otherwise gRPC would wait for the request without a timeout.
        """
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        call = _Call(str(handler_call_details.method), handler)
        behaviour = as_coroutine(
            handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        )
        factory: Any = (
            grpc.stream_stream_rpc_method_handler
            if handler.response_streaming
            else grpc.stream_unary_rpc_method_handler
        )

        async def uncounted(requests: Any, context: Any) -> Any:
            async with self._admitted(call, context):
                await self._check_rate(call)
                return await behaviour(requests, context)

        # Users must not be able to end these streams. The bytes of a relay count for the user who has asked for it.
        if call.is_between_nodes:
            return factory(uncounted, request_deserializer=call.parse, response_serializer=handler.response_serializer)

        async def counted(_requests: Any, context: Any) -> bytes | None:
            stream = _CountedCall(call, context, self._budget)
            try:
                async with self._admitted(call, context) as usage, stream.running():
                    request = stream
                    if not handler.request_streaming:
                        request = stream.accept(await self._receive(call, usage, stream.account, context))
                    await self._check_rate(call)
                    response = await behaviour(request, stream)
                    return None if handler.response_streaming else stream.last_answer(response)
            except BudgetExceeded as error:
                self._refuse(call, error)

        return factory(counted)

    @asynccontextmanager
    async def _admitted(self, call: _Call, context: Any) -> AsyncIterator[_Usage | None]:
        """Identifies a call's peer, and counts the call as open for the duration of the block.

        Yields the peer's usage, or None if the peer is exempt from the limits on calls.
        """
        peer = parse_peer(context.peer())
        call.caller = peer_of(context)
        call.host = peer[0]
        owner = call.owner
        if call.host and call.caller.id:
            self._authenticated(peer, owner, call.caller)
        if call.is_exempt:
            yield None
            return
        call.is_denied = not category_of(call.caller) & method_at(call.path).callers
        if owner not in self._usage:
            self._usage[owner] = _Usage()
        usage = self._usage[owner]
        if usage.calls >= defaults.CALLS_PER_CERTIFICATE:
            self._refuse(call, Unavailable(_REFUSED, f"{owner} has {usage.calls} open calls", "close some of them"))
        usage.calls += 1
        try:
            yield usage
        except PermissionDenied, Unauthenticated:
            # Denied calls count towards the rate limit, because each one writes to the audit log.
            self._rate.charge((owner, call.path), time.monotonic())
            raise
        finally:
            usage.calls -= 1
            if not usage.calls:
                del self._usage[owner]

    async def _receive(self, call: _Call, usage: _Usage | None, account: CallAccount, context: Any) -> bytes:
        """Reads a call's only request. Its size is not known until all of it is in memory, so few are read at once."""
        if usage is None or not call.caller.id:
            # Anonymous callers use the join port, which has its own limits on sizes, streams and connection lifetimes.
            return await _read(context)
        try:
            async with asyncio.timeout(defaults.UPLOAD_TIMEOUT_MS / 1000), AsyncExitStack() as turn:
                # While a request waits for its turn, gRPC buffers up to one flow-control window of it, so count that
                # much. Small requests are read so quickly that they rarely have to wait.
                with account.holding(WINDOW_BYTES) if usage.uploads.locked() else nullcontext():
                    await turn.enter_async_context(usage.uploads)
                with account.counting_if_stalled(defaults.REQUEST_BYTES):
                    data = await _read(context)
        except TimeoutError:
            self._refuse(call, Unavailable(_REFUSED, "the request did not arrive in time", "check the connection"))
        if call.is_denied and len(data) > defaults.SMALL_REQUEST_BYTES:
            # Dropping the large request of a denied call also keeps a follower from forwarding it to the leader.
            return b""
        # Relay requests get a higher limit, because they carry lists of images.
        limit = defaults.MESSAGE_BYTES if call.is_relay else defaults.SMALL_REQUEST_BYTES
        if call.caller.is_node and len(data) > limit:
            self._refuse(call, InvalidArgument(_REFUSED, f"a worker's request is limited to {limit} bytes"))
        return data

    async def _check_rate(self, call: _Call) -> None:
        if call.is_exempt:
            return
        key = (call.owner, call.path)
        now_s = time.monotonic()
        if self._rate.delay_s(key, now_s):
            await asyncio.sleep(_REFUSAL_DELAY_S)
            self._refuse(call, Unavailable(_REFUSED, f"{call.owner} calls too often", "try again in a few seconds"))
        if call.caller.kind is not CallerKind.USER:
            self._rate.charge(key, now_s, _RELAY_COST if call.is_relay else 1)

    def _refuse(self, call: _Call, error: OrchError) -> NoReturn:
        now_s = time.monotonic()
        if not self._reports.delay_s(call.owner, now_s):
            self._reports.charge(call.owner, now_s)
            record_refusal(
                call.method, call.caller, AuditAction("send too many, too large or too slow requests"), Denial.LIMIT
            )
        raise error


async def _read(context: Any) -> bytes:
    data = await context.read()
    if not isinstance(data, bytes):
        raise InvalidArgument(_REFUSED, "the call ended without a request")
    return data
