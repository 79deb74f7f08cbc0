"""A manager's events in SQLite. All methods block, and only one thread may call them.

New events go to the table `recent` in memory, and `save` moves them to the file. A full disk therefore does not stop
new events from being read. The file also holds the last log index that it covers, so replayed entries are skipped.
"""

from __future__ import annotations

import os
import re
import sqlite3
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf.message import DecodeError

from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_LEVEL_WARNING, ClusterEvent, EventCoverage, EventGap
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NODE, OBJECT_KIND_TASK
from orch_support import loggers

_log = loggers.get("events")
#: The kinds of events that do not compete for space. A budget is one of these, then the first word of an owner's name.
TIERS: Final = {"d": "details", "t": "task failures", "c": "changes"}
_COLUMNS: Final = "position INTEGER PRIMARY KEY, time, level, tier, budget, id, name, stack, service, node, swarm, data"
_SCHEMA: Final = f"""
    PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY;
    PRAGMA journal_size_limit = {4 * 2**20};
    CREATE TEMP TABLE recent ({_COLUMNS});
    CREATE TABLE IF NOT EXISTS events ({_COLUMNS});
    CREATE TABLE IF NOT EXISTS coverage (id INTEGER PRIMARY KEY, data);
""" + "".join(
    f"CREATE INDEX IF NOT EXISTS by_{columns.split(',')[0]} ON events ({columns});"
    for columns in ("time", "tier", "budget, tier", "stack, tier", "service, tier", "node, tier")
)
_NONCE_BYTES: Final = 12
#: One statement inserts many rows, because each statement must wait for the interpreter's lock again.
_ROWS_PER_INSERT: Final = 200
_ROW_OVERHEAD_BYTES: Final = 200


def first_word(name: str) -> str:
    """Returns the start of a name, which is the same for all names that a stack prefix covers."""
    return re.split("[-_.]", name, maxsplit=1)[0] or name[:1]


def gap_event(after: int, position: int, since_ms: int, until_ms: int, budget: str | None = None) -> ClusterEvent:
    """Returns the event that stands for missing ones, or with a `budget` for those that were deleted from it."""
    event = ClusterEvent(kind=OBJECT_KIND_CLUSTER, object_name="history", action="gap", level=EVENT_LEVEL_WARNING)
    event.position, event.timestamp_unix_ms = position, until_ms
    event.gap.CopyFrom(EventGap(after_position=after, since_unix_ms=since_ms, budget=budget))
    if budget:
        owner = f" of {budget[1:]}*" if budget[1:] else ""
        event.reason = f"earlier {TIERS[budget[0]]}{owner} were deleted to save space"
    elif budget is None:
        event.reason = "no reachable manager has the events up to this time"
    else:
        event.reason = "earlier events have expired"
    return event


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
        self._sql = sqlite3.connect(path)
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
        remaining = map(self._row, events)
        with self._sql:
            while rows := list(islice(remaining, _ROWS_PER_INSERT)):
                marks = ",".join([f"({','.join('?' * len(rows[0]))})"] * len(rows))
                self._sql.execute(f"INSERT OR IGNORE INTO recent VALUES {marks}", [v for row in rows for v in row])

    def _row(self, event: ClusterEvent) -> tuple[object, ...]:
        assert self._cipher is not None
        attribute, name, nonce = event.attributes.get, event.object_name, os.urandom(_NONCE_BYTES)
        tier = "d" if not event.level else "t" if event.kind == OBJECT_KIND_TASK else "c"
        owner = "" if event.kind in (OBJECT_KIND_NODE, OBJECT_KIND_CLUSTER) else attribute("stack") or name
        return (
            *(event.position, event.timestamp_unix_ms, event.level, tier, tier + first_word(owner), event.object_id),
            *(name, attribute("stack"), attribute("service"), attribute("node_name")),
            event.kind if event.swarm_events else 0,
            nonce + self._cipher.encrypt(nonce, event.SerializeToString(), None),
        )

    def gaps(self) -> list[ClusterEvent]:
        """Returns copies of the gaps."""
        return [ClusterEvent.FromString(gap.SerializeToString()) for gap in self.coverage.gaps]

    def add_gap(self, gap: ClusterEvent) -> None:
        """Records a gap. Of the gaps of one budget, only the last is kept."""
        gaps = self.coverage.gaps
        same = [old for old in gaps if old.gap.HasField("budget") and old.gap == gap.gap]
        if not same:
            gaps.append(gap)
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

    def read(self, where: str, values: Sequence[object], tiers: str, limit: int) -> list[ClusterEvent]:
        """Returns the first events that match a condition, or with a negative `limit` the last, newest first."""
        order = f"ORDER BY position {'DESC' if limit < 0 else ''} LIMIT {abs(limit)}"
        sources = ["recent WHERE", *(f"events WHERE tier = '{tier}' AND" for tier in tiers)]
        query = " UNION ".join(f"SELECT * FROM (SELECT position, data FROM {each} {where} {order})" for each in sources)
        rows = self._sql.execute(f"{query} {order}", values).fetchall()
        return [self._decrypt(data) for data in dict(rows).values()]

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
                self._prune(now_ms - defaults.EVENT_AGE_MS)
                self._sql.execute("REPLACE INTO coverage VALUES (0, ?)", (self.coverage.SerializeToString(),))
            with self._sql:
                self._sql.execute("DELETE FROM recent")
        except sqlite3.OperationalError as error:
            if not self.is_failing:
                _log.error("events.write_failed", path=self._path, reason=error)
            self.is_failing, self.coverage = True, EventCoverage.FromString(before)
            with self._sql:
                nth_last = "SELECT position FROM recent ORDER BY 1 DESC LIMIT 1 OFFSET ?"
                if self._sql.execute(nth_last, (defaults.EVENT_BACKLOG,)).fetchone():
                    self._delete("recent", f"position <= ({nth_last})", (defaults.EVENT_BACKLOG // 2,), None)
        else:
            self.is_failing = False

    def _prune(self, expiry_ms: int) -> None:
        gaps = self.coverage.gaps
        self.coverage = EventCoverage(index=self.coverage.index, time_unix_ms=self.coverage.time_unix_ms)
        for gap in gaps:
            has_expired = gap.timestamp_unix_ms < expiry_ms
            self.add_gap(gap_event(0, gap.position, 0, gap.timestamp_unix_ms, "") if has_expired else gap)
        self._delete("events", "time < ?", (expiry_ms,), "")
        used = "SELECT (page_count - freelist_count) * page_size"
        used += " FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
        by_size = f"SELECT budget, sum(length(data) + {_ROW_OVERHEAD_BYTES}) FROM events GROUP BY 1 ORDER BY 2 DESC"
        while self._sql.execute(used).fetchone()[0] > self._limit_bytes and (sizes := list(self._sql.execute(by_size))):
            tiers: Counter[str] = Counter()
            for budget, size in sizes:
                tiers[budget[0]] += size
            # The largest tier shrinks, at the expense of its largest budget if one stands out.
            ((tier, total),) = tiers.most_common(1)
            budget, size = next(each for each in sizes if each[0][0] == tier)
            column, budget = ("budget", budget) if size > total / 10 else ("tier", tier)
            rows = f"FROM events WHERE {column} = ?1"
            eighth = f"SELECT position {rows} ORDER BY 1 LIMIT 1 OFFSET (SELECT count(*) / 8 {rows})"
            self._delete("events", f"{column} = ?1 AND position <= ({eighth})", (budget,), budget)

    def _delete(self, table: str, where: str, values: Sequence[object], budget: str | None) -> None:
        """Replaces events with a gap."""
        extent = f"SELECT min(+position), max(+position), min(time), max(time) FROM {table} WHERE {where}"
        first, last, since_ms, until_ms = self._sql.execute(extent, values).fetchone()
        if first is not None:
            self._sql.execute(f"DELETE FROM {table} WHERE {where}", values)
            start = (first - 1, since_ms) if budget is None else (0, 0)
            self.add_gap(gap_event(start[0], last, start[1], until_ms, budget))
