"""Keeps the files of standalone containers between their runs, until the leader no longer assigns the containers.

Each run of a standalone container is a task, and a reboot erases the records of tasks. So each container also has a
record on disk, which protects its writable layer, its image and its volumes from removal even before a leader responds.
See docs/decisions/0079-containers-own-their-files.md.
"""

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

#: How long a request waits for the files of removed containers to be deleted.
_REMOVAL_WAIT_S: Final = 3.0


class KeptContainer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The on-disk record of a standalone container, with the image and volumes that the node must keep for it."""

    name: str
    #: The ID of the image below the container's writable layer. Empty if the record was damaged.
    image_id: str = ""
    volumes: list[str] = msgspec.field(default_factory=list)
    #: Whether the container's anonymous volumes are removed with it (``--rm``).
    auto_remove: bool = False
    #: "NODE_ID/LEADERSHIP_ID" of the last assignment of the container. If any other leader does not assign the
    #: container, that leader may have forgotten it rather than removed it.
    assigned_in: str = ""


class _Holder(NamedTuple):
    """The task that has the lock on a container's files. `task_id` is empty while the files are being removed."""

    task_id: str
    released: asyncio.Event


type _Delete = Callable[[str, KeptContainer], None]


class KeptContainers:
    """Records which standalone containers have files on this node, and locks and removes those files.

    Each container has one record file in the directory `root`.
    """

    def __init__(self, root: Path) -> None:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._root = root
        #: The records by `container_key`. Only the event loop changes this dict, and threads must iterate over a copy.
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
        """Makes a container's record file match the record in memory, by writing or deleting the file.

        Each call writes the latest record, so the order in which threads run does not matter.
        """
        with self._disk_lock:
            if (container := self.records.get(key)) is None:
                self._on_disk.pop(key, None)
                (self._root / key).unlink(missing_ok=True)
            elif container != self._on_disk.get(key):
                write_file(self._root / key, msgspec.json.encode(container))
                self._on_disk[key] = container

    def mounting_containers(self, volume: str) -> dict[str, str]:
        """Returns the standalone containers whose records list a volume, as a dict from container key to name."""
        return {key: each.name for key, each in list(self.records.items()) if volume in each.volumes}

    async def acquire(self, key: str, task_id: str) -> None:
        """Locks a standalone container's files for a task, waiting until any other task has released them.

        Two runs of the container must not overlap, because mounting one writable layer twice would corrupt it.
        """
        while True:
            holder = self._holders.setdefault(key, _Holder(task_id, asyncio.Event()))
            if holder.task_id == task_id:
                return
            await holder.released.wait()

    def release(self, key: str, task_id: str) -> None:
        """Releases a task's lock on a container's files. Does nothing if the task does not have the lock."""
        if key in self._holders and self._holders[key].task_id == task_id:
            self._holders.pop(key).released.set()

    def note_assigned(self, keys: Collection[str], assigned_in: str, group: TaskGroup) -> None:
        """Stores `assigned_in` in the records of the containers in `keys`, which the current leader has assigned.

        Only the records that change are written, in a background task of `group`.
        """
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
        """Starts removing, in `group`, the files and records of all standalone containers that are not in `keys`.

        `delete` removes the files of one container, and is called in a thread.
        """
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
            # Clear the volumes first. Otherwise the container would count as mounting the anonymous volumes that are
            # removed with it.
            kept = self.records[key] = replace(self.records[key], volumes=[])
            await run_for_client(f"container {kept.name}", partial(delete, key, kept))
            del self.records[key]
            # Delete the record last, so that an interrupted removal is repeated.
            await asyncio.to_thread(self._flush, key)
        self.release(key, "")
        del self._removals[key]


def _read(path: Path) -> KeptContainer:
    try:
        return msgspec.json.decode(path.read_bytes(), type=KeptContainer)
    except OSError, ValueError, msgspec.DecodeError:
        report_damage(path, "the container keeps its files, but does not protect its image and volumes until it starts")
        return KeptContainer(path.name)
