"""A client that abuses BuildKit's protocols can neither write outside its build nor exhaust the gateway."""

import asyncio
import itertools
import secrets
import subprocess
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from orch import Principal, UserRole
from orch_gateway.docker.buildx import tunnels
from orch_gateway.docker.buildx.clients import BuildxClients
from orch_proto import buildkit_pb2 as buildkit
from orch_proto import defaults
from orch_proto.buildkit_pb2 import Packet, Stat
from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, wait_for
from support.docker.clients import ApiClient

pytestmark = pytest.mark.long
CONTROL, BRIDGE = "/moby.buildkit.v1.Control/", "/moby.buildkit.v1.frontend.LLBBridge/"
LINK = 1 << 27
DOCKERFILE = b"FROM scratch\nCOPY . /\n"

#: Returns the packets with which the client answers the request for a file.
Content = Callable[[int], Iterable[Packet]]


def data(number: int, *chunks: bytes) -> list[Packet]:
    return [Packet(type=Packet.PACKET_DATA, id=number, data=chunk) for chunk in chunks]


def one_byte(number: int) -> list[Packet]:
    return data(number, b"x", b"")


@dataclass
class FakeBuildx:
    """A client with a control connection."""

    api: ApiClient
    directory: Path
    cleanup: AsyncExitStack
    channel: Any = None

    async def upgrade(self, path: str, session_id: str = "") -> tunnels.Tunnel:
        reader, writer = await asyncio.open_unix_connection(self.api.path)
        # This also keeps the writer alive, which would close the connection when it is collected.
        self.cleanup.callback(lambda: writer.transport.abort())  # noqa: PLW0108
        headers = f"Host: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\nX-Docker-Expose-Session-Uuid: {session_id}"
        writer.write(f"POST {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert b" 101 " in await reader.readuntil(b"\r\n\r\n")

        async def write(chunk: bytes) -> None:
            writer.write(chunk)
            await writer.drain()

        return tunnels.Tunnel(lambda: reader.read(65536), write)

    async def connect(self) -> None:
        """Opens the control connection. grpcio cannot adopt it, so the bytes are copied to a socket."""
        tunnel = await self.upgrade("/grpc")

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(asyncio.CancelledError):  # asyncio would log it
                await tunnels.copy(tunnel, reader, writer)

        self.cleanup.callback((await asyncio.start_unix_server(forward, self.directory / "s")).close)
        self.channel = await self.cleanup.enter_async_context(grpc.aio.insecure_channel(f"unix:{self.directory}/s"))

    def call(self, method: str, request: Any, ref: str = "") -> Any:
        metadata = [("buildkit-controlapi-buildid", ref)]
        return self.channel.unary_stream(method)(request.SerializeToString(), metadata=metadata)

    async def error_of(self, call: Any) -> str:
        """Reads a call to its end, and returns its error, which is empty if it succeeds."""
        try:
            async for _ in call:
                pass
        except grpc.aio.AioRpcError as error:
            return str(error.details())
        return ""

    async def build(
        self,
        listing: Iterable[Stat] = (),
        content: Content = one_byte,
        dockerfile: bytes = DOCKERFILE,
        options: dict[str, str] | None = None,
    ) -> str:
        """Builds from a context without reading the progress, and returns the error."""

        async def diff_copy(_requests: object, context: Any) -> None:
            wanted = dict(context.invocation_metadata()).get("followpaths")
            files, answer = listing, content
            if wanted:
                files = [Stat(path=b"Dockerfile", size=1)] if wanted == "Dockerfile" else []
                answer = lambda number: data(number, dockerfile, b"")  # noqa: E731
            for file in itertools.chain(files, [Stat()]):
                await context.write(Packet(stat=file))
            while (request := await context.read()) and request.type == Packet.PACKET_REQ:
                for packet in answer(request.id):
                    await context.write(packet)
            await context.write(Packet(type=Packet.PACKET_FIN))

        ref = secrets.token_hex(8)
        method = grpc.stream_stream_rpc_method_handler(diff_copy, Packet.FromString, Packet.SerializeToString)
        handler = grpc.method_handlers_generic_handler("moby.filesync.v1.FileSync", {"DiffCopy": method})
        serving = asyncio.create_task(tunnels.serve(await self.upgrade("/session", ref), [handler], self.directory))
        job = self.call(f"{CONTROL}Solve", buildkit.SolveRequest(ref=ref, session=ref, exporter="moby"))
        try:
            request = buildkit.FrontendSolveRequest(frontend="dockerfile.v0", frontend_opt=options)
            return await self.error_of(self.call(f"{BRIDGE}Solve", request, ref))
        finally:
            job.cancel()
            serving.cancel()
            await asyncio.wait([serving])


@pytest.fixture
def attack(playground: Playground, api: ApiClient, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Runs a scenario, and checks that the gateway has survived it without an unexpected exception."""

    async def connected(scenario: Callable[[FakeBuildx], Awaitable[None]]) -> None:
        async with asyncio.timeout(COMMAND_TIMEOUT_S), AsyncExitStack() as cleanup:
            client = FakeBuildx(api, tmp_path_factory.mktemp("x"), cleanup)
            await client.connect()
            await scenario(client)

    def run(scenario: Callable[[FakeBuildx], Awaitable[None]]) -> None:
        offset = playground.node.log_file.stat().st_size  # other tests share the log
        with api.connect():  # keeps the gateway running
            api.get("/version")
            gateway = playground.process("gateway")
            asyncio.run(connected(scenario))
            assert gateway.is_alive()
        log = playground.node.log_file.read_bytes()[offset:].decode(errors="replace")
        assert "orch_gateway/" not in log, log[log.find("Traceback") :][:5000]
        api.request("POST", "/images/prune")

    return run


def test_a_listing_cannot_leave_the_context(attack: Any, tmp_path: Path) -> None:
    """Paths lead nowhere else, and no option makes the gateway read its own machine."""
    outside = bytes(tmp_path)
    (tmp_path / "Dockerfile").write_bytes(DOCKERFILE)

    async def scenario(client: FakeBuildx) -> None:
        assert await client.build([Stat(path=b"fine", size=1)]) == ""
        for listing in (
            [Stat(path=b"../" * 12 + outside + b"/new")],
            [Stat(path=outside + b"/new")],
            [Stat(path=b"link", mode=LINK, linkname=outside), Stat(path=b"link/new")],
            [Stat(path=b"link", mode=LINK, linkname=outside + b"/new"), Stat(path=b"link")],
        ):
            assert "misplaced path" in await client.build(listing)
        for key, value in itertools.product(("context", "context:lib"), (str(tmp_path), f"file://{tmp_path}")):
            assert "cannot build with a context" in await client.build(options={key: value})
        assert "cannot read" in await client.build(options={"filename": f"{tmp_path}/Dockerfile"})

    attack(scenario)
    assert [path.name for path in tmp_path.iterdir()] == ["Dockerfile"]


def test_what_the_gateway_holds_is_bounded(attack: Any) -> None:
    """Early content and large requests end with an error, and free what they have taken."""
    two = [Stat(path=b"a", size=1), Stat(path=b"b", size=1)]

    async def scenario(client: FakeBuildx) -> None:
        for chunk in (bytes(100_000), b"x"):
            early = itertools.repeat(data(1, chunk)[0])
            assert "more than it had listed" in await client.build(two, lambda _number, early=early: early)
        assert "more than it had listed" in await client.build(two, lambda _number: one_byte(99))
        assert "larger than 1048576" in await client.build(dockerfile=bytes(2_000_000))
        assert "larger than max" in await client.build(options={"label:a": "x" * defaults.BUILDX_MESSAGE_BYTES})
        assert "named contexts" in await client.build(options={f"context:{n}": "local:x" for n in range(99)})
        for key, value in (("shm-size", "x"), ("ulimit", "x"), ("context:a", "input:a")):
            assert "malformed" in await client.build(options={key: value, "input-metadata:a": "[" * 9999})
        doubling = b"ARG a=aaaa\n" + b"".join(b"ARG a=$a$a b%d=$a\n" % number for number in range(40_000))
        assert "10000 instructions" in await client.build(dockerfile=doubling)
        assert await client.build(two) == ""

    attack(scenario)


def test_calls_are_limited(attack: Any) -> None:
    """Jobs and sessions beyond the limit are refused, and the client can continue when it ends the others."""

    async def scenario(client: FakeBuildx) -> None:
        session = client.channel.stream_stream(f"{CONTROL}Session")
        calls = [session(metadata=[("x-docker-expose-session-uuid", str(number))]) for number in range(50)]
        jobs = (buildkit.SolveRequest(ref=str(number)) for number in range(len(calls), defaults.BUILDX_CALLS + 1))
        calls += [client.call(f"{CONTROL}Solve", job) for job in jobs]
        ends = [asyncio.create_task(client.error_of(call)) for call in calls]
        [refused], waiting = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        assert f"{defaults.BUILDX_CALLS} calls" in refused.result()
        for call in calls:
            call.cancel()
        await asyncio.wait(waiting)
        while await client.error_of(client.call(f"{CONTROL}ListWorkers", buildkit.Empty())):
            pass  # until the gateway has seen the cancellations, or the scenario's time is up

    attack(scenario)


def test_unread_progress_stops_the_build(attack: Any, playground: Playground) -> None:
    """The gateway does not collect the output of a step for a client that does not read it. Hanging up is no error."""
    token = secrets.token_hex(8)  # pgrep sees the whole machine

    def step_has_stalled() -> bool:
        found = subprocess.run(["pgrep", "-f", f"yes x* {token}$"], capture_output=True, text=True, check=False)
        counts = [Path(f"/proc/{pid}/io").read_text() for pid in found.stdout.split()]
        samples.append(counts)
        return bool(counts) and samples[-20:] == [counts] * 20

    samples: list[list[str]] = []

    async def scenario(client: FakeBuildx) -> None:
        dockerfile = f"FROM test:1\nRUN yes {'x' * 1000} {token}\n"
        building = asyncio.create_task(client.build(dockerfile=dockerfile.encode()))
        await asyncio.to_thread(wait_for, step_has_stalled, "the step to stall")
        assert not building.done(), building.result()
        building.cancel()
        await asyncio.wait([building])

    def new_log() -> str:
        return playground.node.log_file.read_bytes()[offset:].decode(errors="replace")

    offset = playground.node.log_file.stat().st_size
    attack(scenario)
    wait_for(lambda: "method=Control/SendToNode outcome=CANCELLED" in new_log(), "the end of the build's call")
    assert "Traceback" not in new_log()


def test_sessions_belong_to_their_user() -> None:
    """A user's connections share sessions and limits, whatever their address. Other users share neither."""
    clients = BuildxClients()
    ann = clients.of(Principal("ann", UserRole.DEPLOY, "shop", "192.0.2.1:1"))
    assert clients.of(Principal("ann", UserRole.DEPLOY, "shop", "192.0.2.1:2")) is ann
    assert clients.of(Principal("bob", UserRole.DEPLOY, "shop", "192.0.2.1:1")) is not ann
