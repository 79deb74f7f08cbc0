"""The cluster's logins for the base images of builds: asked of the manager when a build comes to need one.

The process that builds has no way to a manager. It asks here, on a socket that root alone may use.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from pathlib import Path

import grpc

from orch_agent.image_jobs.registry_logins import as_wish
from orch_model.support import logs
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import dispatcher_pb2_grpc
from orch_rpc import servers
from orch_rpc.errors import from_status

log = logs.get("build")
SOCKET_NAME = "build-logins.sock"
ASK_WAIT_S = 5.0


class BuildLogins:
    """Answers the processes that build on this node.

    Args:
        node_id: this node.
        socket: where they ask.
        channel: gives the way to the manager; None while there is none.
    """

    def __init__(self, node_id: str, socket: Path, channel: Callable[[], grpc.aio.Channel | None]) -> None:
        self._node_id = node_id
        self._socket = socket
        self._channel = channel

    async def run(self) -> None:
        """Answers until cancelled: an image's name on a line, then the login as JSON, empty if there is none."""
        with servers.unix_listener(self._socket, mode=0o600) as listener:
            try:
                async with await asyncio.start_unix_server(self._answer, sock=listener) as server:
                    await server.serve_forever()
            finally:
                self._socket.unlink(missing_ok=True)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, ValueError, TimeoutError):
            async with asyncio.timeout(2 * ASK_WAIT_S):
                reference = (await reader.readline()).decode().strip()
                writer.write(json.dumps(await self._login(reference)).encode() + b"\n")
                await writer.drain()
        writer.close()

    async def _login(self, reference: str) -> dict[str, str]:
        channel = self._channel()
        if channel is None:
            return {}
        request = dispatcher.BuildLoginRequest(node_id=self._node_id, reference=reference)
        try:
            return as_wish(await dispatcher_pb2_grpc.RelayStub(channel).BuildLogin(request, timeout=ASK_WAIT_S))
        except grpc.aio.AioRpcError as error:
            why = str(from_status(error.code(), error.details() or "")).replace("\n", ": ")
            log.info("build.no_cluster_login", image=reference, why=why)
            return {}
