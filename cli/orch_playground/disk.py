"""A playground node's disk: a sparse ext4 image that is mounted on the node's state directory.

Having its own file system lets a node lose its unsynced data in a simulated power cut, and lets its disk fail.
`mount -o loop` sets the autoclear flag, so the kernel frees the loop device together with the last mount.
"""

import contextlib
import os
import shutil
import struct
import sys
from collections.abc import Iterable, Iterator
from enum import StrEnum
from pathlib import Path
from typing import Final

from orch import FailedPrecondition, OrchError
from orch_playground import cleanup, tools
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
_MOUNT_OPTIONS: Final = "loop,noinit_itable,noauto_da_alloc,errors=remount-ro"


class State(StrEnum):
    """The condition of a node's disk."""

    OK = "ok"
    #: Reads and writes fail with an I/O error.
    DEAD = "dead"
    #: Writes fail, as they do after the kernel has found an error in the file system.
    READ_ONLY = "read-only"
    #: Writes block until the disk is healed.
    HANG = "hang"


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
    if _own_device(node) is None:
        return
    descriptor = os.open(node.state_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _EXT4_GOING_FLAGS_NOLOGFLUSH))
    finally:
        os.close(descriptor)


def state_of(node: NodeLayout) -> State:
    """Returns the condition of a node's disk. A power cut resets it, because it clears the node's run directory."""
    try:
        return State(node.disk_state_file.read_text(encoding="ascii"))
    except FileNotFoundError:
        return State.OK


def fail(node: NodeLayout, state: State) -> None:
    """Breaks a running node's disk, and with it the btrfs pool that is stored on the disk.

    Raises:
        FailedPrecondition: The node is off, has no disk of its own, or its disk has already failed.
    """
    what = f"cannot break the disk of {node.hostname}"
    device = _own_device(node)
    if device is None:
        raise FailedPrecondition(what, "the node uses a plain directory", "create the playground without --no-disks")
    if not node.run_dir.exists():
        raise FailedPrecondition(what, "the node is off", "start it first")
    if state_of(node) != State.OK:
        raise FailedPrecondition(what, "it has already failed", "set it to ok first")
    node.disk_state_file.write_text(state, encoding="ascii")
    if state == State.DEAD:
        drop_unsynced_data(node)
    elif state == State.READ_ONLY:
        Path("/sys/fs/ext4", device.name, "trigger_fs_error").write_text("orch playground", encoding="ascii")
    else:
        # Freeze the pool first, because freezing it writes to the disk.
        for point in reversed(_own_mounts(node)):
            tools.run("fsfreeze", "--freeze", str(point))


def thaw(node: NodeLayout) -> None:
    """Ends a hang of the node's disk, if there is one. A process that waits for the disk cannot even be killed."""
    if state_of(node) == State.HANG:
        for point in _own_mounts(node):
            tools.attempt("fsfreeze", "--unfreeze", str(point))
        node.disk_state_file.unlink()


def _own_mounts(node: NodeLayout) -> list[Path]:
    """Returns the mount points of the node's disk and then of its pool, if they are on the node's own images."""
    if _own_device(node) is None:
        return []
    pool = node.state_dir / _POOL
    device = cleanup.device_mounted_at(pool)
    if device and _is_backed_by(node.state_dir / _LOOPBACK_IMAGE, device):
        return [node.state_dir, pool]
    return [node.state_dir]


def _own_device(node: NodeLayout) -> Path | None:
    """Returns the sysfs directory of the device at the node's state directory, if that device is the node's disk."""
    device = cleanup.device_mounted_at(node.state_dir)
    return device if device and _is_disk_of(node, device) else None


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
