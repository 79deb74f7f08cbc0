"""The node's pool: a directory on btrfs that contains the subvolumes of volumes, and their snapshots.

The pool is the entry ``.pool`` in the volumes' directory. That entry is a symlink into the file system that the
operator has named, or the mount point of the loopback image ``.pool.img``, or a plain directory if the volumes'
directory is itself on btrfs. The pool contains:

- ``volumes/NAME.RANDOM``: the data of a volume, whose ``_data`` is a symlink to it
- ``snapshots/VOLUME/ID``: a read-only snapshot
- ``staging/RANDOM``: unfinished work, which is removed when orchd next starts
- ``probe``: a small file that orchd rewrites to test the disk
"""

import errno
import math
import os
import re
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.volumes.btrfs import subvolumes
from orch_agent.volumes.btrfs.loopback_image import LoopbackImage
from orch_agent.volumes.btrfs.requirements import require_btrfs
from orch_agent.volumes.errors import InvalidVolumeName, NoSpace, VolumeError
from orch_images import files
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto import defaults
from orch_support import loggers, loop_devices
from orch_support.state_files import sync_directory

log = loggers.get("volumes")
POOL: Final = ".pool"
LOOPBACK_IMAGE: Final = ".pool.img"
_VOLUMES: Final = "volumes"
_SNAPSHOTS: Final = "snapshots"
_STAGING: Final = "staging"
_PROBE: Final = "probe"
_SNAPSHOT_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,127}")
_FREE_SPACE: Final = "free some space there (orch system df), or choose another node"


@dataclass(frozen=True, slots=True)
class PoolOptions:
    """The options of orchd that configure the node's btrfs pool."""

    #: A directory on btrfs in which a new pool is created (``--btrfs-dir``). With None, the pool is created in the
    #: volumes' directory.
    directory: Path | None = None
    #: The free space to keep in the pool. A loopback image is enlarged when it has less.
    headroom_bytes: int = defaults.POOL_HEADROOM_BYTES


class Pool:
    """The node's btrfs pool, which stores the subvolumes and snapshots of the volumes in `volumes_dir`.

    The pool is created on first use. All methods block, and are thread-safe.
    """

    def __init__(self, volumes_dir: Path, options: PoolOptions) -> None:
        self.path = volumes_dir / POOL
        #: Called from any thread after each attempt to use the pool, which may have created it.
        self.on_use: Callable[[], None] = lambda: None
        #: Why the loopback image could not grow at the last attempt. Empty if it grew, or did not need to.
        self.growth_problem = ""
        self._options = options
        self._image = LoopbackImage(volumes_dir / LOOPBACK_IMAGE, self.path)
        self._lock = threading.RLock()
        self._growth_lock = threading.Lock()
        self._is_released = False
        #: The `time.monotonic()` at which each snapshot was added, by path. Only for existing snapshots that this
        #: process has added.
        self._added_s: dict[Path, float] = {}
        #: Why the pool could not be mounted at the last attempt.
        self._mount_problem = ""

    # ---- the file system ---------------------------------------------------------------------------

    def exists(self) -> bool:
        """Returns whether the node has a pool, mounted or not."""
        return self.is_loopback_image() or self.path.is_symlink() or (self.path / _VOLUMES).is_dir()

    def is_loopback_image(self) -> bool:
        """Returns whether the pool is a loopback image: a btrfs file system in a file on a loop device."""
        return self._image.path.exists()

    def is_mounted(self) -> bool:
        """Returns whether the pool's btrfs file system is mounted, so that its content is accessible."""
        return os.path.isdir(self.path / _VOLUMES) and subvolumes.is_btrfs(self.path)  # noqa: PTH112 -- never raises

    def problem(self) -> str:
        """Returns why the node cannot put a volume on btrfs and what to do about it, or an empty string."""
        try:
            self._require_usable()
        except VolumeError as error:
            return str(error)
        except OSError as error:
            return f"its pool cannot be read: {error}; check its disk"
        return ""

    def mount(self) -> bool:
        """Mounts the pool if it exists but is not mounted, and returns whether it is mounted now.

        A failure to mount it is only logged.
        """
        if self.is_mounted() or not self.exists():
            return self.is_mounted()
        with self._lock:
            try:
                if self.is_loopback_image() and not self._is_released:
                    self._mount_file()
                elif self.path.is_symlink():
                    self._follow_directory()
            except OSError as error:
                why = error.strerror or str(error)
                if why != self._mount_problem:
                    log.warning("pool.mount_failed", path=str(self._image.path), why=why)
                self._mount_problem = why
        return self.is_mounted()

    def prepare(self) -> None:
        """Makes the pool ready for use, by creating and mounting it if necessary.

        Raises:
            VolumeError: the node cannot have a pool, or the existing pool is not mounted or not usable.
        """
        with self._lock:
            self.mount()
            try:
                self._require_usable()
                if not self.exists():
                    self._create()
            except VolumeError as error:
                raise VolumeError(f"the node cannot use btrfs: {error.reason}", error.advice) from error
            except OSError as error:
                if error.errno == errno.ENOSPC:
                    raise NoSpace("the node's disk has no room for a btrfs pool", _FREE_SPACE) from error
                raise VolumeError(f"cannot create the node's btrfs pool: {error}", "see dmesg there") from error
            finally:
                self.on_use()

    def write_probe(self) -> bool:
        """Writes a few bytes to the pool and syncs them, to test its disk. Returns False if the pool is not mounted.

        Raises:
            OSError: the write has failed.
        """
        with self._lock:  # The pool must not be half created, or be unmounted meanwhile.
            if not self.mount():
                return False
            descriptor = os.open(self.path / _PROBE, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                file.write(secrets.token_bytes(16))
        return True

    def tidy(self) -> None:
        """Removes the leftovers in the pool's staging directory, and then the pool itself if it is empty.

        Nothing else may be using the pool during the call.
        """
        if not self.is_mounted():
            return
        try:
            for leftover in list((self.path / _STAGING).iterdir()):
                subvolumes.remove(leftover)
            if self._is_empty():
                self._remove()
        except OSError as error:
            log.warning("volumes.leftover_kept", path=str(self.path), reason=error)

    def release(self) -> None:
        """Unmounts the pool if it is a loopback image, and keeps this object from mounting it again.

        The loop device is removed, but the data stays in the image file. Raises OSError on failure.
        """
        with self._lock, self._growth_lock:
            self.tidy()
            self._is_released = True
            if self.is_loopback_image():
                self._image.unmount()

    def _require_usable(self) -> None:
        directory = self._options.directory
        is_new = not self.exists()
        require_btrfs(needs_file=is_new and directory is None and not subvolumes.is_btrfs(self.path.parent))
        if is_new and directory is not None and not subvolumes.is_btrfs(directory):
            raise VolumeError(f"its --btrfs-dir {directory} is not a directory on btrfs", "mount that file system")
        if is_new:
            _require_safe_mount(directory or self.path.parent)
            return
        if self.is_mounted():
            _require_safe_mount(self.path)
            if os.statvfs(self.path).f_flag & os.ST_RDONLY:  # btrfs makes itself read-only after an I/O error.
                raise VolumeError("its pool has become read-only", "see dmesg there, fix the cause, and reboot")
            return
        if self.is_loopback_image():
            why = f"its pool {self._image.path} is not mounted ({self._mount_problem or 'it was unmounted'})"
            raise VolumeError(why, "see dmesg there; orchd keeps trying")
        advice = f"mount that file system, or remove {self.path} if it is lost for good"
        raise VolumeError(f"its pool {os.path.realpath(self.path)} is missing", advice)

    def _create(self) -> None:
        with suppress(FileNotFoundError):
            self.path.rmdir()  # Remove the leftover mount point of a loopback image that is gone.
        if self._options.directory is not None:
            # The name is random, so that a node that is set up again does not touch the pool of its previous
            # installation.
            directory = self._options.directory / f"orch-{secrets.token_hex(4)}"
            _lay_out(directory)
            self.path.symlink_to(directory)
        elif subvolumes.is_btrfs(self.path.parent):
            _lay_out(self.path)
        else:
            self._image.create(self._options.headroom_bytes * 3 // 2)
            self._mount_file()
        sync_directory(self.path.parent)
        log.info("pool.created", path=os.path.realpath(self.path))

    def _mount_file(self) -> None:
        if not self._image.is_mounted():
            self._image.mount()
        if not (self.path / _VOLUMES).is_dir():
            _lay_out(self.path)
        self._mount_problem = ""

    def _follow_directory(self) -> None:
        """Updates the pool's symlink after the operator has mounted the pool's file system at another path."""
        if self._options.directory is None:
            return
        moved = self._options.directory / self.path.readlink().name
        if (moved / _VOLUMES).is_dir() and moved != self.path.readlink():
            link = self.path.with_suffix(".new")
            link.unlink(missing_ok=True)
            link.symlink_to(moved)
            link.rename(self.path)
            sync_directory(self.path.parent)

    def _is_empty(self) -> bool:
        for entry in self.path.iterdir():
            if entry.name == _PROBE:
                continue
            if entry.name not in (_VOLUMES, _SNAPSHOTS, _STAGING) or any(entry.iterdir()):
                return False
        return True

    def _remove(self) -> None:
        if self.is_loopback_image():
            self._image.unmount()
            self._image.path.unlink()
            self.path.rmdir()
        else:
            directory = self.path.resolve()
            if self.path.is_symlink():
                self.path.unlink()
            shutil.rmtree(directory)
        loop_devices.remove_unused()
        log.info("pool.removed")

    # ---- space -------------------------------------------------------------------------------------

    def free_bytes(self) -> int:
        """Returns how many bytes can be written to the pool before it has to grow. Raises OSError on failure."""
        return subvolumes.free_bytes(self.path)

    def reserve_bytes(self) -> int:
        """Returns how much of the pool's free space is reserved for the writes of tasks, in bytes.

        Volume transfers and received snapshots must leave this much free. Raises OSError on failure.
        """
        return min(self._options.headroom_bytes // 2, shutil.disk_usage(self.path).total // 10)

    def grow(self, needed_bytes: int = 0) -> None:
        """Enlarges the pool's loopback image if too little space would be free after writing `needed_bytes`.

        The image grows only as far as the host's disk allows. A failure is not raised, but stored in `growth_problem`.
        Does nothing for a pool that is not a loopback image.
        """
        if not self.is_loopback_image():
            return
        with self._growth_lock:
            if not self.is_mounted():
                return
            try:
                left_bytes = self.free_bytes() - needed_bytes
                used_bytes = shutil.disk_usage(self.path).total - left_bytes
                share = defaults.POOL_FREE_PERCENT / (100 - defaults.POOL_FREE_PERCENT)
                wanted_bytes = max(self._options.headroom_bytes, int(used_bytes * share))
                if left_bytes < wanted_bytes:
                    self._image.grow(wanted_bytes - left_bytes + self._options.headroom_bytes // 2)
                    log.info("pool.grown", size_bytes=self._image.path.stat().st_size)
            except OSError as error:
                if not self.growth_problem:
                    log.warning("pool.growth_failed", why=str(error))
                self.growth_problem = str(error)
            else:
                self.growth_problem = ""

    def reclaim(self) -> None:
        """Makes the kernel free the space of deleted subvolumes now, instead of within the next half minute."""
        subvolumes.commit(self.path)

    def require_room(self, needed_bytes: int) -> None:
        """Ensures that the pool has room for `needed_bytes` more, creating or enlarging the pool if necessary.

        Raises:
            NoSpace: the data would not leave the free space that is reserved for tasks.
            VolumeError: the node cannot have a pool.
        """
        if not self.is_mounted():
            self.prepare()
        spare_bytes = self._image.spare_bytes() if self.is_loopback_image() else 0
        # A loopback image never shrinks, so it must not grow for something that cannot fit.
        if needed_bytes <= self.free_bytes() + spare_bytes:
            self.grow(needed_bytes)
            spare_bytes = 0
        free_bytes = self.free_bytes()
        if free_bytes - needed_bytes < self.reserve_bytes():
            needed = f"{needed_bytes >> 20} MiB and a reserve" if needed_bytes else "the data"
            why = (
                f"its btrfs pool has room for {(free_bytes + spare_bytes) >> 20} MiB, which is not enough for {needed}"
            )
            raise NoSpace(why, _FREE_SPACE)

    # ---- the data of volumes -----------------------------------------------------------------------

    def create_data(self, link: Path, volume: str, from_snapshot: str = "") -> None:
        """Creates a subvolume for a volume's data, and a symlink to it at `link`, in the volume's directory.

        The subvolume is empty, or a writable copy of the volume's snapshot `from_snapshot`. The symlink is written to
        disk first and is removed last, so a crash never leaves a subvolume that nothing refers to.

        Raises:
            VolumeError: the node cannot have a pool, or lacks the snapshot.
        """
        if from_snapshot and not (self.mount() and self.snapshot_path(volume, from_snapshot).is_dir()):
            why = self.problem() or "check the node's disk"
            raise VolumeError(f"the node does not have snapshot {from_snapshot} of volume {volume}", why)
        if not from_snapshot:
            self.prepare()
        name = f"{volume[:200]}.{secrets.token_hex(6)}"
        data = self.path / _VOLUMES / name
        link.symlink_to(Path("..", POOL, _VOLUMES, name))
        sync_directory(link.parent)
        sync_directory(link.parent.parent)
        if from_snapshot:
            subvolumes.snapshot(self.snapshot_path(volume, from_snapshot), data, read_only=False)
        else:
            subvolumes.create(data)
            data.chmod(0o755)
            files.sync_tree(data)

    def data_of(self, link: Path) -> Path | None:
        """Returns the path of the subvolume to which a volume's `_data` symlink points.

        Returns None if `link` is not a symlink that `create_data` has made.
        """
        try:
            target = link.readlink()
        except OSError:
            return None
        return self.path / _VOLUMES / target.name if target.parent == Path("..", POOL, _VOLUMES) else None

    def remove_data(self, link: Path) -> None:
        """Deletes the subvolume to which a volume's `_data` symlink points. Does nothing for a plain directory.

        Raises:
            VolumeError: the pool is not mounted. The caller must keep the symlink for a later attempt.
        """
        data = self.data_of(link)
        if data is None or not self.exists():
            return
        if not self.mount():
            raise VolumeError("the node's btrfs pool is not mounted", self.problem())
        subvolumes.remove(data)
        files.sync_tree(self.path)

    # ---- snapshots ---------------------------------------------------------------------------------

    def snapshot_path(self, volume: str, snapshot_id: str) -> Path:
        """Returns the path of a snapshot, whether or not it exists."""
        if not _SNAPSHOT_ID.fullmatch(snapshot_id):
            raise VolumeError(f"{snapshot_id[:100]!r} is not a valid ID of a snapshot")
        return self._snapshots_of(volume) / snapshot_id

    def snapshots(self, volume: str) -> list[str]:
        """Returns the sorted IDs of a volume's snapshots."""
        return _names(self._snapshots_of(volume))

    def volumes_with_snapshots(self) -> list[str]:
        """Returns the sorted names of the volumes that have at least one snapshot in this pool."""
        return [volume for volume in _names(self.path / _SNAPSHOTS) if self.snapshots(volume)]

    def add_snapshot(self, source: Path, volume: str, snapshot_id: str) -> None:
        """Takes a read-only snapshot of the subvolume `source`, and stores it as a snapshot of `volume`.

        The snapshot is on disk when this returns. Raises OSError on failure.

        This is also how a received subvolume leaves the `incoming` directory, because a read-only subvolume cannot be
        moved to another directory. btrfs treats the snapshot of a received subvolume as received, too.
        """
        path = self.snapshot_path(volume, snapshot_id)
        self._added_s[path] = time.monotonic()
        try:
            path.parent.mkdir(exist_ok=True)
            subvolumes.snapshot(source, path, read_only=True)
        except FileNotFoundError:  # `delete_snapshot` has just removed the empty directory
            path.parent.mkdir(exist_ok=True)
            subvolumes.snapshot(source, path, read_only=True)

    def snapshot_age_s(self, volume: str, snapshot_id: str) -> float:
        """Returns how many seconds ago a snapshot was added, or infinity if that was before orchd last started."""
        return time.monotonic() - self._added_s.get(self.snapshot_path(volume, snapshot_id), -math.inf)

    def delete_snapshot(self, volume: str, snapshot_id: str) -> None:
        """Deletes a volume's snapshot from the pool, unless ``btrfs send`` is reading it.

        Does nothing if the snapshot does not exist. Raises OSError on other failures.
        """
        self._added_s.pop(self.snapshot_path(volume, snapshot_id), None)
        with suppress(PermissionError, FileNotFoundError):
            subvolumes.remove(self.snapshot_path(volume, snapshot_id))
        with suppress(OSError):  # The directory stays if the volume has other snapshots.
            self._snapshots_of(volume).rmdir()

    @contextmanager
    def incoming(self) -> Iterator[Path]:
        """Yields an empty staging directory in the pool, and removes it with all its subvolumes after the block.

        Raises:
            VolumeError: the node cannot have a pool.
        """
        self.prepare()
        directory = self.path.resolve() / _STAGING / secrets.token_hex(8)
        directory.mkdir(mode=0o700)
        try:
            yield directory
        finally:
            try:
                subvolumes.remove(directory)
            except OSError as error:
                log.warning("volumes.leftover_kept", path=str(directory), reason=error)

    def _snapshots_of(self, volume: str) -> Path:
        if not VOLUME_NAME.match(volume):
            raise InvalidVolumeName(f"{volume[:100]!r} is not a valid volume name")
        return self.path.resolve() / _SNAPSHOTS / volume


def _require_safe_mount(path: Path) -> None:
    if subvolumes.lets_anyone_delete(path):
        why = "its btrfs is mounted with user_subvol_rm_allowed, so any container could delete every volume"
        raise VolumeError(why, "mount it without that option")


def _lay_out(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    directory.chmod(0o700)  # Keep other users out, because tasks can leave setuid executables and device nodes here.
    for name in (_STAGING, _SNAPSHOTS, _VOLUMES):
        (directory / name).mkdir(exist_ok=True)
    files.sync_tree(directory)


def _names(directory: Path) -> list[str]:
    try:
        return sorted(entry.name for entry in directory.iterdir())
    except FileNotFoundError:
        return []
