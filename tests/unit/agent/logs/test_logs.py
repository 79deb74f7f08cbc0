"""Reading container logs."""

import asyncio
from pathlib import Path

import pytest

from orch_agent.logs.log_files import LogReader, log_files
from orch_agent.logs.log_reader import stream_records
from orch_agent.logs.log_records import parse_record
from support.agent.samples import line, options, read_records


def test_rotated_files_are_read_oldest_first(tmp_path: Path) -> None:
    """The lines of log.2, log.1 and log come in the order in which they were written."""
    path = tmp_path / "log"
    path.write_text(line("c\n", 3))
    path.with_name("log.1").write_text(line("b\n", 2))
    path.with_name("log.2").write_text(line("a\n", 1))
    assert [file.name for file in log_files(path)] == ["log.2", "log.1", "log"]
    assert [record.line for record in read_records(path, options())] == [b"a\n", b"b\n", b"c\n"]


def test_tail_since_and_stream_select(tmp_path: Path) -> None:
    """The tail is taken after the other filters are applied."""
    path = tmp_path / "log"
    path.write_text("".join(line(f"{n}\n", n, "stderr" if n % 2 else "stdout") for n in range(10)))
    chosen = read_records(path, options(tail_lines=2, stdout=True))
    assert [record.line for record in chosen] == [b"6\n", b"8\n"]
    start_ms = parse_record(line("", 7).encode()).timestamp_unix_ns // 1_000_000  # type: ignore[union-attr]
    assert [record.line for record in read_records(path, options(since_unix_ms=start_ms))] == [
        b"7\n",
        b"8\n",
        b"9\n",
    ]
    assert read_records(path, options(tail_lines=0)) == []


def test_broken_lines_are_skipped(tmp_path: Path) -> None:
    """A truncated or malformed line does not stop the reader."""
    path = tmp_path / "log"
    path.write_text('{"log": "half\n' + "[]\n" + line("whole\n", 1))
    assert [record.line for record in read_records(path, options())] == [b"whole\n"]


def test_a_missing_log_is_empty(tmp_path: Path) -> None:
    """A task without output has no log file, which is not an error."""
    assert read_records(tmp_path / "log", options()) == []


def read_lines(reader: LogReader) -> list[bytes]:
    found: list[bytes] = []
    while (block := reader.read()) is not None:
        found += [record.line for record in map(parse_record, block.records()) if record]
    return found


def test_reader_loses_nothing_across_a_rotation(tmp_path: Path) -> None:
    """Lines from before and after a rotation are returned once and in order."""
    path = tmp_path / "log"
    path.write_text(line("old\n", 0))
    reader = LogReader(path)
    assert read_lines(reader) == [b"old\n"]
    with path.open("a") as handle:
        handle.write(line("a\n", 1))
    path.rename(path.with_name("log.1"))
    path.write_text(line("b\n", 2))
    assert read_lines(reader) == [b"a\n", b"b\n"]
    with path.open("a") as handle:
        handle.write(line("c\n", 3)[:-5])
    assert read_lines(reader) == []
    with path.open("a") as handle:
        handle.write(line("c\n", 3)[-5:])
    assert read_lines(reader) == [b"c\n"]
    reader.close()


def test_slow_reader_resumes_where_it_left_off(tmp_path: Path) -> None:
    """After several rotations, all remaining lines are read. A truncated single-file log is read from its start."""
    path = tmp_path / "log"
    path.write_text(line("1\n", 1))
    reader = LogReader(path)
    assert read_lines(reader) == [b"1\n"]
    for number in (2, 3, 4):
        for older in (2, 1):
            if path.with_name(f"log.{older}").exists():
                path.with_name(f"log.{older}").rename(path.with_name(f"log.{older + 1}"))
        path.rename(path.with_name("log.1"))
        path.write_text(line(f"{number}\n", number))
    assert read_lines(reader) == [b"2\n", b"3\n", b"4\n"]
    path.write_text("")
    assert read_lines(reader) == []
    path.write_text(line("5\n", 5))
    assert read_lines(reader) == [b"5\n"]
    reader.close()


def test_following_ends_with_the_container(tmp_path: Path) -> None:
    """Following returns existing and new lines, and stops when the container exits."""
    path = tmp_path / "log"
    path.write_text(line("first\n", 1))

    async def scenario() -> list[bytes]:
        over = asyncio.Event()
        seen = []
        async for records in stream_records(path, options(follow=True), over):
            seen += [record.line for record in records]
            if len(seen) == 1:
                with path.open("a") as handle:
                    handle.write(line("last\n", 2))
                over.set()
        return seen

    assert asyncio.run(asyncio.wait_for(scenario(), 20)) == [b"first\n", b"last\n"]


def test_a_follower_with_a_backlog_skips_older_lines(tmp_path: Path) -> None:
    """A burst that fits arrives whole. Of a larger one, the newest lines follow a notice that counts the others."""
    path = tmp_path / "log"
    path.write_text(line("first\n", 1))

    async def scenario() -> list[tuple[bytes, int]]:
        over, bursts, seen = asyncio.Event(), [50_000, 2], []
        async for records in stream_records(path, options(follow=True, stdout=True, backlog_lines=2), over):
            seen += [(record.line, record.skipped) for record in records]
            if seen[-1][0] not in {b"first\n", b"1\n", b"49999\n"}:
                continue  # A burst may arrive in several chunks.
            if bursts:
                with path.open("a") as handle:
                    handle.writelines(line(f"{number}\n", 2) for number in range(bursts.pop()))
            else:
                over.set()
        return seen

    assert asyncio.run(asyncio.wait_for(scenario(), 20))[1:] == [
        (b"0\n", 0),
        (b"1\n", 0),
        (b"49998 lines skipped\n", 49_998),
        (b"49998\n", 0),
        (b"49999\n", 0),
    ]


def test_split_lines_are_joined(tmp_path: Path) -> None:
    """The parts of a line are joined across a rotation and across output on the other stream."""
    path = tmp_path / "log"
    path.with_name("log.1").write_text(line("caf\udcc3", 1) + line("error\n", 2, "stderr"))
    path.write_text(line("\udca9\n", 3) + line("rest", 4))
    assert [record.line for record in read_records(path, options())] == [b"error\n", "café\n".encode(), b"rest"]


def test_tail_counts_a_huge_line_once(tmp_path: Path) -> None:
    """`--tail 1` returns the whole last line, even one that needs several messages."""
    path = tmp_path / "log"
    path.write_text(line("first\n", 1) + line("x" * 16384, 2) * 150 + line("\n", 3))
    assert b"".join(record.line for record in read_records(path, options(tail_lines=1))) == b"x" * 16384 * 150 + b"\n"


@pytest.mark.slow
def test_the_number_of_lines_is_not_limited(tmp_path: Path) -> None:
    """Without `--tail`, no line of a long log is left out."""
    path = tmp_path / "log"
    path.write_text(line("x\n", 1) * 100_001)
    assert len(read_records(path, options())) == 100_001
