"""Stores a manager's cluster events in SQLite. All methods block, and only one thread may call them.

New events go to the in-memory table `recent`, and `save` moves them to the file. A full disk therefore does not stop
new events from being read. The file also records the last log index that it covers, so replayed log entries are
skipped.

In the queries, a plus sign before a column keeps SQLite from using that column's index instead of a better index.
"""

import os
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from hashlib import sha256
from io import BytesIO
from itertools import batched, chain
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
#: The retention tiers of all events that are more important than details.
NOTABLE_TIERS: Final = (control.EVENT_TIER_TASK_FAILURES, control.EVENT_TIER_CHANGES)
ALL_TIERS: Final = (control.EVENT_TIER_DETAILS, *NOTABLE_TIERS)
#: The prefix of the `owner` column for a team's events. No name contains a space, so the administrators' events never
#: get such an owner.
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
#: One statement inserts many rows, because each statement must wait for the GIL again.
_ROWS_PER_INSERT: Final = 256
#: The size of SQLite's statement cache: enough for one insert per power of two, the statements of `save` and a few
#: queries. Python's default is 128.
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
    """The range that a set of events spans: its first and last position, and its earliest and latest time."""

    first: int
    last: int
    since_ms: int
    until_ms: int


class EventDatabase:
    """A manager's SQLite database of cluster events. If its directory is unusable, the events are kept in memory.

    Args:
        directory: the directory of the database file, which is created if necessary.
        limit_bytes: the size above which old events are deleted.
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
        except sqlite3.Error, DecodeError:
            self._sql.close()
            raise

    def recover(self, error: Exception) -> None:
        """Opens an empty event database after an error.

        A corrupt file is deleted and created again. After any other error, such as an I/O error, the file is left alone
        and an in-memory database is used.
        """
        _log.warning("events.file_unusable", path=self._path, reason=error)
        if not isinstance(error, OSError | sqlite3.OperationalError):
            with suppress(OSError, sqlite3.Error):
                for path in self._path.parent.iterdir():
                    path.unlink()
                return self._open(self._path)
        return self._open(":memory:")

    def close(self) -> None:
        """Closes the database. Events that `save` has not written to the file are discarded."""
        self._sql.close()

    def use_key(self, key: bytes) -> None:
        """Sets the secret with which events are encrypted. It must be set before events are added or read.

        The columns that are searched, such as the names of objects, are not encrypted.
        """
        self._cipher = AESGCM(sha256(key).digest())

    def add(self, events: Iterable[ClusterEvent]) -> None:
        """Adds events to the in-memory table, from which `save` moves them to the file.

        Duplicate positions are ignored.
        """
        with self._sql:
            for part in batched(events, _ROWS_PER_INSERT, strict=False):
                nonces = BytesIO(os.urandom(len(part) * _NONCE_BYTES))  # one system call for all nonces
                rows = [self._row(event, nonces.read(_NONCE_BYTES)) for event in part]
                # Each row count needs its own large cached statement, so repeat rows up to a power of two. SQLite
                # ignores the duplicates.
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
        """Returns copies of the gap markers, the pseudo-events that say where events are missing or were deleted."""
        return [ClusterEvent.FromString(gap.SerializeToString()) for gap in self.coverage.gaps]

    def add_gap(self, gap: ClusterEvent) -> None:
        """Records a gap marker, which says that some events are missing or have been deleted.

        For deleted events, only the latest marker of each retention budget (a tier, or one owner's part of a tier) is
        kept.
        """
        same = [old for old in self.coverage.gaps if not gaps.is_missing(old) and old.gap == gap.gap]
        if not same:
            self.coverage.gaps.append(gap)
        elif same[0].position < gap.position:
            same[0].CopyFrom(gap)

    def forget_after(self, position: int) -> None:
        """Deletes all events after `position`, because the cluster has lost the log entries that they came from."""
        with self._sql:
            for table in ("recent", "events"):
                self._sql.execute(f"DELETE FROM {table} WHERE position > ?", (position,))

    def first_position(self, since_unix_ms: int, default: int) -> int:
        """Returns the lowest position of any event at or after a time, or `default` if there is no such event."""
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
        """Returns at most `limit` events that match an SQL condition, in the order of their positions.

        Args:
            where: the condition.
            values: the parameters of the query.
            parts: conditions such as ``tier = 1``, which together must cover all matches. They are searched one by one,
                because an index is ordered by position only within one part.
            limit: the most events to return.
            by: the column whose index is searched. Given the choice, SQLite 3.54 would scan whole tiers.
            newest_first: whether to start from the highest position.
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
        """Moves the recent events from memory to the file, and deletes events that exceed the age or size limit.

        If the file cannot be written, the events stay in memory and `is_failing` is set.
        """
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
        """Drops the oldest unsaved events if there are more than `EVENT_BACKLOG`, and records the gap.

        Half that number of events are kept.
        """
        nth_last = "SELECT position FROM recent ORDER BY position DESC LIMIT 1 OFFSET ?"
        with self._sql:
            if not self._sql.execute(nth_last, (defaults.EVENT_BACKLOG,)).fetchone():
                return
            if lost := self._delete("recent", f"position <= ({nth_last})", defaults.EVENT_BACKLOG // 2):
                gap = gaps.missing(lost.last, lost.until_ms, after_position=lost.first - 1, since_ms=lost.since_ms)
                self.add_gap(gap)

    def _expire(self, expiry_ms: int) -> None:
        """Deletes the events from before `expiry_ms`, and replaces them and all older gap markers with one marker."""
        old_gaps = self.gaps()
        del self.coverage.gaps[:]
        self.coverage = deepcopy(self.coverage)  # a protobuf message never frees the memory of its old values
        for gap in old_gaps:
            has_expired = gap.timestamp_unix_ms < expiry_ms
            self.add_gap(gaps.expired(gap.position, gap.timestamp_unix_ms) if has_expired else gap)
        if deleted := self._delete("events", "time < ?", expiry_ms):
            self.add_gap(gaps.expired(deleted.last, deleted.until_ms))

    def _used_bytes(self) -> int:
        tables = "pragma_page_count, pragma_freelist_count, pragma_page_size"
        return int(self._sql.execute(f"SELECT (page_count - freelist_count) * page_size FROM {tables}").fetchone()[0])

    def _largest_budget(self) -> EventBudget | None:
        """Returns the group of saved events to evict from when the file is too large, or None if there are no events.

        This is the tier that takes the most space, narrowed to its largest owner if that owner has more than a tenth of
        the tier.
        """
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
        """Deletes the oldest eighth of the events in a tier, or in one owner's part of a tier, and records the gap."""
        where, values = f"tier = {budget.tier}", []
        if budget.HasField("owner"):
            where, values = f"{where} AND owner = ?1", [budget.owner]
        rows = f"FROM events WHERE {where}"
        eighth = f"SELECT position {rows} ORDER BY position LIMIT 1 OFFSET (SELECT count(*) / 8 {rows})"
        if deleted := self._delete("events", f"{where} AND position <= ({eighth})", *values):
            self.add_gap(gaps.evicted(deleted.last, deleted.until_ms, budget))

    def _delete(self, table: str, where: str, *values: object) -> _Extent | None:
        """Deletes the events that match `where`. Returns the range of their positions and times, or None if none."""
        query = f"SELECT min(+position), max(+position), min(time), max(time) FROM {table} WHERE {where}"
        row = self._sql.execute(query, values).fetchone()
        if row[0] is None:
            return None
        self._sql.execute(f"DELETE FROM {table} WHERE {where}", values)
        return _Extent(*row)
