"""A manager's events in SQLite. All methods block, and only one thread may call them.

New events go to the table `recent` in memory, and `save` moves them to the file. A full disk therefore does not stop
new events from being read. The file also holds the last log index that it covers, so replayed entries are skipped.

In the queries, a plus sign before a column keeps SQLite from using that column's index instead of a better one.
"""

from __future__ import annotations

import os
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from hashlib import sha256
from io import BytesIO
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf.message import DecodeError

from orch_manager.events import gaps
from orch_model.access.teams import first_word
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterEvent, EventBudget, EventCoverage, EventTier
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NODE, OBJECT_KIND_TASK
from orch_support import loggers

_log = loggers.get("events")
#: The tiers of the events above the level of details.
NOTABLE_TIERS: Final = (control.EVENT_TIER_TASK_FAILURES, control.EVENT_TIER_CHANGES)
ALL_TIERS: Final = (control.EVENT_TIER_DETAILS, *NOTABLE_TIERS)
#: Starts the `owner` of a team's events. No name has a space, so the administrators' events never get that owner.
TEAM_BUDGET: Final = "team "
#: `swarm` is the object's kind if Docker's clients see the event, and otherwise 0. `data` is the encrypted event.
_COLUMNS: Final = "position INTEGER PRIMARY KEY, time, level, tier, owner, id, name, stack, service, node, swarm, data"
_SCHEMA: Final = f"""
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA journal_size_limit = {4 * 2**20};
    PRAGMA synchronous = NORMAL;
    PRAGMA temp_store = MEMORY;
    CREATE TEMP TABLE recent ({_COLUMNS});
    CREATE TABLE IF NOT EXISTS events ({_COLUMNS});
    CREATE TABLE IF NOT EXISTS coverage (id INTEGER PRIMARY KEY, data);
    CREATE INDEX IF NOT EXISTS by_time ON events (time);
    CREATE INDEX IF NOT EXISTS by_tier ON events (tier);
    CREATE INDEX IF NOT EXISTS by_owner ON events (owner, tier);
    CREATE INDEX IF NOT EXISTS by_stack ON events (stack, tier);
    CREATE INDEX IF NOT EXISTS by_service ON events (service, tier);
    CREATE INDEX IF NOT EXISTS by_node ON events (node, tier);
"""
_NONCE_BYTES: Final = 12
#: One statement inserts many rows, because each statement must wait for the interpreter's lock again.
_ROWS_PER_INSERT: Final = 256
#: Enough for one insert per power of two, the statements of `save` and a few queries. Python's default is 128.
_CACHED_STATEMENTS: Final = 32
_ROW_OVERHEAD_BYTES: Final = 200


def _tier_of(event: ClusterEvent) -> EventTier.ValueType:
    if event.level == control.EVENT_LEVEL_DETAIL:
        return control.EVENT_TIER_DETAILS
    return control.EVENT_TIER_TASK_FAILURES if event.kind == OBJECT_KIND_TASK else control.EVENT_TIER_CHANGES


def _owner_of(event: ClusterEvent) -> str:
    if event.kind in (OBJECT_KIND_NODE, OBJECT_KIND_CLUSTER):
        return ""
    if event.team:
        return TEAM_BUDGET + event.team
    return first_word(event.attributes.get("stack") or event.object_name)


class _Extent(NamedTuple):
    """The positions and times of some events."""

    first: int
    last: int
    since_ms: int
    until_ms: int


class EventDatabase:
    """The events in a directory. If that is unusable, they are kept in memory.

    Args:
        directory: is created if necessary.
        limit_bytes: the size above which events are deleted.
    """

    def __init__(self, directory: Path, limit_bytes: int = defaults.EVENT_STORE_BYTES) -> None:
        self._path = directory / "events.db"
        self._limit_bytes = limit_bytes
        self._cipher: AESGCM | None = None
        self.coverage = EventCoverage()
        #: Whether the last `save` has failed.
        self.is_failing = False
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
            self._open(self._path)
        except (OSError, sqlite3.Error, DecodeError) as error:
            self.recover(error)

    def _open(self, path: Path | str) -> None:
        self._sql = sqlite3.connect(path, cached_statements=_CACHED_STATEMENTS)
        try:
            self._sql.executescript(_SCHEMA)
            row = self._sql.execute("SELECT data FROM coverage").fetchone()
            self.coverage = EventCoverage.FromString(row[0] if row else b"")
        except (sqlite3.Error, DecodeError):
            self._sql.close()
            raise

    def recover(self, error: Exception) -> None:
        """Starts afresh after an error. The file is replaced if it is damaged, and otherwise left alone."""
        _log.warning("events.file_unusable", path=self._path, reason=error)
        if not isinstance(error, OSError | sqlite3.OperationalError):
            with suppress(OSError, sqlite3.Error):
                for path in self._path.parent.iterdir():
                    path.unlink()
                return self._open(self._path)
        return self._open(":memory:")

    def close(self) -> None:
        """Closes the file without saving."""
        self._sql.close()

    def use_key(self, key: bytes) -> None:
        """Sets the secret that encrypts everything but the names of objects. Events cannot be used without it."""
        self._cipher = AESGCM(sha256(key).digest())

    def add(self, events: Iterable[ClusterEvent]) -> None:
        """Adds events, unless they are already there."""
        remaining = iter(events)
        with self._sql:
            while part := list(islice(remaining, _ROWS_PER_INSERT)):
                nonces = BytesIO(os.urandom(len(part) * _NONCE_BYTES))  # one system call for all
                rows = [self._row(event, nonces.read(_NONCE_BYTES)) for event in part]
                # Each row count needs its own large statement, so pad to a power of two. SQLite ignores duplicates.
                rows += rows[: 2 ** (len(rows) - 1).bit_length() - len(rows)]
                row_marks = f"({','.join('?' for _ in rows[0])})"
                marks = ",".join(row_marks for _ in rows)
                self._sql.execute(f"INSERT OR IGNORE INTO recent VALUES {marks}", list(chain.from_iterable(rows)))

    def _row(self, event: ClusterEvent, nonce: bytes) -> tuple[object, ...]:
        assert self._cipher is not None
        attributes = event.attributes
        return (
            event.position,
            event.timestamp_unix_ms,
            event.level,
            _tier_of(event),
            _owner_of(event),
            event.object_id,
            event.object_name,
            attributes.get("stack"),
            attributes.get("service"),
            attributes.get("node_name"),
            event.kind if event.swarm_events else 0,
            nonce + self._cipher.encrypt(nonce, event.SerializeToString(), None),
        )

    def gaps(self) -> list[ClusterEvent]:
        """Returns copies of the gaps."""
        return [ClusterEvent.FromString(gap.SerializeToString()) for gap in self.coverage.gaps]

    def add_gap(self, gap: ClusterEvent) -> None:
        """Records a gap. Of the gaps of one budget, only the last is kept."""
        same = [old for old in self.coverage.gaps if not gaps.is_missing(old) and old.gap == gap.gap]
        if not same:
            self.coverage.gaps.append(gap)
        elif same[0].position < gap.position:
            same[0].CopyFrom(gap)

    def forget_after(self, position: int) -> None:
        """Deletes the events of log entries that the cluster has lost."""
        with self._sql:
            for table in ("recent", "events"):
                self._sql.execute(f"DELETE FROM {table} WHERE position > ?", (position,))

    def first_position(self, since_unix_ms: int, default: int) -> int:
        """Returns the lowest position of the events since a time."""
        query = "SELECT min(+position) FROM (SELECT position FROM events WHERE time >= ?1 UNION ALL "
        query += "SELECT position FROM recent WHERE time >= ?1)"
        return self._sql.execute(query, (since_unix_ms,)).fetchone()[0] or default

    def read(
        self,
        where: str,
        values: Sequence[object],
        parts: Iterable[str],
        limit: int,
        *,
        by: str = "tier",
        newest_first: bool = False,
    ) -> list[ClusterEvent]:
        """Returns at most `limit` events that match a condition.

        Each of the `parts` is a condition such as ``tier = 1``, and together they must cover all matches. They are
        searched one by one, because an index is in the order of positions only within one of them.
        `by` is the column whose index is searched. Given the choice, SQLite 3.54 would scan whole tiers.
        """
        order = f"ORDER BY position {'DESC' if newest_first else 'ASC'} LIMIT {limit}"
        sources = [f"recent WHERE {where}", *(f"events INDEXED BY by_{by} WHERE {part} AND {where}" for part in parts)]
        query = " UNION ".join(f"SELECT * FROM (SELECT position, data FROM {source} {order})" for source in sources)
        by_position = dict(self._sql.execute(f"{query} {order}", values))  # a copied event can be in both tables
        return [self._decrypt(data) for data in by_position.values()]

    def _decrypt(self, data: bytes) -> ClusterEvent:
        if self._cipher is None:
            raise sqlite3.OperationalError("the cluster's state has not been read yet")
        try:
            return ClusterEvent.FromString(self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None))
        except (InvalidTag, TypeError, ValueError) as error:
            raise sqlite3.DatabaseError("an event is damaged") from error

    def save(self, now_ms: int) -> None:
        """Moves the recent events to the file, and deletes those that are too old or too many."""
        before = self.coverage.SerializeToString()
        try:
            with self._sql:
                self._sql.execute("INSERT OR IGNORE INTO events SELECT * FROM recent")
                self._expire(now_ms - defaults.EVENT_AGE_MS)
                while self._used_bytes() > self._limit_bytes and (budget := self._largest_budget()):
                    self._evict(budget)
                self._sql.execute("REPLACE INTO coverage VALUES (0, ?)", (self.coverage.SerializeToString(),))
            with self._sql:
                self._sql.execute("DELETE FROM recent")
        except sqlite3.OperationalError as error:
            if not self.is_failing:
                _log.error("events.write_failed", path=self._path, reason=error)
            self.is_failing = True
            self.coverage = EventCoverage.FromString(before)  # the deletions were rolled back, so drop their gaps
            self._limit_backlog()
        else:
            self.is_failing = False

    def _limit_backlog(self) -> None:
        """Keeps only the newer half of the unsaved events if there are too many."""
        nth_last = "SELECT position FROM recent ORDER BY position DESC LIMIT 1 OFFSET ?"
        with self._sql:
            if not self._sql.execute(nth_last, (defaults.EVENT_BACKLOG,)).fetchone():
                return
            if lost := self._delete("recent", f"position <= ({nth_last})", defaults.EVENT_BACKLOG // 2):
                gap = gaps.missing(lost.last, lost.until_ms, after_position=lost.first - 1, since_ms=lost.since_ms)
                self.add_gap(gap)

    def _expire(self, expiry_ms: int) -> None:
        """Replaces the events and the gaps before a time with one gap."""
        old_gaps = self.gaps()
        del self.coverage.gaps[:]
        self.coverage = deepcopy(self.coverage)  # a message never frees the memory of its old values
        for gap in old_gaps:
            has_expired = gap.timestamp_unix_ms < expiry_ms
            self.add_gap(gaps.expired(gap.position, gap.timestamp_unix_ms) if has_expired else gap)
        if deleted := self._delete("events", "time < ?", expiry_ms):
            self.add_gap(gaps.expired(deleted.last, deleted.until_ms))

    def _used_bytes(self) -> int:
        tables = "pragma_page_count, pragma_freelist_count, pragma_page_size"
        return int(self._sql.execute(f"SELECT (page_count - freelist_count) * page_size FROM {tables}").fetchone()[0])

    def _largest_budget(self) -> EventBudget | None:
        """Returns the largest tier, narrowed to its largest owner if that has more than a tenth of it."""
        # Group in the order of the index `by_owner`. Otherwise, SQLite sorts a copy of all events in memory.
        query = f"SELECT tier, owner, sum(length(data) + {_ROW_OVERHEAD_BYTES}) FROM events GROUP BY owner, tier"
        sizes: defaultdict[EventTier.ValueType, Counter[str]] = defaultdict(Counter)
        for tier, owner, size in self._sql.execute(query):
            sizes[tier][owner] = size
        if not sizes:
            return None
        tier = max(sizes, key=lambda tier: sizes[tier].total())
        owner, size = sizes[tier].most_common(1)[0]
        return EventBudget(tier=tier, owner=owner if size > sizes[tier].total() / 10 else None)

    def _evict(self, budget: EventBudget) -> None:
        """Deletes the oldest eighth of a budget's events."""
        where, values = f"tier = {budget.tier}", []
        if budget.HasField("owner"):
            where, values = f"{where} AND owner = ?1", [budget.owner]
        rows = f"FROM events WHERE {where}"
        eighth = f"SELECT position {rows} ORDER BY position LIMIT 1 OFFSET (SELECT count(*) / 8 {rows})"
        if deleted := self._delete("events", f"{where} AND position <= ({eighth})", *values):
            self.add_gap(gaps.evicted(deleted.last, deleted.until_ms, budget))

    def _delete(self, table: str, where: str, *values: object) -> _Extent | None:
        """Deletes events, and returns their extent if there were any."""
        query = f"SELECT min(+position), max(+position), min(time), max(time) FROM {table} WHERE {where}"
        row = self._sql.execute(query, values).fetchone()
        if row[0] is None:
            return None
        self._sql.execute(f"DELETE FROM {table} WHERE {where}", values)
        return _Extent(*row)
