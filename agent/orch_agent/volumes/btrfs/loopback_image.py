"""The loopback image: a btrfs file system in a file, for a node that has no btrfs file system of its own.

The file is never sparse, because btrfs stays broken if it cannot write a block when the host's disk is full.
"""

import errno
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from orch_agent.volumes.btrfs import subvolumes
from orch_agent.volumes.btrfs.requirements import PROGRAM_PATH
from orch_kernel import KernelError, mounts
from orch_proto import defaults
from orch_support import loop_devices
from orch_support.state_files import sync_directory

# MS_NOATIME. Without it, merely reading a file would add changes to the next snapshot.
_NO_ACCESS_TIMES: Final = 1 << 10
_SMALLEST_BYTES: Final = 256 * defaults.MIB
_STEP_BYTES: Final = 16 * defaults.MIB


class LoopbackImage:
    """Creates, mounts and grows the btrfs image file at `path`, whose mount point is `point`.

    All methods block, and raise OSError on failure.
    """

    def __init__(self, path: Path, point: Path) -> None:
        self.path = path
        self._point = point

    def create(self, size_bytes: int) -> None:
        """Creates and formats the image file with `size_bytes`, or with less if the host cannot spare that much."""
        new = self.path.with_suffix(".new")
        new.unlink(missing_ok=True)
        size_bytes = min(size_bytes, self.spare_bytes()) // _STEP_BYTES * _STEP_BYTES
        if size_bytes < _SMALLEST_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        try:
            new.touch(mode=0o600)
            _allocate(new, size_bytes)
            # Without --nodiscard, mkfs would free the blocks that were just preallocated.
            command = ["mkfs.btrfs", "--quiet", "--nodiscard", "--metadata=single", "--label=orch-pool", str(new)]
            made = subprocess.run(command, env={"PATH": PROGRAM_PATH}, capture_output=True, text=True, check=False)
            if made.returncode:
                raise OSError(f"mkfs.btrfs failed: {' '.join(made.stderr.split())}")
            new.rename(self.path)
        finally:
            new.unlink(missing_ok=True)
        sync_directory(self.path.parent)

    def is_mounted(self) -> bool:
        """Returns whether a file system is mounted at the image's mount point."""
        return self._point.is_mount()

    def mount(self) -> None:
        """Attaches the image file to a loop device and mounts it."""
        self._point.mkdir(mode=0o700, exist_ok=True)
        try:
            with loop_devices.attached(self.path) as device:
                mounts.mount(str(device), str(self._point), "btrfs", _NO_ACCESS_TIMES, "nodiscard")
        except KernelError as error:
            raise OSError(error.number, os.strerror(error.number)) from error
        finally:
            loop_devices.remove_unused()

    def unmount(self) -> None:
        """Unmounts the image file, and removes its loop device unless something still uses the device."""
        try:
            if self.is_mounted():
                mounts.unmount(str(self._point))
        except KernelError as error:
            raise OSError(error.number, os.strerror(error.number)) from error
        loop_devices.remove_unused()

    def spare_bytes(self) -> int:
        """Returns how many bytes of the host's free disk space the image file may still take.

        A reserve is left for the host's container images, logs and the cluster's state.
        """
        disk = shutil.disk_usage(self.path.parent)
        return max(disk.free - min(defaults.POOL_HOST_RESERVE_BYTES, disk.total // 20), 0)

    def grow(self, added_bytes: int) -> None:
        """Enlarges the image file and its mounted file system by about `added_bytes`, or by what the host can spare.

        If an earlier enlargement was interrupted, this call completes that one instead.
        """
        size_bytes = self.path.stat().st_size
        if size_bytes - shutil.disk_usage(self._point).total < _STEP_BYTES:
            added_bytes = min(added_bytes + _STEP_BYTES, self.spare_bytes()) // _STEP_BYTES * _STEP_BYTES
            if not added_bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            size_bytes += added_bytes
        _allocate(self.path, size_bytes)
        loop_devices.update_size(self.path)
        subvolumes.fill_device(self._point)


def _allocate(path: Path, size_bytes: int) -> None:
    """Extends a file to `size_bytes` and preallocates all its blocks, including any holes that copying it has left."""
    with path.open("r+b") as file:
        status = os.fstat(file.fileno())
        start = status.st_size if status.st_blocks * 512 >= status.st_size else 0
        if start < size_bytes:
            os.posix_fallocate(file.fileno(), start, size_bytes - start)
        # Persist the new size, because btrfs refuses to mount a device that has become shorter after a power cut.
        os.fsync(file.fileno())
