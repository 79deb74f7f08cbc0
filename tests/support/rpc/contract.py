"""Stub implementations of all gRPC services. Any call that passes authorization gets an empty response."""

from collections.abc import AsyncIterator
from typing import Any

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor

from orch_proto import ca_pb2, control_pb2, daemon_pb2, dispatcher_pb2, raft_pb2

_FILES = (ca_pb2, control_pb2, daemon_pb2, dispatcher_pb2, raft_pb2)


def methods() -> dict[str, MethodDescriptor]:
    """Returns all methods of orch.v1, keyed by their gRPC path."""
    return {
        f"/{service.full_name}/{method.name}": method
        for file in _FILES
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }


class StubHandler(grpc.GenericRpcHandler):
    """A handler that responds to every method with an empty message."""

    def __init__(self) -> None:
        self._methods = methods()

    def service(self, handler_call_details: Any) -> Any:
        method = self._methods.get(handler_call_details.method)
        if method is None:
            return None
        request = message_factory.GetMessageClass(method.input_type)
        response = message_factory.GetMessageClass(method.output_type)

        async def single(requests: Any, _context: Any) -> Any:
            if method.client_streaming:
                _ = [request async for request in requests]
            return response()

        async def stream(requests: Any, _context: Any) -> AsyncIterator[Any]:
            if method.client_streaming:
                _ = [request async for request in requests]
            yield response()

        factory: Any = {
            (False, False): grpc.unary_unary_rpc_method_handler,
            (False, True): grpc.unary_stream_rpc_method_handler,
            (True, False): grpc.stream_unary_rpc_method_handler,
            (True, True): grpc.stream_stream_rpc_method_handler,
        }[(method.client_streaming, method.server_streaming)]
        return factory(
            stream if method.server_streaming else single,
            request_deserializer=request.FromString,
            response_serializer=response.SerializeToString,
        )


async def call(channel: grpc.aio.Channel, path: str, request: Any = None, metadata: Any = ()) -> Any:
    """Calls a method with one request and returns the first response.

    Raises:
        grpc.aio.AioRpcError: the call was rejected.
    """
    method = methods()[path]
    options: dict[str, Any] = {
        "request_serializer": message_factory.GetMessageClass(method.input_type).SerializeToString,
        "response_deserializer": message_factory.GetMessageClass(method.output_type).FromString,
    }
    message = request if request is not None else message_factory.GetMessageClass(method.input_type)()

    async def requests() -> AsyncIterator[Any]:
        yield message

    # Connection attempts occasionally fail on a busy machine; wait_for_ready retries them.
    call_options: dict[str, Any] = {"timeout": 10, "metadata": metadata, "wait_for_ready": True}
    kind = (method.client_streaming, method.server_streaming)
    if kind == (False, False):
        return await channel.unary_unary(path, **options)(message, **call_options)
    if kind == (True, False):
        return await channel.stream_unary(path, **options)(requests(), **call_options)
    factory: Any = channel.stream_stream if method.client_streaming else channel.unary_stream
    stream = factory(path, **options)(requests() if method.client_streaming else message, **call_options)
    try:
        async for response in stream:
            return response
    finally:
        stream.cancel()
    return None
