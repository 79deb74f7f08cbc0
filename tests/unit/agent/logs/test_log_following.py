"""Following logs with inotify: nothing is polled, and nothing is missed."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from orch_agent.logs.log_reader import stream_records
from orch_kernel import KernelError, inotify
from orch_runtime.supervisor.log_writer import LogFile
from orch_support.cancellation import TaskGroup
from support.agent.samples import line, options
from support.polling import until
from support.timers import Timers


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orch_agent.logs.log_reader.FOLLOW_INTERVAL_S", 0.002)


@asynccontextmanager
async def following(*paths: Path) -> AsyncIterator[list[bytes]]:
    """Yields the lines that have arrived. At the end the tasks exit, and the followers have to return."""
    seen: list[bytes] = []
    finished = asyncio.Event()

    async def follow(path: Path) -> None:
        async for records in stream_records(path, options(follow=True), finished):
            seen.extend(record.line for record in records)

    async with asyncio.timeout(30), TaskGroup() as group:
        for path in paths:
            group.create_task(follow(path))
        yield seen
        finished.set()


def append(path: Path, text: str) -> None:
    with path.open("a") as handle:
        handle.write(line(text, 1))


def watches() -> list[int]:
    """Returns the number of watches of each inotify instance of this process."""
    links = (each for each in Path("/proc/self/fd").iterdir() if "inotify" in os.path.realpath(each))
    return [Path("/proc/self/fdinfo", each.name).read_text().count("inotify wd") for each in links]


@pytest.mark.slow
def test_a_thousand_silent_logs_cost_nothing(tmp_path: Path) -> None:
    """They share one instance and have no timer, even before their files exist. A write wakes only its followers."""
    paths = [tmp_path / str(number) / "log" for number in range(1000)]

    async def scenario() -> None:
        timers = Timers()
        async with following(*paths, paths[7]) as seen:
            await until(lambda: watches() == [len(paths)])
            await timers.wait_until_quiet()
            assert not timers.fired
            append(paths[7], "hello\n")
            await until(lambda: seen == [b"hello\n"] * 2)
            await timers.wait_until_quiet()
            assert timers.fired.total() <= 2

    asyncio.run(scenario())
    assert not watches()


@pytest.mark.parametrize("max_files", [1, 3])
def test_lines_arrive_across_rotation(tmp_path: Path, max_files: int) -> None:
    """The write that rotates or truncates the log reaches a sleeping follower, without a later one to help."""

    async def scenario() -> None:
        timers, writer, written = Timers(), LogFile(str(tmp_path / "log"), 4096, max_files), []
        async with following(tmp_path / "log") as seen:
            for number in range(7):
                await timers.wait_until_quiet()
                written.append(b"%d%s\n" % (number, b"x" * 1500))
                writer.write([line(written[-1].decode(), 1).encode()])
                await until(lambda: seen == written)
        writer.close()

    asyncio.run(scenario())


def test_an_unfinished_line_and_the_last_line_arrive(tmp_path: Path) -> None:
    """A line without an end does not wait for another write, nor is one lost that is written as the task exits."""

    async def scenario() -> None:
        timers = Timers()
        async with following(tmp_path / "log") as seen:
            await until(lambda: watches() == [1])
            append(tmp_path / "log", "prompt")
            await until(lambda: seen)
            await timers.wait_until_quiet()
            append(tmp_path / "log", "bye\n")
        assert seen == [b"prompt", b"bye\n"]

    asyncio.run(scenario())


@pytest.mark.parametrize(("call", "number"), [("create", errno.EMFILE), ("add_watch", errno.ENOSPC)])
def test_exhausted_limits_fall_back_to_polling(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, number: int
) -> None:
    """Lines still arrive, and polling ends when there is room again."""

    def refuse(*_: object) -> int:
        raise KernelError(call, number)

    async def scenario() -> None:
        timers = Timers()
        async with following(tmp_path / "log") as seen:
            with monkeypatch.context() as limited:
                limited.setattr(inotify, call, refuse)
                await until(lambda: timers.fired)
                append(tmp_path / "log", "polled\n")
                await until(lambda: seen)
            await timers.wait_until_quiet()
            append(tmp_path / "log", "watched\n")
            await until(lambda: len(seen) == 2)

    asyncio.run(scenario())


def test_lost_events_wake_every_follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an overflow of the kernel's queue, nobody knows which logs have changed."""
    monkeypatch.setattr(inotify, "read_watches", lambda fd: os.read(fd, 65536) and {inotify.OVERFLOW})

    async def scenario() -> None:
        async with following(tmp_path / "log") as seen:
            await until(lambda: watches() == [1])
            append(tmp_path / "log", "hello\n")
            await until(lambda: seen)

    asyncio.run(scenario())
