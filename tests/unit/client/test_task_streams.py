"""Streams to tasks end cleanly, whoever ends them."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

import orch
from orch_proto.node_pb2 import LogLine, LogLines, RelayOutput
from support.cli.fake_control import FakeControl, serving


class Node(FakeControl):
    """Acts as its target is named: ``cat`` echoes its input, ``deaf`` never reads, ``true`` exits, others fail."""

    def __init__(self) -> None:
        super().__init__()
        self.call_ended = asyncio.Event()

    async def Exec(self, requests: Any, _context: Any) -> AsyncIterator[RelayOutput]:  # noqa: N802
        try:
            target = (await anext(requests)).start.target
            if target == "denied":
                raise orch.PermissionDenied("cannot do it", "it is denied")
            if target == "missing":
                yield RelayOutput(error={"code": "NOT_FOUND", "message": "no such path"})
            if target == "true":
                yield RelayOutput(ready=True)
                yield RelayOutput(result={"exit_code": 0})
            if target not in ("cat", "deaf"):
                return
            yield RelayOutput(ready=True)
            if target == "deaf":
                await asyncio.Event().wait()
            while data := (await anext(requests)).input.data:
                assert len(data) <= 256 * 1024
                yield RelayOutput(exec_output={"stdout": data})
            yield RelayOutput(exec_output={"stderr": b"done"})
            yield RelayOutput(result={"exit_code": 3})
        finally:
            self.call_ended.set()

    async def Logs(self, _request: Any, _context: Any) -> AsyncIterator[LogLines]:  # noqa: N802
        try:
            yield LogLines(lines=[LogLine(task_id="t", line=b"a\n"), LogLine(task_id="t", line=b"b\n")])
            await asyncio.Event().wait()
        finally:
            self.call_ended.set()


def check(directory: Path, scenario: Callable[[orch.Tasks], Awaitable[None]]) -> None:
    """Runs a scenario. Its call must end on the server, and leave no task in the client."""

    async def run() -> None:
        async with serving(directory, node := Node()) as host, orch.connect(host) as cluster, asyncio.timeout(60):
            before = asyncio.all_tasks()
            await scenario(cluster.tasks)
            await node.call_ended.wait()
            if left := {task for task in asyncio.all_tasks() - before if "AioServer." not in repr(task)}:
                await asyncio.wait(left)

    asyncio.run(run())


def test_exec_returns_exit_code_and_output(tmp_path: Path) -> None:
    """Input may be larger than a message and than all buffers."""

    async def scenario(tasks: orch.Tasks) -> None:
        data = bytes(range(256)) * 40_000
        assert await tasks.exec("cat", ["cat"], input=data) == orch.ExecResult(3, data, b"done")

    check(tmp_path, scenario)


def test_exec_limits_its_output(tmp_path: Path) -> None:
    """Too much output is an error that names the limit."""

    async def scenario(tasks: orch.Tasks) -> None:
        with pytest.raises(orch.ResourceExhausted, match="1000 bytes"):
            await tasks.exec("cat", ["cat"], input=bytes(10**7), max_output_bytes=1000)

    check(tmp_path, scenario)


@pytest.mark.parametrize(
    ("target", "error"), [("denied", orch.PermissionDenied), ("missing", orch.NotFound), ("mute", orch.Unavailable)]
)
def test_rejected_upload_raises_the_reason(target: str, error: type[orch.OrchError], tmp_path: Path) -> None:
    """The caller gets the manager's or the node's error, not that of a failed write."""

    async def scenario(tasks: orch.Tasks) -> None:
        with pytest.raises(error):
            await tasks.copy_to(target, "/", bytes(10**7))
        with pytest.raises(error):
            await tasks.exec(target, ["cat"], input=b"x")

    check(tmp_path, scenario)


@pytest.mark.parametrize("error", [OSError, TimeoutError])
def test_failing_source_cancels_an_upload(error: type[Exception], tmp_path: Path) -> None:
    """The source's exception ends the call, even if the node ignores all input."""

    async def chunks() -> AsyncIterator[bytes]:
        yield b"start"
        raise error("the disk failed")

    async def scenario(tasks: orch.Tasks) -> None:
        with pytest.raises(error, match="the disk failed"):
            await tasks.copy_to("deaf", "/", chunks())

    check(tmp_path, scenario)


def test_cancelling_the_caller_cancels_an_upload(tmp_path: Path) -> None:
    """An endless upload to a node that does not read can be cancelled."""

    async def scenario(tasks: orch.Tasks) -> None:
        started = asyncio.Event()

        async def chunks() -> AsyncIterator[bytes]:
            started.set()
            yield bytes(10**8)

        copying = asyncio.create_task(tasks.copy_to("deaf", "/", chunks()))
        await started.wait()
        copying.cancel()
        with pytest.raises(asyncio.CancelledError):
            await copying

    check(tmp_path, scenario)


def test_leaving_the_block_releases_readers_and_writers(tmp_path: Path) -> None:
    """Other tasks that use a process get an error instead of waiting forever."""

    async def scenario(tasks: orch.Tasks) -> None:
        async with tasks.spawn("deaf", ["cat"], stdin=True) as process:
            calls = asyncio.gather(process.wait(), process.write(bytes(10**8)), return_exceptions=True)
            await asyncio.sleep(0)
        assert [type(error) for error in await calls] == [orch.Cancelled, orch.Cancelled]

    check(tmp_path, scenario)


def test_writing_to_a_process_that_has_exited_fails(tmp_path: Path) -> None:
    """A writer gets an error even if nobody is reading, and the exit code is not lost."""

    async def scenario(tasks: orch.Tasks) -> None:
        async with tasks.spawn("true", ["true"], stdin=True) as process:
            with pytest.raises(orch.Cancelled):
                await process.write(bytes(10**8))
            assert await process.wait() == 0

    check(tmp_path, scenario)


def test_reading_after_a_cancelled_read_does_not_blame_the_node(tmp_path: Path) -> None:
    """Cancelling a read ends the call, and later reads say so."""

    async def scenario(tasks: orch.Tasks) -> None:
        async with tasks.spawn("deaf", ["cat"]) as process:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(process.wait(), 0.1)
            with pytest.raises(orch.Cancelled, match="earlier read"):
                await process.wait()

    check(tmp_path, scenario)


def test_closing_followed_logs_ends_the_call(tmp_path: Path) -> None:
    """A reader may stop in the middle of a batch."""

    async def scenario(tasks: orch.Tasks) -> None:
        async with aclosing(tasks.logs("web", follow=True)) as lines:
            assert (await anext(lines)).line == b"a\n"

    check(tmp_path, scenario)


def test_following_logs_ends_at_the_time_limit(tmp_path: Path) -> None:
    """As in Docker, `until` also ends a stream that follows."""

    async def scenario(tasks: orch.Tasks) -> None:
        until_ms = time.time_ns() // 10**6 + 2000
        assert [line.line async for line in tasks.logs("web", follow=True, until_unix_ms=until_ms)] == [b"a\n", b"b\n"]

    check(tmp_path, scenario)
