"""Parts of the runtime that need no kernel: log lines, cgroup v2 files, journal, errors."""

import errno
import fcntl
import json
import os
import select
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_kernel.interpreter import python_module
from orch_kernel.loop import Loop
from orch_model.services.container_settings import signal_number
from orch_runtime import errors, pipe_server
from orch_runtime.cgroups.v2 import CgroupV2, shares_to_weight
from orch_runtime.keeper import parse_arguments
from orch_runtime.pipe_server import PipeServer
from orch_runtime.supervisor import journald, log_writer
from orch_runtime.supervisor.exits import ExitJournal
from orch_runtime.supervisor.log_writer import LINE_BYTES, AttachedClient, LogFile, LogPump, split_lines
from orch_runtime.supervisor.usage import network_usage


@given(st.lists(st.binary(max_size=40_000).map(lambda data: data.replace(b"\0", b"\n")), max_size=4))
def test_records_reproduce_the_output(chunks: list[bytes]) -> None:
    """For any chunking, the records concatenate to the output, are at most 16 KiB and never join lines."""
    pending = b""
    records: list[bytes] = []
    for chunk in chunks:
        pending += chunk
        new, used = split_lines(pending, at_end=False)
        records += new
        pending = pending[used:]
        assert len(pending) < LINE_BYTES
        assert b"\n" not in pending
    new, used = split_lines(pending, at_end=True)
    records += new
    assert used == len(pending)
    assert b"".join(records) == b"".join(chunks)
    assert all(len(record) <= LINE_BYTES and b"\n" not in record[:-1] for record in records)


@pytest.mark.parametrize("end", ["ä\n", "€\n", "😀\n", "\r\n"])
@pytest.mark.parametrize("room", [1, 2, 3, 4])
def test_long_lines_are_split_between_characters(end: str, room: int) -> None:
    """The journal shows an entry with half a character or a carriage return as binary data."""
    line = b"x" * (LINE_BYTES - room) + end.encode()
    records, _ = split_lines(line, at_end=False)
    assert "".join(record.decode() for record in records) == line.decode()
    assert not records[0].endswith(b"\r")


@pytest.fixture(scope="module")
def pipes() -> Iterator[PipeServer]:
    """A pipe server that has started."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs, subprocess.Popen(python_module(pipe_server.__name__), stdin=theirs), ours:
        server, (reader, writer) = PipeServer(ours), os.pipe()
        server.close(writer)
        os.read(reader, 1)
        os.close(reader)
        yield server


def test_a_line_that_fills_a_terminals_pipe_stays_partial(
    pipes: PipeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its start is written out to make room. The kernel gives small pipes to a user who has many."""
    entries: list[bytes] = []
    monkeypatch.setattr(journald._Sender, "add", lambda _sender, _stream, body: entries.append(body))
    loop, (terminal, program), (pipe, unused) = Loop(print), os.openpty(), os.pipe()
    fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 1)
    options: dict[str, object] = {"path": str(tmp_path / "log"), "max_bytes": 1 << 20, "max_files": 1, "journal": {}}
    pump = LogPump(loop, pipes, [pipe], options, has_terminal=True)
    pump.follow_terminal(terminal)
    for _ in range(os.sysconf("SC_PAGE_SIZE") // 1000 + 1):
        os.write(program, b"x" * 1000)
        select.select([terminal], [], [], 20)
        pump._read_terminal(1)
    pump.finish()
    loop.close()
    for fd in (terminal, program, unused):
        os.close(fd)
    assert [b"PARTIAL" in entry for entry in entries] == [True, False]


def _run_until(loop: Loop, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 8
    while not is_done():
        assert time.monotonic() < deadline
        loop.after(0.005, loop.stop)
        loop.run()


@pytest.mark.parametrize("has_terminal", [False, True])
def test_an_unfinished_line_is_logged_while_its_container_runs(
    pipes: PipeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_terminal: bool
) -> None:
    """A prompt and a growing progress bar appear exactly once, and leave no timer that would wake the supervisor."""
    entries: list[bytes] = []
    monkeypatch.setattr(journald._Sender, "add", lambda _sender, _stream, body: entries.append(body))
    monkeypatch.setattr(log_writer, "UNFINISHED_LINE_WAIT_S", 0.05)
    loop, (pipe, writer), (terminal, program) = Loop(lambda error: pytest.fail(repr(error))), os.pipe(), os.openpty()
    (log := tmp_path / "log").touch()
    options: dict[str, object] = {"path": str(log), "max_bytes": 1 << 20, "max_files": 1, "journal": {}}
    pump = LogPump(loop, pipes, [pipe], options, has_terminal=has_terminal)
    if has_terminal:
        pump.follow_terminal(terminal)
    written = []

    def has_logged(text: str) -> bool:
        return "".join(json.loads(line)["log"] for line in log.read_text().splitlines()).replace("\r\n", "\n") == text

    def write(text: str) -> None:
        written.append(text)
        os.write(program if has_terminal else writer, text.encode())

    def has_logged_progress() -> bool:
        write("\r50%")
        return b"50%" in entries[-1]

    try:
        write("waiting...\r")
        _run_until(loop, lambda: has_logged("waiting...\r"))
        _run_until(loop, lambda: not any(timer.action for *_, timer in loop._timers))
        _run_until(loop, has_logged_progress)
        write(" done\n")
        _run_until(loop, lambda: has_logged("".join(written)))
    finally:
        pump.finish()
        loop.close()
        for fd in (terminal, program, writer):
            os.close(fd)
    assert has_logged("".join(written))
    assert [b"PARTIAL" in entry for entry in entries] == [True] * (len(entries) - 1) + [False]


def test_log_rotation_keeps_order(tmp_path: Path) -> None:
    """Rotation keeps the newest files, with the current one unnumbered. Unwritable lines are counted."""
    file = LogFile(str(tmp_path / "log"), 4096, 2)
    for number in range(300):
        file.write([f"{number:099d}\n".encode()])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["expired", "log", "log.1"]
    text = (tmp_path / "log.1").read_text() + (tmp_path / "log").read_text()
    numbers = [int(line) for line in text.split()]
    assert numbers == list(range(numbers[0], 300))
    assert file.dropped == 0
    lost = LogFile("/nowhere/log", 4096, 2)
    lost.write([b"a\n", b"b\n"])
    assert lost.dropped == 2


def _fake_v2(tmp_path: Path) -> CgroupV2:
    for directory in (tmp_path, tmp_path / "orch", tmp_path / "orch/n"):
        directory.mkdir(exist_ok=True)
        (directory / "cgroup.controllers").write_text("cpu memory pids io\n")
        (directory / "cgroup.subtree_control").write_text("")
    backend = CgroupV2(str(tmp_path), "/orch/n")
    backend.controllers = {"cpu", "memory", "pids"}
    backend.create("c")
    for name in ("memory.max", "memory.swap.max", "memory.low", "cpu.weight", "cpu.max", "pids.max", "cgroup.kill"):
        (tmp_path / "orch/n/c" / name).write_text("")
    return backend


def test_v2_limits(tmp_path: Path) -> None:
    """Limits are written in cgroup v2's terms: swap without memory, weight for shares, quota with period."""
    backend = _fake_v2(tmp_path)
    warnings = backend.set_limits(
        "c",
        {
            "memory_bytes": 100,
            "memory_swap_bytes": 150,
            "cpu_shares": 1024,
            "cpu_quota_us": 5000,
            "cpu_period_us": 50_000,
            "pids_max": 10,
        },
    )
    group = tmp_path / "orch/n/c"
    assert warnings == []
    written = {name: (group / name).read_text() for name in ("memory.max", "memory.swap.max", "cpu.weight", "cpu.max")}
    assert written == {"memory.max": "100", "memory.swap.max": "50", "cpu.weight": "100", "cpu.max": "5000 50000"}
    assert (group / "pids.max").read_text() == "10"
    backend.kill("c")
    assert (group / "cgroup.kill").read_text() == "1"


@pytest.mark.parametrize(("swap_bytes", "warns"), [(200, False), (-1, False), (150, True)])
def test_v2_without_swap_accounting(tmp_path: Path, swap_bytes: int, *, warns: bool) -> None:
    """Without swap accounting, only a task that asked for a swap limit gets a warning."""
    backend = _fake_v2(tmp_path)
    (tmp_path / "orch/n/c/memory.swap.max").unlink()
    warnings = backend.set_limits("c", {"memory_bytes": 100, "memory_swap_bytes": swap_bytes})
    assert warnings == (["swap limit not set: this kernel has no swap accounting"] if warns else [])


def test_v2_processors_and_block_io(tmp_path: Path) -> None:
    """CPU sets and block I/O limits are written in cgroup v2's format, and only if they are set."""
    backend = _fake_v2(tmp_path)
    assert backend.set_limits("c", {"cpus": "", "block_weight": 0, "block_devices": []}) == []
    backend.controllers |= {"io", "cpuset"}
    group = tmp_path / "orch/n/c"
    for name in ("cpuset.cpus", "io.weight", "io.max"):
        (group / name).write_text("")
    assert backend.set_limits("c", {"cpus": "0-1", "block_weight": 1000, "block_devices": [["8:0", "rbps", 5]]}) == []
    written = {name: (group / name).read_text() for name in ("cpuset.cpus", "io.weight", "io.max")}
    assert written == {"cpuset.cpus": "0-1", "io.weight": "default 10000", "io.max": "8:0 rbps=5"}


def test_v2_reports_only_oom_kills(tmp_path: Path) -> None:
    """A change in memory.events is reported only if the OOM kill count has risen."""
    backend = _fake_v2(tmp_path)
    assert backend.watch_oom("c") == -1
    events = tmp_path / "orch/n/c/memory.events"
    events.write_text("max 1\noom 0\noom_kill 1\noom_group_kill 0\n")
    watched = backend.watch_oom("c")
    events.write_text("max 9\noom 1\noom_kill 1\noom_group_kill 0\n")
    assert not backend.ran_out_of_memory(watched)
    events.write_text("max 9\noom 2\noom_kill 2\noom_group_kill 0\n")
    assert backend.ran_out_of_memory(watched)
    os.close(watched)


def test_v2_warns_about_missing_controllers(tmp_path: Path) -> None:
    """A limit whose controller is not delegated produces a warning."""
    backend = _fake_v2(tmp_path)
    backend.controllers = {"pids"}
    assert any("cgroup_enable=memory" in text for text in backend.set_limits("c", {"memory_bytes": 100}))


def test_v2_stats(tmp_path: Path) -> None:
    """Usage is read from cgroup v2's files in the units of the protocol."""
    backend = _fake_v2(tmp_path)
    group = tmp_path / "orch/n/c"
    (group / "cpu.stat").write_text("usage_usec 5\nuser_usec 3\nsystem_usec 2\nnr_periods 7\nnr_throttled 1\n")
    (group / "memory.current").write_text("1000\n")
    (group / "memory.max").write_text("max\n")
    (group / "memory.stat").write_text("anon 400\nfile 300\ninactive_file 100\n")
    (group / "memory.events").write_text("max 2\noom_kill 1\n")
    (group / "io.stat").write_text("8:0 rbytes=10 wbytes=20 rios=1\n8:16 rbytes=1 wbytes=2\n")
    stats = backend.stats("c")
    assert (stats["cpu_usage_ns"], stats["cpu_user_ns"], stats["cpu_throttled_periods"]) == (5000, 3000, 1)
    assert (stats["memory_working_set_bytes"], stats["memory_limit_bytes"], stats["oom_kills"]) == (900, 0, 1)
    assert (stats["block_read_bytes"], stats["block_write_bytes"]) == (11, 22)


@pytest.mark.parametrize(("shares", "weight"), [(2, 1), (0, 100), (512, 50), (1024, 100), (2048, 200), (262144, 10000)])
def test_shares_to_weight(shares: int, weight: int) -> None:
    """Weights keep the ratio to the default, so a task with more shares than that never gets less CPU time."""
    assert shares_to_weight(shares) == weight


def test_journal_follows_a_new_file(tmp_path: Path) -> None:
    """Each complete entry is read once, including across a journal rotation."""
    path = tmp_path / "exits.journal"
    path.write_text("1 10 0 1000\n2 20 -9 1001\n3 30 ")
    journal = ExitJournal(str(path))
    assert journal.read() == [(1, 10, 0, 1000), (2, 20, -9, 1001)]
    with path.open("a") as file:
        file.write("5 1002\n")
    assert journal.read() == [(3, 30, 5, 1002)]
    (tmp_path / "new").write_text("4 40 1 1003\n")
    (tmp_path / "new").rename(path)
    assert journal.read() == [(4, 40, 1, 1003)]
    assert journal.read() == []


def test_errors_cross_the_wire() -> None:
    """Every error keeps its type and fields when it crosses the socket."""
    for failure in (
        errors.ContainerNotFound("x"),
        errors.StartFailed("y", 127),
        errors.InvalidConfig("a.b", "is wrong"),
        errors.KernelError("mount", errno.EPERM, "/x"),
        errors.SupervisorRefused("z"),
    ):
        copy = errors.from_wire(failure.kind, str(failure), failure.details())
        assert type(copy) is type(failure)
        assert str(copy) == str(failure)
        assert copy.details() == failure.details()


def test_network_usage() -> None:
    """Counters are parsed by column, and the loopback interface is skipped."""
    text = "Inter-|\n face |\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  eth0: 10 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n"
    (entry,) = network_usage(text)
    assert (entry["interface"], entry["receive_bytes"], entry["transmit_dropped"]) == ("eth0", 10, 8)


def test_keeper_arguments() -> None:
    """Managed processes are given as NAME=JSON. Unknown or incomplete options are rejected."""
    root, supervisor, managed_processes = parse_arguments(
        ["--root", "/r", "--cgroup-parent", "/p", "--managed", 'n=["a", "b"]']
    )
    assert (root, supervisor) == ("/r", ["--root", "/r", "--cgroup-parent", "/p"])
    assert [(managed.name, managed.argv) for managed in managed_processes] == [("n", ["a", "b"])]
    for wrong in (["--root"], ["--nope", "x"], ["--root", "relative"]):
        with pytest.raises(SystemExit):
            parse_arguments(wrong)


@pytest.mark.parametrize(("text", "number"), [("TERM", 15), ("sigkill", 9), ("10", 10)])
def test_signal_names(text: str, number: int) -> None:
    """Signals are given by name, with or without SIG, or by number."""
    assert signal_number(text) == number


def test_a_reused_descriptor_gets_no_stale_event() -> None:
    """An event that was collected for a descriptor is not passed to the next owner of its number."""
    loop, stale = Loop(lambda error: pytest.fail(repr(error))), list[int]()
    first, second = os.eventfd(1), os.eventfd(1)

    def replace_second(_events: int) -> None:
        loop.forget(second)
        os.eventfd_read(second)  # now it is like a new descriptor with the same number
        loop.watch(second, stale.append)
        loop.stop()

    loop.watch(first, replace_second)
    loop.watch(second, lambda _events: None)
    loop.run()
    loop.close()
    for fd in (first, second):
        os.close(fd)
    assert stale == []


def test_the_last_flush_ends_although_a_writer_remains(pipes: PipeServer, tmp_path: Path) -> None:
    """With `pid: host`, a process can outlive its container. Its output must not hold up the supervisor."""
    loop, (reader, writer) = Loop(lambda error: pytest.fail(repr(error))), os.pipe()
    options = {"path": str(tmp_path / "log"), "max_bytes": 4096, "max_files": 1}
    pump = LogPump(loop, pipes, [reader], options, has_terminal=False)
    pump.clients.append(AttachedClient(loop, [writer], pump.clients.remove))  # it writes every line back
    os.write(writer, b"line\n")
    pump.finish()
    loop.close()
    assert len((tmp_path / "log").read_text().splitlines()) == 1


def test_a_container_that_takes_back_its_output_does_not_stall_the_pump(
    pipes: PipeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container can read its own output pipe, and close it, while the supervisor logs a line."""
    loop = Loop(print)
    reader, writer = os.pipe()
    os.write(writer, b"line\n")
    os.close(writer)
    pump = LogPump(loop, pipes, [reader], None, has_terminal=False)
    monkeypatch.setattr(pump, "_write", lambda *_, **__: os.read(reader, 100))
    pump.finish()
    assert not pump.descriptors
    loop.close()


def test_packets_stay_in_their_own_stream() -> None:
    """The output of a pipe in packet mode is complete, and none of it appears in the next pipe's."""
    packets, plain = os.pipe2(os.O_DIRECT | os.O_NONBLOCK), os.pipe2(os.O_NONBLOCK)
    os.write(packets[1], b"a\nb")
    os.write(packets[1], b"c\n")
    os.write(plain[1], b"secret\n")
    seen = [pipe_server.peek(packets[0]), pipe_server.peek(plain[0]), pipe_server.peek(packets[0], 2)]
    for fd in (*packets, *plain):
        os.close(fd)
    assert seen == [(b"a\nbc\n", 5), (b"secret\n", 7), (b"bc\n", 3)]
