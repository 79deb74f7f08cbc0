"""A blocking replacement for a generated gRPC stub."""

from __future__ import annotations

import _socket  # the socket module takes 3 ms to import
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, closing
from functools import partial
from typing import Any

from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from orch_cli.blocking.wire import exchange
from orch_cli.reads import PROBE_TIMEOUT_S, is_read, probe_request
from orch_cli.stale import STALE_METADATA, allows_stale_reads
from orch_rpc.errors import StatusCode, StatusError


class BlockingStub:
    """Makes unary reads on a Unix socket. The methods are coroutines that never suspend.

    If the server falls silent or the connection fails, the read is repeated with gRPC, which explains such failures.

    Args:
        path: the socket.
        service: the service that listens on it.
        open_grpc: opens the generated stub for the same socket.
    """

    def __init__(
        self, path: str, service: ServiceDescriptor, open_grpc: Callable[[], AbstractAsyncContextManager[Any]]
    ) -> None:
        self._path = path
        self._service = service
        self._open_grpc = open_grpc

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        """Returns a method of the service. It raises `StatusError` if the server reports an error."""
        return partial(self._call, method)

    async def _call(self, method: str, request: Message, *, timeout: float) -> Any:  # noqa: ASYNC109 -- as in gRPC
        assert is_read(method, request), "only reads are safe to repeat"
        try:
            code, payload = self._exchange(method, request, timeout)
        except OSError:
            import asyncio

            return asyncio.run(self._call_with_grpc(method, request, timeout))
        if code:
            from urllib.parse import unquote

            raise StatusError(StatusCode(code), unquote(payload))
        return GetMessageClass(self._service.methods_by_name[method].output_type).FromString(payload)

    async def _call_with_grpc(self, method: str, request: Message, timeout_s: float) -> Any:
        async with self._open_grpc() as stub:
            return await getattr(stub, method)(request, timeout=timeout_s)

    def _exchange(self, method: str, request: Message, timeout_s: float) -> tuple[int, bytes]:
        deadline_s = time.monotonic() + timeout_s
        headers = {":path": f"/{self._service.full_name}/{method}", "grpc-timeout": f"{int(timeout_s * 1000) + 1}m"}
        if allows_stale_reads():
            headers.update(STALE_METADATA)
        with closing(_socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)) as connection:
            connection.settimeout(PROBE_TIMEOUT_S)
            connection.connect(self._path)
            receive = partial(self._receive, connection, deadline_s)
            try:
                return exchange(connection.sendall, receive, headers, request.SerializeToString())
            except OSError:
                if time.monotonic() < deadline_s:
                    raise
                return StatusCode.DEADLINE_EXCEEDED.value, b""

    def _receive(self, connection: _socket.socket, deadline_s: float, size: int) -> bytes:
        data = b""
        while len(data) < size:
            try:
                part = connection.recv(size - len(data))
            except TimeoutError:
                if time.monotonic() >= deadline_s or self._is_frozen():
                    raise
                continue
            if not part:
                raise ConnectionError("the connection was closed")
            data += part
        return data

    def _is_frozen(self) -> bool:
        """Distinguishes a frozen manager from a slow call. As with gRPC, the daemon is not probed."""
        if self._service.name != "Control":
            return False
        code, _ = self._exchange("List", probe_request(stale=True), PROBE_TIMEOUT_S)
        return code == StatusCode.DEADLINE_EXCEEDED.value
