"""Stores a node's container logs, and applies the retention policy to them.

Each log has its own directory, with a metadata file that says which task wrote it (its origin).
"""

import asyncio
import os
import re
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from orch_agent.faults import FaultBoundary
from orch_agent.logs.log_files import numbered_file
from orch_agent.logs.log_origin import LogOrigin, origin_of
from orch_agent.logs.log_retention import KeptFile, Retention, files_to_delete, marks_to_keep
from orch_model.access.teams import TeamsByName
from orch_model.templates.placeholders import container_key
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_runtime.log_expiry import EXPIRY_FILE, mark_expired
from orch_support import loggers
from orch_support.clock import now_unix_ms
from orch_support.loggers import report_damage
from orch_support.state_files import write_file
from orch_support.waiting import until_tick_s

_LOG_FILE: Final = "container.log"
_LOG_FILES: Final = re.compile(re.escape(_LOG_FILE) + r"(?:\.(\d+))?")
_ORIGIN_FILE: Final = "origin.json"
_MARKS_FILE: Final = "expired.json"
#: The interval at which the retention policy is applied. It is also applied whenever the disk's free inodes or free
#: space have fallen by the amounts below, the latter as a share of the logs' budget.
_TRIM_INTERVAL_S: Final = 300.0
_TRIM_AFTER_INODES: Final = 500
_TRIM_AFTER_SHARE: Final = 0.02
#: The last output of a container may reach its log a little after its task has ended.
_LATE_OUTPUT_MS: Final = 60_000
log = loggers.get("logs")


class _File(NamedTuple):
    #: The rotation number, which is 0 for the newest file.
    number: int
    written_unix_ms: int
    size_bytes: int


class KeptLog(NamedTuple):
    """The origin and files of one stored log, as of the last scan of its directory."""

    origin: LogOrigin
    #: The log's files, oldest first.
    files: tuple[_File, ...] = ()
    #: The time of the newest line that has been deleted from the log, or 0.
    expired_unix_ms: int = 0
    #: Whether a container could still write to the log, so that it may have changed since the scan.
    is_open: bool = True


class LogStore:
    """The container logs on a node's disk, by `container_key`. It creates, finds and expires them.

    All methods block on disk I/O, except `path`, `note` and `run`.

    Args:
        root: the directory of the logs.
        retention: how much to keep.
        cluster_id: this cluster's ID. The origin of a log from another cluster counts as unknown.
        teams: returns the cluster's teams.
        is_open: returns whether a container may still write to a log. It is called from other threads.
    """

    def __init__(
        self,
        root: Path,
        retention: Retention,
        cluster_id: str,
        teams: Callable[[], TeamsByName],
        is_open: Callable[[str], bool],
    ) -> None:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._root = root
        self._retention = retention
        self._cluster_id = cluster_id
        self._teams = teams
        self._is_open = is_open
        self.files_per_log = retention.files_per_log(os.statvfs(root))
        #: Protects the next three attributes. Starting a task does not need this lock.
        self._lock = threading.Lock()
        self._is_loaded = False
        self._logs: dict[str, KeptLog] = {}
        #: The expiry marks: for each slot, the time of the newest line in its deleted logs.
        self._marks: dict[LogOrigin, int] = {}
        #: Keeps a log's directory from being created and deleted at the same time.
        self._directory_lock = threading.Lock()
        #: The origins of new or changed logs, by key, which `_catch_up` has yet to merge into `_logs`.
        self._noted: dict[str, LogOrigin] = {}

    def path(self, key: str) -> Path:
        """Returns the path of a log's newest file."""
        return self._root / key / _LOG_FILE

    def create(self, task: Task) -> None:
        """Creates the directory and the origin metadata for a task's log, unless they exist."""
        key = container_key(task)
        origin = origin_of(task, self._cluster_id, self._teams())
        with self._directory_lock, suppress(FileExistsError):
            (self._root / key).mkdir(mode=0o700, parents=True)
            _write(self._root / key / _ORIGIN_FILE, replace(origin, created_unix_ms=now_unix_ms()))
        self._noted.setdefault(key, origin)

    def note(self, task: Task) -> None:
        """Schedules an update of the origin metadata of a task's log, because the task's owner may have changed."""
        self._noted[container_key(task)] = origin_of(task, self._cluster_id, self._teams())

    def remove(self, key: str) -> None:
        """Deletes a log's directory. Unlike expiry, this leaves no mark that tells readers about the deleted lines."""
        with self._lock:
            shutil.rmtree(self._root / key, ignore_errors=True)
            self._logs.pop(key, None)

    def remove_all_but(self, keys: Collection[str]) -> None:
        """Deletes all logs except those in `keys`, and all expiry marks. Used when the node leaves its cluster."""
        for key in set(self._keys_on_disk()).difference(keys):
            self.remove(key)
        (self._root / _MARKS_FILE).unlink(missing_ok=True)

    def find(self, is_wanted: Callable[[str, LogOrigin], bool]) -> tuple[dict[str, KeptLog], dict[LogOrigin, int]]:
        """Returns the current state of the logs that `is_wanted` accepts, by key, and the expiry marks of all slots.

        An expiry mark is the time of the newest line in a slot's deleted logs.
        """
        with self._lock:
            self._catch_up()
            logs = dict(self._logs)
            marks = dict(self._marks)
        return {key: self._current(key, kept) for key, kept in logs.items() if is_wanted(key, kept.origin)}, marks

    async def run(self, knows_containers: Callable[[], bool]) -> None:
        """Applies the retention policy periodically and whenever the disk fills up, until cancelled.

        It does nothing until `knows_containers` returns True, because `is_open` cannot be trusted before that.
        """
        interval_s = min(_TRIM_INTERVAL_S, self._retention.age_ms / 4000)
        due_s = 0.0
        least_bytes = least_inodes = 0.0
        while True:
            await asyncio.sleep(until_tick_s(defaults.NODE_CHECK_INTERVAL_MS / 1000))
            if not knows_containers():
                continue
            with FaultBoundary("logs"):
                disk = await asyncio.to_thread(self._record_and_measure)
                is_filling = disk.f_bavail * disk.f_frsize < least_bytes or disk.f_favail < least_inodes
                if is_filling or time.monotonic() >= due_s:
                    due_s = time.monotonic() + interval_s
                    await asyncio.to_thread(self.trim, now_unix_ms())
                    disk = await asyncio.to_thread(os.statvfs, self._root)
                    least_bytes = least_inodes = 0
                free_bytes = disk.f_bavail * disk.f_frsize
                step_bytes = min(self._retention.size_on(disk), free_bytes) * _TRIM_AFTER_SHARE
                least_bytes = max(least_bytes, free_bytes - step_bytes)
                least_inodes = max(least_inodes, disk.f_favail - _TRIM_AFTER_INODES)

    def trim(self, now_ms: int) -> None:
        """Deletes the log files that exceed the retention policy, and records up to when each slot's logs are gone."""
        with self._lock:
            self._catch_up()
            self._logs = {key: self._current(key, kept) for key, kept in self._logs.items()}
            disk = os.statvfs(self._root)
            files = (file for key, kept in self._logs.items() for file in _kept_files(key, kept, disk.f_frsize))
            counts = Counter(file.key for file in files_to_delete(files, self._retention, disk, now_ms))
            marks = dict(self._marks)
            for key, kept in list(self._logs.items()):
                is_unused = not (kept.files or kept.is_open) and kept.origin.created_unix_ms < now_ms - _LATE_OUTPUT_MS
                if counts[key] or is_unused:
                    try:
                        self._delete_oldest(key, counts[key])
                    except OSError as error:
                        log.warning("logs.not_deleted", log=key, why=str(error))
            if marks != self._marks:
                self._marks = marks_to_keep(self._marks)
                _write(self._root / _MARKS_FILE, list(self._marks.items()))

    def _record_and_measure(self) -> os.statvfs_result:
        with self._lock:
            self._catch_up()
        return os.statvfs(self._root)

    def _delete_oldest(self, key: str, count: int) -> None:
        # Scan again, because a rotation may have renamed the log's files.
        kept = self._scan(key, self._logs[key].origin)
        with self._directory_lock:
            if count >= len(kept.files) and not self._is_open(key):
                shutil.rmtree(self._root / key, ignore_errors=True)
                del self._logs[key]
                if kept.files and kept.origin.service_id:
                    slot = replace(kept.origin, task_id="", created_unix_ms=0)
                    self._marks[slot] = max(self._marks.get(slot, 0), kept.files[-1].written_unix_ms)
                return
        for file in kept.files[:count]:
            _drop_oldest(self.path(key), file.number)
        self._logs[key] = self._scan(key, kept.origin)

    def _catch_up(self) -> None:
        """Brings the in-memory index of logs up to date. The caller must hold `_lock`.

        The first call loads all origins and expiry marks from disk. Every call applies the origins that `create` and
        `note` have queued, and writes the changed ones to disk.
        """
        if not self._is_loaded:
            self._logs = {key: KeptLog(self._read_origin(key)) for key in self._keys_on_disk()}
            marks = _read(self._root / _MARKS_FILE, list[tuple[LogOrigin, int]], "earlier expiry is not reported")
            self._marks = {slot: at_ms for slot, at_ms in marks or () if slot.cluster_id == self._cluster_id}
            self._is_loaded = True
        while self._noted:
            key, origin = self._noted.popitem()
            with self._directory_lock:
                if not (self._root / key).is_dir():
                    continue
            recorded = self._logs[key].origin if key in self._logs else self._read_origin(key)
            origin = replace(origin, created_unix_ms=recorded.created_unix_ms)
            if origin != recorded:
                _write(self._root / key / _ORIGIN_FILE, origin)
            self._logs[key] = KeptLog(origin)

    def _keys_on_disk(self) -> Iterable[str]:
        # The directory may be a mount point, in which case it can contain lost+found.
        return [path.name for path in self._root.glob("*") if path.is_dir() and path.name != "lost+found"]

    def _read_origin(self, key: str) -> LogOrigin:
        origin = _read(self._root / key / _ORIGIN_FILE, LogOrigin, "the log can be read only while its task exists")
        return origin if origin is not None and origin.cluster_id == self._cluster_id else LogOrigin()

    def _current(self, key: str, kept: KeptLog) -> KeptLog:
        return self._scan(key, kept.origin) if kept.is_open or not kept.files else kept

    def _scan(self, key: str, origin: LogOrigin) -> KeptLog:
        is_open = self._is_open(key)
        files = []
        expired_ms = 0
        with suppress(FileNotFoundError), os.scandir(self._root / key) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):  # The file is being rotated.
                    if entry.name == EXPIRY_FILE:
                        expired_ms = entry.stat().st_mtime_ns // 1_000_000
                    elif match := _LOG_FILES.fullmatch(entry.name):
                        status = entry.stat()
                        files.append(_File(int(match[1] or 0), status.st_mtime_ns // 1_000_000, status.st_size))
        return KeptLog(origin, tuple(sorted(files, reverse=True)), expired_ms, is_open)


def _drop_oldest(path: Path, number: int) -> None:
    """Deletes a log's oldest file, or truncates it if it is the only file, and records that its lines have expired.

    `number` is the file's rotation number at the last scan. Rotations may have raised it since.
    """
    while numbered_file(path, number + 1).exists():
        number += 1
    oldest = numbered_file(path, number)
    mark_expired(str(oldest))
    if number:
        oldest.unlink(missing_ok=True)
    else:
        os.truncate(oldest, 0)


def _kept_files(key: str, kept: KeptLog, block_bytes: int) -> Iterator[KeptFile]:
    for file in kept.files:
        size_bytes = file.size_bytes + -file.size_bytes % block_bytes
        if file is not kept.files[-1]:
            yield KeptFile(key, kept.origin, file.written_unix_ms, size_bytes, 1)
        else:
            inodes = 4 if kept.expired_unix_ms else 3
            yield KeptFile(key, kept.origin, file.written_unix_ms, size_bytes + 2 * block_bytes, inodes, kept.is_open)


def _read[T](path: Path, form: type[T], effect: str) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=form)
    except FileNotFoundError:
        return None
    except OSError, ValueError, msgspec.DecodeError:
        report_damage(path, effect)
        return None


def _write(path: Path, value: object) -> None:
    """Writes a metadata file as JSON, and only logs a failure.

    A full disk must neither keep a task from starting nor keep old logs from being deleted.
    """
    try:
        write_file(path, msgspec.json.encode(value), durable=False)
    except OSError as error:
        log.warning("logs.record_not_written", file=str(path), why=str(error))
