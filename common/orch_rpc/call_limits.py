"""The gRPC interceptor that limits the number, rate and size of each peer's calls before parsing requests.

Managers and the local socket are exempt, so consensus traffic and forwarded calls never compete with a flood.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from orch_proto import defaults
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authentication import peer_of
from orch_rpc.caller_categories import category_of
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.connection_limits import Peer, parse_peer
from orch_rpc.errors import Denial, InvalidArgument, OrchError, PermissionDenied, Unauthenticated, Unavailable
from orch_rpc.method_access import method_at
from orch_rpc.rate_limit import RateLimit
from orch_rpc.servers import Interceptor

#: How long to wait before refusing a call that exceeds the rate limit. This slows down a client that retries in a loop.
_REFUSAL_DELAY_S: Final = 0.5
#: What a relay call costs under the rate limit, where other calls cost 1. It is low because workers open a relay for
#: every exec, copy and log request.
_RELAY_COST: Final = 0.02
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
    def is_relay(self) -> bool:
        return self.method.startswith("Relay/")

    @property
    def owner(self) -> str:
        # Limits are per certificate, so that a revoked certificate cannot use up those of its replacement.
        if self.caller.kind is CallerKind.USER:
            return f"{self.caller} with certificate {self.caller.serial[:8]}"
        return str(self.caller) if self.caller.id else self.host

    def parse(self, data: bytes) -> Any:
        parse = self.handler.request_deserializer
        if parse is None:
            return data
        # A large request of a denied call is not parsed. `Authorization` refuses the call next, and needs the request
        # only to name its object in the audit log.
        return parse(b"" if self.is_denied and len(data) > defaults.SMALL_REQUEST_BYTES else data)


class CallLimits(Interceptor):
    """A gRPC interceptor that limits each peer's open calls, call rate and request sizes.

    It is the first interceptor of a manager's servers.

    Args:
        authenticated: called for each authenticated TCP call with the remote (IP address, port), the name under which
            the peer's limits are counted, and the peer's identity.
    """

    def __init__(self, authenticated: Callable[[Peer, str, Caller], None]) -> None:
        self._authenticated = authenticated
        self._usage: dict[str, _Usage] = {}
        self._rate = RateLimit(defaults.PEER_CALLS_PER_SECOND, defaults.PEER_CALL_BURST)
        self._reports = RateLimit(1000 / defaults.LIMIT_REPORT_INTERVAL_MS, 0)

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
        behaviour = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream

        async def single(requests: Any, context: Any) -> Any:
            async with self._admitted(call, requests, context) as request:
                return await behaviour(request, context)

        async def stream(requests: Any, context: Any) -> AsyncIterator[Any]:
            async with (
                self._admitted(call, requests, context) as request,
                aclosing(behaviour(request, context)) as responses,
            ):
                async for response in responses:
                    yield response

        streams = handler.response_streaming
        factory: Any = grpc.stream_stream_rpc_method_handler if streams else grpc.stream_unary_rpc_method_handler
        return factory(
            stream if inspect.isasyncgenfunction(behaviour) else single,
            request_deserializer=call.parse if handler.request_streaming else None,
            response_serializer=handler.response_serializer,
        )

    @asynccontextmanager
    async def _admitted(self, call: _Call, requests: Any, context: Any) -> AsyncIterator[Any]:
        """Enforces the limits on a call, and counts it as open for the duration of the block.

        Yields the request, or the iterator of requests, to pass to the handler.
        """
        peer = parse_peer(context.peer())
        call.caller = peer_of(context)
        call.host = peer[0]
        owner = call.owner
        streams = call.handler.request_streaming
        if call.host and call.caller.id:
            self._authenticated(peer, owner, call.caller)
        if call.caller.kind in (CallerKind.LOCAL, CallerKind.MANAGER):
            yield requests if streams else call.parse(await _read(context))
            return
        call.is_denied = not category_of(call.caller) & method_at(call.path).callers
        if owner not in self._usage:
            self._usage[owner] = _Usage()
        usage = self._usage[owner]
        if usage.calls >= defaults.CALLS_PER_CERTIFICATE:
            self._refuse(call, Unavailable(_REFUSED, f"{owner} has {usage.calls} open calls", "close some of them"))
        usage.calls += 1
        try:
            data = b"" if streams else await self._receive(call, usage, context)
            await self._check_rate(call)
            yield requests if streams else call.parse(data)
        except (PermissionDenied, Unauthenticated):
            # Denied calls count towards the rate limit, because each one writes to the audit log.
            self._rate.charge((owner, call.path), time.monotonic())
            raise
        finally:
            usage.calls -= 1
            if not usage.calls:
                del self._usage[owner]

    async def _receive(self, call: _Call, usage: _Usage, context: Any) -> bytes:
        if not call.caller.id:
            # Anonymous callers use the join port, which has its own limits on sizes, streams and connection lifetimes.
            return await _read(context)
        try:
            async with asyncio.timeout(defaults.UPLOAD_TIMEOUT_MS / 1000), usage.uploads:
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
