"""The bounds of a manager's event store, and how it bears a full disk and a power loss."""

import itertools
import mmap
import shutil
from pathlib import Path

import pytest

from orch_manager.events import gaps
from orch_manager.events.database import EventDatabase
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import EVENT_LEVEL_DETAIL, EVENT_LEVEL_FAILURE, ClusterEvent, EventLevel
from orch_support.memory import _resident_pages
from support.process_state import in_child

pytestmark = pytest.mark.slow

LIMIT_BYTES = 512 * 1024
_positions = itertools.count(1)


def opened(directory: Path) -> EventDatabase:
    database = EventDatabase(directory, LIMIT_BYTES)
    database.use_key(b"key")
    return database


def event(
    name: str,
    kind: types.ObjectKind.ValueType = types.OBJECT_KIND_SERVICE,
    level: EventLevel.ValueType = EVENT_LEVEL_FAILURE,
    time_ms: int = 1,
) -> ClusterEvent:
    made = ClusterEvent(object_name=name, kind=kind, level=level, action="failed", output="x" * 300)
    made.position, made.timestamp_unix_ms = next(_positions), time_ms
    return made


def names(database: EventDatabase) -> list[str]:
    return [each.object_name for each in database.read("TRUE", (), ["TRUE"], 100_000)]


def test_floods_push_out_only_themselves(tmp_path: Path) -> None:
    """Crash loops, details under many names and one user's changes leave the other events alone."""
    database = opened(tmp_path)
    database.add([event("node-2", types.OBJECT_KIND_NODE), event("shop_web"), event("shop.1", types.OBJECT_KIND_TASK)])
    for batch in range(10):
        database.add(event("evil_loop.1", types.OBJECT_KIND_TASK) for _ in range(200))
        database.add(event(f"evil-{number}") for number in range(200))
        database.add(event(f"run{batch}x{number}", level=EVENT_LEVEL_DETAIL) for number in range(200))
        database.save(1)
    assert names(database)[:3] == ["node-2", "shop_web", "shop.1"]
    assert {gap.reason for gap in database.gaps()} == {
        f"earlier {what} were deleted to save space"
        for what in ("details", "task failures of evil*", "changes of evil*")
    }
    database.close()
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 2 * LIMIT_BYTES


@in_child
def test_batches_of_many_sizes_do_not_fill_memory_with_statements(tmp_path: Path) -> None:
    """A prepared statement takes 1.5 kB per row."""
    database = opened(tmp_path)
    database._sql.execute(f"PRAGMA hard_heap_limit = {3 * defaults.MIB}")
    for size in range(1, 201):
        database.add(event(f"web_{size}") for _ in range(size))
        database.save(1)
    assert names(database)[-200:] == ["web_200"] * 200


@in_child
def test_saving_does_not_fill_memory_with_old_gaps(tmp_path: Path) -> None:
    """A protobuf message keeps the memory of every value that it has ever held."""
    database = opened(tmp_path)
    for position in range(100):
        database.add_gap(gaps.missing(position + 1, 1, after_position=position))
    pages = []
    for _ in range(400):
        database.save(1)
        pages.append(_resident_pages())
    assert len(database.gaps()) == 100
    assert (pages[-1] - pages[10]) * mmap.PAGESIZE < defaults.MIB


@in_child
def test_making_room_does_not_load_the_events_into_memory(tmp_path: Path) -> None:
    """SQLite gets half as much memory as the file has bytes. That limit applies to the whole process."""
    database = EventDatabase(tmp_path, 16 * defaults.MIB)
    database.use_key(b"key")
    database._sql.execute(f"PRAGMA hard_heap_limit = {8 * defaults.MIB}")
    for batch in range(40):
        database.add(event(f"stack{batch}_web") for _ in range(1000))
        database.save(1)
    assert [gap.reason for gap in database.gaps()] == ["earlier changes were deleted to save space"]
    database.close()


def test_old_events_expire(tmp_path: Path) -> None:
    """A gap takes their place."""
    database = opened(tmp_path)
    database.add([event("old"), event("new", time_ms=100)])
    database.save(defaults.EVENT_AGE_MS + 50)
    assert names(database) == ["new"]
    assert [gap.reason for gap in database.gaps()] == ["earlier events have expired"]
    database.close()


def test_a_full_disk_keeps_new_events_readable(tmp_path: Path) -> None:
    """They wait in memory, up to a limit, and are saved when there is room again."""
    database = EventDatabase(tmp_path)
    database.use_key(b"key")
    database._sql.execute("PRAGMA max_page_count = 20")
    database.add(event("many") for _ in range(defaults.EVENT_BACKLOG + 1))
    database.add([event("last")])
    database.save(1)
    assert database.is_failing
    assert len(kept := names(database)) == defaults.EVENT_BACKLOG // 2
    assert kept[-1] == "last"
    database._sql.execute("PRAGMA max_page_count = 1000000")
    database.save(1)
    database.close()
    database = opened(tmp_path)
    assert names(database) == kept
    assert [gap.gap.HasField("budget") for gap in database.gaps()] == [False]
    database.close()


def test_a_torn_write_is_undone_together_with_its_index(tmp_path: Path) -> None:
    """The file never claims to cover log entries whose events it has lost."""
    database = opened(tmp_path / "live")
    for index in (1, 2):
        database.add([event(f"e{index}")])
        database.coverage.index = index
        database.save(1)
    shutil.copytree(tmp_path / "live", tmp_path / "crashed")
    database.close()
    journal = tmp_path / "crashed" / "events.db-wal"
    journal.write_bytes(journal.read_bytes()[:-100])
    database = opened(tmp_path / "crashed")
    assert (names(database), database.coverage.index) == (["e1"], 1)
    database.close()
