"""Keeps the files of standalone containers between their runs, until the leader no longer assigns them.

A reboot erases the records of tasks. So each container has a record on disk, which protects its writable layer, its
image and its volumes before any leader responds. See docs/decisions/0079-containers-own-their-files.md.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from orch_agent.client_threads import run_for_client
from orch_agent.faults import FaultBoundary
from orch_agent.task.open_layers import OpenLayers
from orch_support.cancellation import TaskGroup
from orch_support.loggers import report_damage
from orch_support.state_files import write_file

#: How long a request waits for the files of removed containers to go.
_REMOVAL_WAIT_S: Final = 3.0


class KeptContainer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a container needs from its node."""

    name: str
    #: The image below its writable layer. Empty if the record was damaged.
    image_id: str = ""
    volumes: list[str] = msgspec.field(default_factory=list)
    #: Its anonymous volumes go with it (``--rm``).
    auto_remove: bool = False
    #: The IDs of the node and of the leadership that last assigned it. Any other leader may just have forgotten it.
    assigned_in: str = ""


class _Holder(NamedTuple):
    """The run that has a container's files. The ID is empty while they are being removed."""

    task_id: str
    released: asyncio.Event


_Delete = Callable[[str, KeptContainer], None]


class KeptContainers:
    """The standalone containers that have files on this node, with one record each in the directory `root`."""

    def __init__(self, root: Path) -> None:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._root = root
        #: By `container_key`. Only the event loop changes it. Threads must iterate over a copy.
        self.records = {path.name: _read(path) for path in root.iterdir() if not path.name.startswith(".")}
        self._on_disk = dict(self.records)
        self._disk_lock = threading.Lock()
        self._holders: dict[str, _Holder] = {}
        self.open_layers = OpenLayers()
        self._removals: dict[str, asyncio.Task[None]] = {}

    async def save(self, key: str, container: KeptContainer) -> None:
        """Stores a container's record, and waits until it is on disk."""
        self.records[key] = container
        await asyncio.to_thread(self._flush, key)

    def _flush(self, key: str) -> None:
        """Writes or deletes a record's file. It takes the latest record, so the order of threads does not matter."""
        with self._disk_lock:
            if (container := self.records.get(key)) is None:
                self._on_disk.pop(key, None)
                (self._root / key).unlink(missing_ok=True)
            elif container != self._on_disk.get(key):
                write_file(self._root / key, msgspec.json.encode(container))
                self._on_disk[key] = container

    def mounting_containers(self, volume: str) -> dict[str, str]:
        """Returns the containers that have a volume, as their recorded names by key."""
        return {key: each.name for key, each in list(self.records.items()) if volume in each.volumes}

    async def acquire(self, key: str, task_id: str) -> None:
        """Waits until no other run has a container's files. Two mounts of one writable layer would corrupt it."""
        while True:
            holder = self._holders.setdefault(key, _Holder(task_id, asyncio.Event()))
            if holder.task_id == task_id:
                return
            await holder.released.wait()

    def release(self, key: str, task_id: str) -> None:
        """Undoes `acquire`, if the task has the files."""
        if key in self._holders and self._holders[key].task_id == task_id:
            self._holders.pop(key).released.set()

    def note_assigned(self, keys: Collection[str], assigned_in: str, group: TaskGroup) -> None:
        """Updates the records of containers that a leader assigns for the first time."""
        changed = {
            key: replace(container, assigned_in=assigned_in)
            for key, container in self.records.items()
            if key in keys and key not in self._removals and container.assigned_in != assigned_in
        }

        def flush() -> None:
            for key in changed:
                with FaultBoundary(key):
                    self._flush(key)

        if changed:
            self.records.update(changed)
            group.create_task(asyncio.to_thread(flush))

    def retain(self, keys: Collection[str], group: TaskGroup, delete: _Delete) -> None:
        """Starts removing all other containers. `delete` removes the files of one, and runs in a thread."""
        for key in set(self.records).difference(keys, self._removals):
            self._removals[key] = group.create_task(self._remove(key, delete))

    async def wait_for_removals(self) -> None:
        """Waits briefly for the removals in progress, so that a request after ``rm`` sees their effect."""
        if self._removals:
            await asyncio.wait(self._removals.values(), timeout=_REMOVAL_WAIT_S)

    async def _remove(self, key: str, delete: _Delete) -> None:
        await self.acquire(key, "")
        await self.open_layers.wait(key)
        with FaultBoundary(key):
            # Otherwise the container would count as mounting the anonymous volumes that go with it.
            kept = self.records[key] = replace(self.records[key], volumes=[])
            await run_for_client(f"container {kept.name}", partial(delete, key, kept))
            del self.records[key]
            await asyncio.to_thread(self._flush, key)  # last, so that an interrupted removal is repeated
        self.release(key, "")
        del self._removals[key]


def _read(path: Path) -> KeptContainer:
    try:
        return msgspec.json.decode(path.read_bytes(), type=KeptContainer)
    except (OSError, ValueError, msgspec.DecodeError):
        report_damage(path, "the container keeps its files, but does not protect its image and volumes until it starts")
        return KeptContainer(path.name)
