"""A node's logs on a real disk, while they rotate and the clock changes."""

import asyncio
import os
from contextlib import closing
from pathlib import Path

import pytest

from orch_agent.logs.log_files import log_files
from orch_agent.logs.log_lookup import find_logs
from orch_agent.logs.log_retention import Retention
from orch_agent.logs.log_store import LogStore
from orch_proto import defaults
from orch_proto.node_pb2 import LogsCall, LogSelector, LogsOptions
from orch_proto.objects_pb2 import Task
from orch_runtime.log_expiry import EXPIRY_FILE, mark_expired
from orch_runtime.supervisor.log_writer import LogFile
from orch_support.clock import now_unix_ms


def store_with_log(root: Path, *, is_open: bool) -> tuple[LogStore, Path]:
    store = LogStore(root, Retention(), "cluster", dict, lambda _key: is_open)
    store.create(Task(id="task", service_id="web"))
    return store, store.path("task")


def test_rotations_during_a_trim_leave_no_hole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Exactly the old files are deleted, although each gets another name meanwhile."""
    store, path = store_with_log(tmp_path, is_open=True)
    lines = (b"%4000d\n" % number for number in range(100))
    unlink = Path.unlink
    with closing(LogFile(str(path), 4096, 100)) as writer:

        def unlink_and_rotate(file: Path, *, missing_ok: bool = False) -> None:
            unlink(file, missing_ok)
            writer.write([next(lines)])

        writer.write([next(lines) for _ in range(6)])
        for file in log_files(path)[:3]:
            os.utime(file, (1, 1))
        monkeypatch.setattr(Path, "unlink", unlink_and_rotate)
        store.trim(now_unix_ms())
        monkeypatch.undo()
    assert [int(file.read_bytes()) for file in log_files(path)] == [3, 4, 5, 6, 7, 8]


@pytest.mark.parametrize(("first_s", "expected_s"), [(1000, 2000), (3000, 3000), (4 * 10**9, 2000)])
def test_the_time_of_expiry_goes_back_only_from_the_future(tmp_path: Path, first_s: int, expected_s: int) -> None:
    """Otherwise an answer could lack lines without saying so."""
    path = tmp_path / "log"
    path.write_text("line\n")
    for written_s in (first_s, 2000):
        os.utime(path, (written_s, written_s))
        mark_expired(str(path))
    assert (tmp_path / EXPIRY_FILE).stat().st_mtime == expected_s


@pytest.mark.parametrize(("step_s", "count"), [(3000, 1), (4000, 0)])
def test_a_finished_log_is_searched_after_the_clock_went_back(tmp_path: Path, step_s: int, count: int) -> None:
    """Its file is then older than some of its lines. The allowance is the same as within a log."""
    store, path = store_with_log(tmp_path, is_open=False)
    path.write_text("line\n")
    os.utime(path, (10_000 - step_s, 10_000 - step_s))
    call = LogsCall(selectors=[LogSelector(service_id="web")], options=LogsOptions(since_unix_ms=10_000_000))
    assert len(find_logs(store, call, "node", {}, ()).groups) == count


def test_the_budget_is_applied_as_soon_as_the_disk_fills(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood does not have until the next regular round, and takes nothing from a quiet service."""
    monkeypatch.setattr(defaults, "NODE_CHECK_INTERVAL_MS", 10)
    store = LogStore(tmp_path, Retention(size_bytes=1 << 20), "cluster", dict, lambda _key: True)
    for name in ("quiet", "noisy"):
        store.create(Task(id=name, service_id=name, service_name=name))
    store.path("quiet").write_text("line\n")

    async def flood(writer: LogFile) -> None:
        """Writes until the oldest lines have gone."""
        (tmp_path / "noisy" / EXPIRY_FILE).unlink(missing_ok=True)
        for _ in range(900):  # too few for the task's own limit
            writer.write([b"x" * 99_999 + b"\n"])
            await asyncio.sleep(0.02)
            if (tmp_path / "noisy" / EXPIRY_FILE).exists():
                return
        pytest.fail("the log has grown to 90 times the budget")

    async def run() -> None:
        trimming = asyncio.create_task(store.run(lambda: True))
        with closing(LogFile(str(store.path("noisy")), 1 << 20, 1000)) as writer:
            await flood(writer)
            await flood(writer)
        trimming.cancel()
        await asyncio.wait([trimming])

    asyncio.run(run())
    assert store.path("quiet").read_text() == "line\n"
