"""A search finds what reading every line would find, reads little, and is fair to other readers."""

import asyncio
import itertools
import os
import tempfile
import time
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch._tasks.logs import check_search_text
from orch_agent.logs import log_files, log_search, log_selection, log_times
from orch_agent.logs.log_files import LogReader
from orch_agent.logs.log_reader import stream_records
from orch_agent.logs.log_records import LineJoiner, LogEntry, parse_record
from orch_agent.logs.log_scheduler import Steps, run_round_robin
from orch_agent.logs.log_selection import Selection
from orch_proto import defaults
from orch_proto.node_pb2 import LogsOptions
from orch_rpc.errors import InvalidArgument
from orch_runtime.supervisor import log_writer
from orch_runtime.supervisor.log_writer import LogFile
from support.agent.samples import options, read_records

START_S = 1_800_000_000
WORDS = [*'aAn0"\\\t\r\x7féÉ€😀{', "stdout", "log", '","stream":"', "2027", "u00e9", "\\n", "udc", "Z"]
PIECES = [*(word.encode() for word in WORDS), b"\xff", b"\xc3", b"\xa9", b"\xf0\x9f", b"\0"]


def records(output: bytes, second: int = 0, stream: str = "stdout") -> list[bytes]:
    """Returns output as the runtime writes it."""
    now = time.strftime("%Y-%m-%dT%H:%M:%S.000000000Z", time.gmtime(START_S + second))
    return log_writer._encode(log_writer.split_lines(output, at_end=True)[0], stream, now)


def write(path: Path, lines: list[bytes], file_bytes: int = 2**30) -> None:
    file = LogFile(str(path), file_bytes, 50)
    file.write(lines)
    file.close()


def found(path: Path, **fields: object) -> list[bytes]:
    return [entry.line for entry in read_records(path, options(**fields))]


def naive(written: list[bytes], request: LogsOptions) -> list[LogEntry]:
    fold = bytes.lower if request.ignore_case else bytes
    lines = [
        entry
        for entry in LineJoiner().join(filter(None, map(parse_record, written)))
        if fold(request.grep.encode()) in fold(entry.line)
        and request.since_unix_ms <= entry.timestamp_unix_ns // 10**6 < (request.until_unix_ms or 2**60)
    ]
    return lines if request.tail_lines < 0 else lines[max(0, len(lines) - request.tail_lines) :]


@pytest.mark.slow
@given(st.integers(0, 2**32))
def test_a_search_agrees_with_the_naive_reader(seed: int) -> None:
    """All sizes are small here, so that matches often span the parts of a line, blocks and files."""
    rng = Random(seed)
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as directory:
        patch.setattr(log_writer, "LINE_BYTES", 200)
        patch.setattr(log_search, "PART_BYTES", 197)
        patch.setattr(log_files, "READ_BYTES", rng.randint(1300, 3000))
        patch.setattr(log_times, "STRIDE_BYTES", 500)
        patch.setattr(log_selection, "TAIL_WINDOW_BYTES", 700)
        patch.setattr(log_selection, "TAIL_SPARE_LINES", 4)
        patch.setattr(log_selection, "_FEW_RECORDS", 1)
        texts = ["".join(rng.choices(WORDS, k=rng.randint(1, 3))) for _ in range(5)]
        pieces = [*PIECES, *(text.encode() for text in texts * 2)]
        written: list[bytes] = []
        for number in range(80):
            streams = []
            for stream in rng.sample(["stdout", "stderr"], rng.randint(1, 2)):
                padding = b"." * rng.choice([0, 0, 0, rng.randint(180, 200), rng.randint(380, 400)])
                output = padding + b"".join(rng.choices(pieces, k=rng.randint(0, 6))) + b"\n"
                streams.append(records(output, 300 * number - rng.choice([0, 0, 3500]), stream))
            written += filter(None, itertools.chain(*itertools.zip_longest(*streams)))
        path = Path(directory, "log")
        write(path, written, 4096)
        for text in ["", *texts] * 3:
            since, until = (rng.choice([0, (START_S + 300 * rng.randrange(80)) * 1000]) for _ in range(2))
            request = options(grep=text, ignore_case=rng.random() < 0.3, since_unix_ms=since, until_unix_ms=until)
            request.tail_lines = rng.choice([-1, rng.randrange(8)])
            assert read_records(path, request) == naive(written, request), request


@pytest.mark.parametrize("before", range(9))
def test_a_match_spans_the_parts_of_a_line(tmp_path: Path, before: int) -> None:
    """With the real sizes, and each part in a file of its own."""
    line = b"." * (log_writer.LINE_BYTES - before) + 'a😀"b\n'.encode()
    write(tmp_path / "log", records(b"one\n" + line + b"two\n"), 4096)
    assert found(tmp_path / "log", grep='a😀"b') == [line]


def test_a_huge_line_gives_its_matching_part(tmp_path: Path) -> None:
    """The text is found even where the line is split for sending, and in output without a last newline."""
    write(tmp_path / "log", records(b"." * (defaults.LOG_BATCH_BYTES - 3) + b"needle\nlast needle"))
    assert found(tmp_path / "log", grep="needle") == [b"..needle\n", b"last needle\n"]


def test_a_followed_search_waits_for_the_rest_of_a_line(tmp_path: Path) -> None:
    """It also counts only matches as skipped."""
    path, line = tmp_path / "log", b"." * (log_writer.LINE_BYTES - 1) + b"hit\n"
    start, rest = records(line)
    write(path, [*records(b"hit\nmiss\n"), start])
    reader = LogReader(path)
    selection = Selection(reader, options(grep="hit", backlog_lines=1, tail_lines=5))
    assert [entry.line for entry in selection.existing(will_follow=True) if entry] == [b"hit\n"]
    write(path, [rest, *records(b"miss\n" * 9)])
    assert [entry.line for entry in selection.fresh() if entry] == [line]
    write(path, records(b"hit\nmiss\n" * 3))
    assert [entry.line for entry in selection.fresh() if entry] == [b"2 lines skipped\n", b"hit\n"]
    reader.close()


def test_a_backlog_of_long_lines_is_limited_in_bytes(tmp_path: Path) -> None:
    """Each follower would otherwise keep up to 16 MiB in orchd."""
    path, line = tmp_path / "log", b"." * 8000 + b"\n"
    write(path, records(line) * 1000)
    reader = LogReader(path)
    notice, *kept = filter(None, Selection(reader, options(backlog_lines=1000)).fresh())
    assert 100 < len(kept) <= defaults.MIB // len(line)
    assert notice.skipped + len(kept) == 1000
    reader.close()


@pytest.mark.parametrize("text", ["waiting", "the lock", "failed"])
def test_a_search_finds_the_whole_of_a_line_that_was_written_with_pauses(tmp_path: Path, text: str) -> None:
    """The line has the time of its end, so a search for recent lines finds it too."""
    parts = [*records(b"waiting for the"), *records(b"other\n", 1, "stderr"), *records(b" lock: failed\n", 60)]
    write(tmp_path / "log", [*records(b"first\n"), *parts, *records(b"last\n", 61)])
    assert found(tmp_path / "log", grep=text, since_unix_ms=(START_S + 30) * 1000) == [
        b"waiting for the lock: failed\n"
    ]


@pytest.mark.parametrize("text", ["", "lock"])
def test_a_follower_gets_an_unfinished_line_beside_a_busy_stream(tmp_path: Path, text: str) -> None:
    """It later gets the rest of the line, even if only the start has the search text."""
    path = tmp_path / "log"
    write(path, records(b"lock 1\n"))
    selection = Selection(LogReader(path), options(grep=text, stdout=True))

    def after(output: bytes) -> list[bytes]:
        write(path, [*records(output), *records(b"noise\n", stream="stderr")])
        return [entry.line for entry in (*selection.fresh(), *selection.unfinished(may_continue=True)) if entry]

    assert after(b"lock 2...") + after(b"") == [b"lock 1\n", b"lock 2..."]
    assert after(b"...") + after(b"") == [b"..."]
    assert after(b" done\nlock 3\n") == [b" done\n", b"lock 3\n"]
    assert after(b"other\n") == ([] if text else [b"other\n"])
    selection.close()


def test_a_rotation_under_way_hides_no_file(tmp_path: Path) -> None:
    """Between two renames, a number is missing."""
    for name in ("log.3", "log.2", "log"):
        write(tmp_path / name, records(f"{name}\n".encode()))
    assert found(tmp_path / "log", grep="log") == [b"log.3\n", b"log.2\n", b"log\n"]


def test_ranges_and_tails_read_little(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A range is found twice in a log whose clock was set back by days."""
    path, sizes, pread = tmp_path / "log", [], os.pread
    hours = [records(b"%d %s\n" % (hour, b"." * 900), 3600 * hour)[0] * 100 for hour in range(100)]
    write(path, hours * 2)

    def counting(fd: int, size: int, offset: int) -> bytes:
        data = pread(fd, size, offset)
        sizes.append(len(data))
        return data

    monkeypatch.setattr(os, "pread", counting)
    since_ms = (START_S + 50 * 3600) * 1000
    assert [line[:2] for line in found(path, since_unix_ms=since_ms, until_unix_ms=since_ms + 1)] == [b"50"] * 200
    assert [line[:2] for line in found(path, tail_lines=3)] == [b"99"] * 3
    assert sum(sizes) < path.stat().st_size / 4


def test_endless_searches_block_nobody_and_end_with_their_callers(tmp_path: Path) -> None:
    """Another client does not queue behind them, nor behind a reader that has stopped reading."""
    write(tmp_path / "log", records(b"hit\n" * 600))
    turns: Counter[int] = Counter()

    def endless(number: int) -> Steps:
        while True:
            turns[number] += 1
            yield None

    async def search() -> int:
        return sum([len(chunk) async for chunk in stream_records(tmp_path / "log", options(grep="hit"), None, "bob")])

    async def scenario() -> None:
        stalled = stream_records(tmp_path / "log", options(), None, "bob")
        await anext(stalled)
        searches = [asyncio.ensure_future(anext(run_round_robin("eve", endless(number)))) for number in range(1000)]
        await asyncio.sleep(0)
        assert await search() == 600
        assert 0 < len(turns) < len(searches)
        for task in searches:
            task.cancel()
        await asyncio.wait(searches)
        await search()
        turns.clear()
        await search()
        assert not turns
        await stalled.aclose()

    asyncio.run(scenario())


@pytest.mark.parametrize("text", ["a\nb", "\udcff"])
def test_a_text_is_one_line_of_utf8(text: str) -> None:
    """Anything else is refused, so that it does not look like a search without matches."""
    with pytest.raises(InvalidArgument, match="not one line"):
        check_search_text(text)


@pytest.mark.slow
def test_the_tails_of_a_client_share_their_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its stalled readers shorten only its own tails, and only until they end."""
    monkeypatch.setattr(defaults, "LOG_TAIL_BYTES", 3 << 20)
    write(tmp_path / "log", records(b"." * 2000 + b"\n") * 1000)

    async def is_complete(client: str, count: int) -> bool:
        chunks = stream_records(tmp_path / "log", options(tail_lines=count), None, client)
        return [entry.stream async for chunk in chunks for entry in chunk] == ["stdout"] * count

    async def scenario() -> None:
        stalled = [stream_records(tmp_path / "log", options(tail_lines=1000), None, "eve") for _ in range(2)]
        assert [(await anext(each))[0].stream for each in stalled] == ["stdout", "orch"]
        assert await is_complete("bob", 1000)
        assert await is_complete("eve", 20)
        await stalled[0].aclose()
        await stalled[1].aclose()
        assert await is_complete("eve", 1000)

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_tail_before_an_old_time_parses_little(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path / "log", [records(b"%d %s\n" % (hour, b"." * 400), 3600 * hour)[0] * 200 for hour in range(100)])
    parsed = itertools.count()

    def counting(raw: bytes) -> LogEntry | None:
        next(parsed)
        return parse_record(raw)

    monkeypatch.setattr(log_selection, "parse_record", counting)
    lines = found(tmp_path / "log", tail_lines=3, until_unix_ms=(START_S + 70 * 3600) * 1000)
    assert [line[:2] for line in lines] == [b"69"] * 3
    assert next(parsed) < 3000
