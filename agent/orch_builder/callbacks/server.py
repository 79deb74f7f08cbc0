"""Gives builds access to the cluster's base images, registry credentials and audit log.

A build process has no connection to a manager, so it calls the agent over a root-only socket.
"""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

import grpc

from orch_builder.callbacks.messages import (
    BASE_WAIT_S,
    Answer,
    BuildRefused,
    Callback,
    FetchBase,
    FindLogin,
    ImageEvent,
)
from orch_images.registry.credentials import Login, to_login
from orch_model.events import StoreEventSink
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import dispatcher_pb2_grpc
from orch_rpc import servers
from orch_rpc.audit import LOCAL_BUILD, record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import Denial, from_status
from orch_support import loggers
from orch_support.helper_protocol import decode, encode

log = loggers.get("build")
SOCKET_NAME = "build-calls.sock"
RPC_TIMEOUT_S = 5.0


class BuildCallbacks:
    """A server that calls a manager on behalf of this node's builds.

    Args:
        node_id: this node's ID.
        socket: the path to listen on.
        channel: returns the channel to a manager, or None while disconnected.
    """

    def __init__(self, node_id: str, socket: Path, channel: Callable[[], grpc.aio.Channel | None]) -> None:
        self._node_id = node_id
        self._socket = socket
        self._channel = channel
        #: Receives the image events of builds.
        self.on_event: StoreEventSink = lambda *_: None

    async def run(self) -> None:
        """Serves requests until cancelled."""
        with servers.unix_listener(self._socket, mode=0o600) as listener:
            try:
                async with await asyncio.start_unix_server(self._respond, sock=listener) as server:
                    await server.serve_forever()
            finally:
                self._socket.unlink(missing_ok=True)

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Always close the connection: a gRPC channel that closes cancels its calls, and the build must not keep
        # waiting.
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, TimeoutError):
            async with asyncio.timeout(2 * RPC_TIMEOUT_S):
                request = decode(await reader.readline(), Callback)
            writer.write(encode(await self._handle(request)))
            async with asyncio.timeout(RPC_TIMEOUT_S):
                await writer.drain()

    async def _handle(self, request: Callback) -> Answer:
        match request:
            case FindLogin(image):
                return Answer(await self._login(image))
            case FetchBase(image):
                return await self._base(image)
            case ImageEvent(action, subject, attributes):
                self.on_event(action, subject, attributes)
            case BuildRefused(uid):
                refused = AuditAction(f"build an image as UID {uid}")
                record_refusal(LOCAL_BUILD, Caller(CallerKind.LOCAL), refused, Denial.POLICY)
        return Answer()

    async def _base(self, reference: str) -> Answer:
        channel = self._channel()
        if channel is None:
            return Answer()
        request = dispatcher.BuildBaseRequest(node_id=self._node_id, reference=reference)
        try:
            response = await dispatcher_pb2_grpc.RelayStub(channel).BuildBase(request, timeout=BASE_WAIT_S)
        # A build must work without a manager, so it continues as if no node had the image.
        except grpc.aio.AioRpcError as error:
            log.info("build.base_unavailable", image=reference, reason=error.code().name)
            return Answer()
        return Answer(image_id=response.image_id, failure=response.failure)

    async def _login(self, reference: str) -> Login | None:
        channel = self._channel()
        if channel is None:
            return None
        request = dispatcher.BuildLoginRequest(node_id=self._node_id, reference=reference)
        try:
            return to_login(await dispatcher_pb2_grpc.RelayStub(channel).BuildLogin(request, timeout=RPC_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            reason = str(from_status(error.code(), error.details() or "")).replace("\n", ": ")
            log.info("build.credentials_unavailable", image=reference, reason=reason)
            return None
