"""A log gives up old lines rather than fill the disk, and its readers learn of the lines that they miss."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from orch_agent.logs.log_files import READ_BYTES, LogReader, TimeSpan, numbered_file
from orch_agent.logs.log_reader import stream_records
from orch_agent.logs.log_selection import TAIL_WINDOW_BYTES, Selection
from orch_proto.node_pb2 import LogsOptions
from orch_runtime.log_expiry import mark_expired

FLOOD = """
import os, sys
from orch_runtime.supervisor.log_writer import LogFile
logs = [LogFile(name, int(sys.argv[1]), int(sys.argv[2])) for name in ("one", "two")]
for _ in range(1500):
    for log in logs:
        log.write([b"x" * 65535 + b"\\n"])
        assert not log.dropped and os.statvfs(".").f_bavail
assert os.path.exists("expired")
"""
MODEST = """
import os
from orch_runtime.supervisor.log_writer import LogFile
log = LogFile("log", 10 << 20, 100)
with open("other", "wb") as other:
    os.posix_fallocate(other.fileno(), 0, int(0.96 * os.statvfs(".").f_blocks * os.statvfs(".").f_frsize))
for _ in range(35):
    log.write([b"x" * 65535 + b"\\n"])
assert not log.dropped and not os.path.exists("expired")
"""
#: Each file is longer than a reader's block.
FILE_LINES = 1000


def run_on_own_disk(directory: Path, size_mib: int, *arguments: str) -> None:
    script = f'mount -t tmpfs -o size={size_mib}m logs "$0" && cd "$0" && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, str(directory), sys.executable, "-c", *arguments]
    subprocess.run(command, check=True, timeout=60)


@pytest.mark.needs("root")
@pytest.mark.parametrize(("max_bytes", "max_files"), [(10 << 20, 100), (1 << 30, 2), (1 << 30, 1), (900_000, 100)])
def test_floods_leave_room_without_an_agent(tmp_path: Path, max_bytes: int, max_files: int) -> None:
    """The limits of the tasks add up to more than the disk, and nobody applies the node's budget."""
    run_on_own_disk(tmp_path, 128, FLOOD, str(max_bytes), str(max_files))


@pytest.mark.needs("root")
def test_a_small_log_survives_when_something_else_fills_the_disk(tmp_path: Path) -> None:
    """Its lines may say what that was."""
    run_on_own_disk(tmp_path, 2048, MODEST)


def write(file: Path, second: int) -> None:
    """Fills a file with lines of one second in 1970."""
    line = "x" * (max(READ_BYTES, TAIL_WINDOW_BYTES) // 300) + "\n"
    record = {"log": line, "stream": "stdout", "time": f"1970-01-01T00:00:{second}Z"}
    file.parent.mkdir(exist_ok=True)
    file.write_text((json.dumps(record) + "\n") * FILE_LINES)
    os.utime(file, (second, second))


def expire(path: Path, *numbers: int) -> None:
    for number in numbers:
        mark_expired(str(numbered_file(path, number)))
        numbered_file(path, number).unlink()


def read(path: Path, in_the_pause: Callable[[], None] = lambda: None, until_ms: int = 0) -> tuple[int, list[int]]:
    """Reads a log with a pause after the first chunk. Returns the number of lines, and the time of each loss."""

    async def run() -> tuple[int, list[int]]:
        options = LogsOptions(tail_lines=-1, until_unix_ms=until_ms)
        chunks = stream_records(path, options, None, announced=TimeSpan(0, 30_000))
        entries = await anext(chunks)
        in_the_pause()
        entries += [entry async for chunk in chunks for entry in chunk]
        notices = [entry.expired_until_unix_ms for entry in entries if entry.stream == "orch"]
        return len(entries) - len(notices), notices

    return asyncio.run(run())


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A log with three files."""
    newest = tmp_path / "task/log"
    for number in range(3):
        write(numbered_file(newest, number), 30 - 10 * number)
    return newest


def test_the_file_being_read_is_not_lost(path: Path) -> None:
    """The reader has it open."""
    assert read(path, lambda: expire(path, 2)) == (3 * FILE_LINES, [])


def test_a_slow_reader_hears_of_a_missed_file(path: Path) -> None:
    """A pager can stop for longer than a file lasts."""
    assert read(path, lambda: expire(path, 2, 1)) == (2 * FILE_LINES, [20_000])


@pytest.mark.parametrize("options", [LogsOptions(grep="absent"), LogsOptions(until_unix_ms=25_000)])
def test_a_tail_hears_of_a_loss_after_it_has_seen_the_end(path: Path, options: LogsOptions) -> None:
    """It reads the end of the log first, and the older files only if that has too few lines."""
    options.tail_lines = 3 * FILE_LINES
    for number in range(3, 9):
        write(numbered_file(path, number), 10)
    reader = LogReader(path, TimeSpan(0, 30_000))
    with closing(Selection(reader, options)) as selection:
        steps = selection.existing()
        while reader.passed_bytes < (reader.size_bytes() if options.until_unix_ms else 1):
            next(steps)
        next(steps)
        expire(path, 8)
        assert [each.expired_until_unix_ms for each in steps if each and each.stream == "orch"] == [10_000]


def test_a_loss_outside_the_time_range_is_not_reported(path: Path) -> None:
    """The answer is complete."""
    os.utime(numbered_file(path, 2), (15, 15))
    assert read(path, lambda: expire(path, 2, 1), until_ms=12_000) == (FILE_LINES, [])


def test_a_log_that_waits_for_its_turn_reports_its_loss(path: Path) -> None:
    """The logs of later tasks are opened long after the node has said what it has."""
    expire(path, 2)
    assert read(path) == (2 * FILE_LINES, [10_000])


def test_the_loss_of_a_whole_log_is_reported(path: Path) -> None:
    """That holds during the read and before it."""
    assert read(path, lambda: shutil.rmtree(path.parent)) == (FILE_LINES, [30_000])
    assert read(path) == (0, [30_000])


def test_an_emptied_file_is_read_from_its_start(tmp_path: Path) -> None:
    """The reader notices even if the file has grown past its position again."""
    write(tmp_path / "log", 30)

    def refill() -> None:
        mark_expired(str(tmp_path / "log"))
        write(tmp_path / "log", 40)

    count, notices = read(tmp_path / "log", refill)
    assert count > FILE_LINES
    assert notices == [30_000]
