"""The writable layers of tasks, each with an upper and a work directory for overlayfs.

The runs of a standalone container share one layer, under the container's key instead of a task's ID.

A removed layer is renamed into a trash directory and deleted in the background, so removing a task does not wait for
the disk. Anything left in the trash after a crash is deleted on the next start.
"""

import contextlib
import os
import secrets
import threading
from collections.abc import Collection
from pathlib import Path

from orch_images import files
from orch_model.access.paths import is_task_id
from orch_support import loggers

log = loggers.get("images")


class Snapshots:
    """Manages the writable layers of a node's containers. Only one process may use the directory at a time."""

    def __init__(self, root: Path) -> None:
        """Creates the directories for the layers below `root`, and starts the thread that deletes removed layers."""
        #: The directory that has a subdirectory for each task's layer.
        self.directory = root / "tasks"
        self._trash = root / "trash"
        for directory in (self.directory, self._trash):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._closing = threading.Event()
        self._wake = threading.Event()
        self._wake.set()  # a previous process may have left trash
        self._worker = threading.Thread(target=self._empty_trash, name="snapshot-trash", daemon=True)
        self._worker.start()

    def prepare(self, task_id: str, mount_point: Path | None = None) -> tuple[str, str]:
        """Returns the overlayfs upper and work directories of a task, creating them if necessary.

        They are placed under `mount_point` if the task's writable layer has its own file system.

        Raises:
            ValueError: the ID is not a valid directory name.
        """
        directory = mount_point or self._directory(task_id)
        directory.mkdir(exist_ok=True, mode=0o700)
        upper, work = directory / "upper", directory / "work"
        upper.mkdir(exist_ok=True)
        if not any(upper.iterdir()):
            upper.chmod(0o755)  # the task's root directory, regardless of the umask
        work.mkdir(exist_ok=True, mode=0o700)
        return str(upper), str(work)

    def upper(self, task_id: str) -> Path:
        """Returns the upper directory of a task. It does not exist if the task has a file system of its own."""
        return self._directory(task_id) / "upper"

    def backing_file(self, task_id: str) -> Path:
        """Returns the path of the ext4 image for a task whose writable layer has its own file system.

        The file is removed together with the task's layer.
        """
        return self._directory(task_id) / "layer.ext4"

    def remove(self, task_id: str) -> None:
        """Removes a task's writable layer if it exists. The layer must not be mounted."""
        with contextlib.suppress(FileNotFoundError):
            self._directory(task_id).rename(self._trash / f"{task_id}.{secrets.token_hex(4)}")
        self._wake.set()

    def sweep(self, live: Collection[str]) -> tuple[str, ...]:
        """Removes the layers of all tasks that are not in `live` and returns their IDs."""
        with os.scandir(self.directory) as entries:
            gone = tuple(sorted(entry.name for entry in entries if entry.name not in live))
        for task_id in gone:
            self.remove(task_id)
        return gone

    def directories(self) -> tuple[Path, ...]:
        """Returns the directory of every task. Each is named after the task's ID."""
        return tuple(self.directory.iterdir())

    def close(self) -> None:
        """Stops the background deletion. Any remaining trash is deleted after the next start."""
        self._closing.set()
        self._wake.set()
        self._worker.join()

    def _directory(self, task_id: str) -> Path:
        if not is_task_id(task_id):
            raise ValueError(
                f"{task_id[:100]!r} is not a valid task ID: use letters, digits, dots, dashes and underscores"
            )
        return self.directory / task_id

    def _empty_trash(self) -> None:
        while not self._closing.is_set():
            self._wake.wait()
            self._wake.clear()
            for path in self._trash.glob("*"):
                if self._closing.is_set():
                    return
                try:
                    files.remove_tree(path)
                except OSError as error:  # for example an immutable file; the next removal tries again
                    log.warning("snapshot.removal_failed", path=str(path), reason=str(error))
