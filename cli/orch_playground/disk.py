"""A playground node's disk: a sparse ext4 image that is mounted on the node's state directory.

Having its own file system lets a node lose its unsynced data in a simulated power cut. `mount -o loop` sets the
autoclear flag, so the kernel frees the loop device together with the last mount.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import struct
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from orch import OrchError
from orch_playground import tools
from orch_playground.layout import NodeLayout
from orch_playground.processes import wait_until
from orch_support import loop_devices

if sys.platform != "win32":
    import fcntl

_MAX_BYTES: Final = 64 << 30
_RELEASE_TIMEOUT_S: Final = 2.0
_POOL: Final = "volumes/.pool"
_LOOPBACK_IMAGE: Final = "volumes/.pool.img"
_POOL_RELEASE_TIMEOUT_S: Final = 10.0
# include/uapi/linux/ext4.h
_EXT4_IOC_SHUTDOWN: Final = 0x8004587D
_EXT4_GOING_FLAGS_NOLOGFLUSH: Final = 2
# A sparse file reads as zeros, so nothing needs to be initialised.
_MKFS_OPTIONS: Final = (
    *("-q", "-m", "0", "-J", "size=32", "-O", "sparse_super2,^resize_inode"),
    *("-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard,num_backup_sb=0,packed_meta_blocks=1"),
)
# Without noauto_da_alloc, ext4 hides a missing sync before a rename. Other file systems do not.
_MOUNT_OPTIONS: Final = "loop,noinit_itable,noauto_da_alloc"


def create(node: NodeLayout) -> None:
    """Creates and mounts the node's disk.

    Raises:
        OrchError: The host lacks loop devices, ext4 or mkfs.ext4. The node can still use a plain directory.
    """
    node.disk_image.touch(mode=0o600, exist_ok=False)
    try:
        os.truncate(node.disk_image, min(_MAX_BYTES, shutil.disk_usage(node.disk_image).free))
        tools.run("mkfs.ext4", *_MKFS_OPTIONS, str(node.disk_image))
        mount(node)
    except OrchError:
        node.disk_image.unlink()
        raise


def mount(node: NodeLayout) -> None:
    """Mounts the node's disk, unless it is mounted or the node has none.

    Raises:
        OrchError: The mount failed.
    """
    if not node.disk_image.exists() or node.state_dir.is_mount():
        return
    node.state_dir.mkdir(exist_ok=True)
    tools.run("mount", "-t", "ext4", "-o", _MOUNT_OPTIONS, str(node.disk_image), str(node.state_dir))
    # The daemon's log lives outside the disk: its last lines matter most after a power cut.
    with contextlib.suppress(FileExistsError):
        node.log_file.symlink_to(node.disk_image.with_suffix(".log"))


def drop_unsynced_data(node: NodeLayout) -> None:
    """Discards the data that a playground node has not synced to its disk, as a power cut would.

    It shuts the node's ext4 file system down without flushing its data or journal. It does nothing if the node has no
    disk image, and never touches any other file system.
    """
    try:
        descriptor = os.open(node.state_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError:
        return
    try:
        device = os.fstat(descriptor).st_dev
        if _is_disk_of(node, Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")):
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _EXT4_GOING_FLAGS_NOLOGFLUSH))
    finally:
        os.close(descriptor)


def sync(node: NodeLayout) -> None:
    """Flushes all pending writes to a playground node's disk and btrfs pool, as an orderly shutdown does."""
    for point in (node.state_dir / _POOL, node.state_dir):
        if point.is_mount():
            tools.attempt("sync", "--file-system", str(point))


@contextlib.contextmanager
def removing_pool_devices(nodes: Iterable[NodeLayout]) -> Iterator[None]:
    """Wraps a block that unmounts the nodes' btrfs pools, and removes the pools' loop devices after it."""
    files = (node.state_dir / _LOOPBACK_IMAGE for node in nodes)
    names = {
        device.name for file in files for device in Path("/sys/block").glob("loop*") if _is_backed_by(file, device)
    }

    def remove() -> bool:
        loop_devices.remove_unused()
        return not any(Path("/sys/block", name).exists() for name in names)

    yield
    wait_until(remove, _POOL_RELEASE_TIMEOUT_S)


def remount(node: NodeLayout) -> None:
    """Mounts a node's disk again after a simulated power cut, which replays the file system's journal.

    The disk must have been shut down and unmounted first.

    Raises:
        OrchError: The mount failed.
    """
    if not node.disk_image.exists():
        return
    with contextlib.suppress(OSError):
        node.state_dir.rmdir()  # also detaches the copies of the mount in other mount namespaces
    wait_until(lambda: not _is_attached(node), _RELEASE_TIMEOUT_S)
    if _is_attached(node):
        # Something still has the old file system open, such as a shell in the directory. Let it keep the old image.
        copy = node.disk_image.with_suffix(".copy")
        tools.run("cp", "--sparse=always", str(node.disk_image), str(copy))
        copy.rename(node.disk_image)
    mount(node)


def _is_attached(node: NodeLayout) -> bool:
    return any(_is_disk_of(node, device) for device in Path("/sys/block").glob("loop*"))


def _is_backed_by(file: Path, device: Path) -> bool:
    try:
        return (device / "loop/backing_file").read_bytes() == os.fsencode(os.path.realpath(file)) + b"\n"
    except OSError:
        return False


def _is_disk_of(node: NodeLayout, device: Path) -> bool:
    try:
        return node.disk_image.samefile(os.fsdecode((device / "loop/backing_file").read_bytes().rstrip(b"\n")))
    except OSError:
        return False
