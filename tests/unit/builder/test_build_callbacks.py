"""How the build process obtains the cluster's registry credentials."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import grpc

from orch_builder.callbacks.client import cluster_login
from orch_builder.callbacks.server import BuildCallbacks
from orch_images.registry.credentials import Credentials, Login
from orch_proto.dispatcher_pb2 import BuildLoginRequest
from orch_proto.dispatcher_pb2_grpc import RelayServicer, add_RelayServicer_to_server
from orch_proto.node_pb2 import RegistryLogin


class Manager(RelayServicer):
    """A fake manager that has credentials for one registry and denies another."""

    async def BuildLogin(self, request: BuildLoginRequest, context: Any) -> RegistryLogin:  # noqa: N802 -- gRPC's name
        if request.reference.startswith("refused/"):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "no")
        return RegistryLogin(registry="r.example", username=request.node_id, password="pw")


def test_build_gets_credentials_through_the_daemon(tmp_path: Path) -> None:
    """The daemon forwards the request to the manager. On any failure, only the node's own credentials remain."""

    async def talk() -> list[Login | None]:
        server = grpc.aio.server()
        add_RelayServicer_to_server(Manager(), server)
        server.add_insecure_port(f"unix:{tmp_path}/manager")
        await server.start()
        channels: list[grpc.aio.Channel] = []
        socket = tmp_path / "logins"
        serving = asyncio.create_task(BuildCallbacks("n1", socket, lambda: channels[0] if channels else None).run())
        while not socket.exists():  # noqa: ASYNC110 -- no event to wait for
            await asyncio.sleep(0.01)
        answers = [await asyncio.to_thread(cluster_login, socket, "r.example/base")]
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/manager") as channel:
            channels.append(channel)
            answers += [
                await asyncio.to_thread(cluster_login, socket, f"{name}/base") for name in ("r.example", "refused")
            ]
        serving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving
        await server.stop(None)
        return answers

    assert asyncio.run(talk()) == [None, Login("r.example", Credentials("n1", "pw", "")), None]
    assert cluster_login(tmp_path / "logins", "r.example/base") is None
    assert cluster_login(None, "r.example/base") is None
