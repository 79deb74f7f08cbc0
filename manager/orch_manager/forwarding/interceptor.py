"""Routes each incoming call to the local servicer or to the leader.

This interceptor runs before authorisation. The manager that finally serves a call therefore authorises it, with the
original caller and the decoded request.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, override

import grpc
import grpc.aio

from orch_manager.errors import LeaderRequired
from orch_manager.forwarding.forwarder import NOT_LEADER_KEY, Forwarder, LocalStreamHandler
from orch_manager.forwarding.leader import LeaderTracker
from orch_manager.forwarding.leader_check import LeaderCheck
from orch_rpc.authorization import wait_for_first_request
from orch_rpc.callers import FORWARDED_CALLER_KEY
from orch_rpc.method_access import Method, ServedBy, method_at
from orch_rpc.servers import END_OF_STREAM, Interceptor, as_coroutine, with_behaviour

type _Context = Any


class ForwardingInterceptor(Interceptor):
    """The gRPC interceptor with which a follower forwards leader-only calls to the leader.

    Args:
        leader: tracks the current leader.
        forwarder: proxies calls to the leader.
        leader_check: confirms leadership for calls that are served locally.
    """

    def __init__(self, leader: LeaderTracker, forwarder: Forwarder, leader_check: LeaderCheck) -> None:
        self._leader = leader
        self._forwarder = forwarder
        self._leader_check = leader_check

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the handler for an incoming call: the local servicer's, or a handler that forwards to the leader."""
        local = await continuation(handler_call_details)
        method = method_at(str(handler_call_details.method))
        if local is None or method.served_by is ServedBy.HERE:
            return local
        if method.served_by is ServedBy.LEADER:
            local = with_behaviour(local, self._leader_check.wrap)
        if any(key == FORWARDED_CALLER_KEY for key, _ in handler_call_details.invocation_metadata or ()):
            # Never forward a call twice, or it could loop between two managers.
            return local if _streams(local) and self._leader.is_local else _leader_only(local, self._leader)
        if _streams(local):
            return local if self._leader.is_local else self._forwarded_stream(local, method)
        return self._unary(local, method) if self._leader.is_local else self._forwarded_unary(local, method)

    def _unary(self, local: Any, method: Method) -> Any:
        """Returns a local handler that falls back to forwarding if this manager has lost leadership."""

        async def handle(request: bytes, context: _Context) -> bytes:
            try:
                return await _as_bytes(local)(request, context)
            except LeaderRequired:
                return await self._forwarder.unary(method, request, context, local=_as_bytes(local))

        return grpc.unary_unary_rpc_method_handler(handle)

    def _forwarded_unary(self, local: Any, method: Method) -> Any:
        async def handle(request: bytes, context: _Context) -> bytes:
            return await self._forwarder.unary(method, request, context, local=_as_bytes(local))

        return grpc.unary_unary_rpc_method_handler(handle)

    def _forwarded_stream(self, local: Any, method: Method) -> Any:
        async def handle(requests: AsyncIterator[bytes], context: _Context) -> AsyncIterator[bytes]:
            responses = self._forwarder.stream(method, requests, context, local=_as_byte_stream(local))
            async with aclosing(responses):
                async for response in responses:
                    yield response

        return grpc.stream_stream_rpc_method_handler(handle)


def _streams(handler: Any) -> bool:
    return bool(handler.request_streaming or handler.response_streaming)


def _as_bytes(local: Any) -> Callable[[bytes, _Context], Awaitable[bytes]]:
    async def handle(request: bytes, context: _Context) -> bytes:
        reply = await local.unary_unary(local.request_deserializer(request), context)
        serialised: bytes = local.response_serializer(reply)
        return serialised

    return handle


class _DecodingContext:
    """Wraps the gRPC context of a call that carries raw bytes, so that a local handler can use decoded messages.

    This is needed when a stream was accepted for forwarding, but this manager has since become the leader.
    """

    def __init__(self, local: Any, requests: AsyncIterator[bytes], context: _Context) -> None:
        self._local = local
        self._context = context
        self.requests = (local.request_deserializer(request) async for request in requests)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def read(self) -> Any:
        """Returns the caller's next request, decoded, or `END_OF_STREAM`."""
        return await anext(self.requests, END_OF_STREAM)

    async def write(self, response: Any) -> None:
        """Serialises a response and sends it to the caller."""
        await self._context.write(self._local.response_serializer(response))


def _as_byte_stream(local: Any) -> LocalStreamHandler:
    async def handle(requests: AsyncIterator[bytes], context: _Context) -> None:
        decoding = _DecodingContext(local, requests, context)
        if local.request_streaming:
            await as_coroutine(local.stream_stream)(decoding.requests, decoding)
        else:
            await as_coroutine(local.unary_stream)(await decoding.read(), decoding)

    return handle


def _leader_only(local: Any, leader: LeaderTracker) -> Any:
    """Returns the handler for a call that another manager has forwarded to this manager.

    If this manager is not the leader, the handler rejects the call and marks it as safe to retry. For a stream, the
    handler always rejects the call.
    """

    async def refuse(context: _Context) -> None:
        context.set_trailing_metadata(((NOT_LEADER_KEY, "1"),))
        raise LeaderRequired("cannot serve the request")

    async def handle(request: Any, context: _Context) -> Any:
        if not leader.is_local:
            await refuse(context)
        try:
            return await local.unary_unary(request, context)
        except LeaderRequired:
            context.set_trailing_metadata(((NOT_LEADER_KEY, "1"),))
            raise

    async def handle_stream(requests: AsyncIterator[bytes], context: _Context) -> AsyncIterator[bytes]:
        await wait_for_first_request(requests)
        await refuse(context)
        yield b""  # never reached, but it makes this a generator

    if _streams(local):
        return grpc.stream_stream_rpc_method_handler(handle_stream)
    return grpc.unary_unary_rpc_method_handler(
        handle, request_deserializer=local.request_deserializer, response_serializer=local.response_serializer
    )
