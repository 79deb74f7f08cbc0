"""Builds and transfers through the client: progress, errors and cancellation."""

import asyncio
import io
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

import orch
from orch_model.builds.session import SOCKET_NAME
from orch_proto.node_pb2 import RelayOutput
from support.cli.fake_control import FakeControl, serving


class Node(FakeControl):
    """Loads anything and never answers a build. The node ``down`` is unreachable."""

    def __init__(self) -> None:
        super().__init__()
        self.started, self.ended = asyncio.Event(), asyncio.Event()
        self.uploaded = b""

    async def SendToNode(self, requests: Any, _context: Any) -> AsyncIterator[RelayOutput]:  # noqa: N802
        start = (await anext(requests)).start
        self.started.set()
        try:
            if start.node == "down":
                yield RelayOutput(error={"code": "UNAVAILABLE", "message": "the node is down"})
                return
            if start.call.HasField("image_build"):
                await asyncio.Event().wait()
            yield RelayOutput(ready=True)
            while data := (await anext(requests)).input.data:
                self.uploaded += data
            yield RelayOutput(progress={"text": "unpacking"})
            yield RelayOutput(result={"images": [{"id": "sha256:1"}]})
        finally:
            self.ended.set()

    async def serve_socket(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Acts as a local builder or a Git server that never answers."""
        await reader.read(1)
        self.started.set()
        await reader.read()
        writer.close()
        self.ended.set()


@pytest.fixture(autouse=True)
def context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A build context, which is the working directory."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (path := tmp_path / "context").mkdir()
    (path / "Dockerfile").write_text("FROM scratch\n")
    monkeypatch.chdir(path)
    return path


def run(directory: Path, fake: FakeControl, scenario: Callable[[orch.Images], Awaitable[None]]) -> None:
    async def main() -> None:
        async with serving(directory, fake) as host, orch.connect(host) as cluster, asyncio.timeout(60):
            await scenario(cluster.images)

    asyncio.run(main())


def test_build_reports_events_and_returns_the_image_id(tmp_path: Path, context: Path) -> None:
    """The context may be a relative path, and events arrive on the caller's event loop."""
    fake, events = FakeControl(), []

    async def scenario(images: orch.Images) -> None:
        loop = asyncio.get_running_loop()

        def on_event(event: orch.BuildEvent) -> None:
            assert asyncio.get_running_loop() is loop
            events.append(event)

        assert await images.build(orch.Build(".", image="web:1"), on_event=on_event) == orch.BuildResult("sha256:1")

    run(tmp_path, fake, scenario)
    assert events == [orch.BuildEvent(orch.BuildEventKind.STARTED, 1, "[1/1] FROM scratch")]
    assert (fake.built[0]["file"], fake.built[0]["context"]["folder"]) == ("Dockerfile", str(context))


def test_relayed_build_reports_why_the_relay_failed(tmp_path: Path) -> None:
    """The error of the relay replaces that of the broken session, but not that of an unreadable input."""

    async def scenario(images: orch.Images) -> None:
        with pytest.raises(orch.Unavailable, match="the node is down"):
            await images.build(orch.Build("."), node="down")
        with pytest.raises(orch.InvalidArgument, match="Missing"):
            await images.build(orch.Build(".", dockerfile="Missing"), node="down")

    run(tmp_path, Node(), scenario)


@pytest.mark.needs("git")
@pytest.mark.parametrize("waits_for", ["relay", "socket", "git"])
def test_cancelled_build_disconnects(tmp_path: Path, waits_for: str) -> None:
    """Cancelling ends a build that waits for a silent builder or Git server, and leaves no thread behind."""
    node = Node()

    async def scenario(images: orch.Images) -> None:
        async with AsyncExitStack() as servers:
            build = orch.Build(".")
            if waits_for == "socket":
                await servers.enter_async_context(
                    await asyncio.start_unix_server(node.serve_socket, tmp_path / SOCKET_NAME)
                )
            elif waits_for == "git":
                git = await servers.enter_async_context(await asyncio.start_server(node.serve_socket, "127.0.0.1", 0))
                build = orch.Build(f"git://127.0.0.1:{git.sockets[0].getsockname()[1]}/repository")
            building = asyncio.create_task(images.build(build))
            await node.started.wait()
            building.cancel()
            with pytest.raises(asyncio.CancelledError):
                await building
            await node.ended.wait()

    run(tmp_path, node, scenario)  # it returns only when the loop's threads have ended


def test_interrupt_ends_the_build_command_without_a_manager(tmp_path: Path) -> None:
    """`orch build` needs only the builder's socket, and Ctrl-C ends it while the builder is silent."""

    async def scenario() -> int:
        node = Node()
        async with await asyncio.start_unix_server(node.serve_socket, tmp_path / SOCKET_NAME), asyncio.timeout(60):
            # A shell starts background jobs with SIGINT ignored.
            program = (
                "import signal as s, sys, orch_cli.main as m; s.signal(2, s.default_int_handler); sys.exit(m.main())"
            )
            host = f"unix://{tmp_path}/manager.sock"
            command = await asyncio.create_subprocess_exec(sys.executable, "-c", program, "--host", host, "build")
            await node.started.wait()
            command.send_signal(signal.SIGINT)
            await node.ended.wait()
            return await command.wait()

    assert asyncio.run(scenario()) == 128 + signal.SIGINT


def test_load_takes_a_file_or_chunks(tmp_path: Path) -> None:
    """Both arrive whole, and the node's progress reaches the caller."""
    node, data = Node(), bytes(range(256)) * 4096
    reports: list[orch.TransferProgress] = []

    async def chunks() -> AsyncIterator[bytes]:
        yield data

    async def scenario(images: orch.Images) -> None:
        assert (await images.load(io.BytesIO(data), on_progress=reports.append))[0].id == "sha256:1"
        await images.load(chunks())

    run(tmp_path, node, scenario)
    assert (node.uploaded, reports) == (data * 2, [orch.TransferProgress("unpacking")])


def test_a_string_is_not_a_list_of_tags(tmp_path: Path) -> None:
    """Each of its letters would become a name of the image."""

    async def scenario(images: orch.Images) -> None:
        with pytest.raises(orch.InvalidArgument, match="tags: expected a list"):
            await images.build(orch.Build(".", tags="web"))

    run(tmp_path, FakeControl(), scenario)
