"""Creates, snapshots and deletes btrfs subvolumes with the ioctls from include/uapi/linux/btrfs.h.

Using ioctls means that no btrfs command has to be started while tasks are frozen for a snapshot. All functions block,
and raise OSError on failure.
"""

import ctypes
import errno
import fcntl
import os
import struct
import uuid
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from orch_images.files import opened_directory
from orch_kernel import KernelError, calls, mounts

_MAGIC: Final = 0x9123683E
#: The inode number of every subvolume's top directory.
_TOP_INODE: Final = 256

_RESIZE: Final = 0x50009403
_SYNC: Final = 0x9408
_SUBVOL_CREATE: Final = 0x5000940E
_TREE_SEARCH: Final = 0xD0009411
_INO_LOOKUP: Final = 0xD0009412
_SNAP_CREATE_V2: Final = 0x50009417
_SUBVOL_SETFLAGS: Final = 0x4008941A
_FS_INFO: Final = 0x8400941F
_SNAP_DESTROY_V2: Final = 0x5000943F

_VOLUME_ARGUMENTS: Final = struct.Struct("=q4088s")  # descriptor, name
_VOLUME_ARGUMENTS_V2: Final = struct.Struct("=q8xQ32x4040s")  # descriptor, flags, name or ID
_READ_ONLY: Final = 1 << 1
_BY_ID: Final = 1 << 4

#: The key of a tree search: the tree; the ranges of objects, offsets, transactions and types; the number of items.
_SEARCH_KEY: Final = struct.Struct("=QQQQQQQIII36x")
_SEARCH_HEADER: Final = struct.Struct("=16xQ4xI")  # offset, length
_ROOT_TREE: Final = 1
_ROOT_REF: Final = 156
_ROOT_REF_NAME_OFFSET: Final = 18
_ANY: Final = 2**64 - 1

_libc_ioctl: Final = calls.function("ioctl", ctypes.c_int, ctypes.c_ulong, ctypes.c_void_p, may_block=True)


class _Subvolume(NamedTuple):
    id: int
    name: bytes
    #: The inode of the directory that contains this subvolume, within the enclosing subvolume.
    directory_inode: int = 0


def is_btrfs(path: Path) -> bool:
    """Returns whether a path exists and is on btrfs."""
    try:
        return mounts.filesystem_magic(str(path)) & 0xFFFFFFFF == _MAGIC
    except KernelError:
        return False


def is_subvolume(path: Path) -> bool:
    """Returns whether a path on btrfs is a subvolume, and not a link to one."""
    return not path.is_symlink() and path.is_dir() and path.stat().st_ino == _TOP_INODE


def path_in_subvolume(directory: Path) -> str:
    """Returns a directory's path relative to the top of its btrfs subvolume, with a trailing slash.

    The top of the subvolume need not be mounted.
    """
    with opened_directory(directory) as descriptor:
        return os.fsdecode(_directory_path(descriptor, 0, os.fstat(descriptor).st_ino))


def create(path: Path) -> None:
    """Creates an empty subvolume."""
    with opened_directory(path.parent) as parent:
        _ioctl(parent, _SUBVOL_CREATE, bytearray(_VOLUME_ARGUMENTS.pack(0, os.fsencode(path.name))))


def snapshot(source: Path, path: Path, *, read_only: bool) -> None:
    """Creates a snapshot of a subvolume. It is on disk when this returns."""
    with opened_directory(source) as original, opened_directory(path.parent) as parent:
        arguments = _VOLUME_ARGUMENTS_V2.pack(original, _READ_ONLY if read_only else 0, os.fsencode(path.name))
        _ioctl(parent, _SNAP_CREATE_V2, bytearray(arguments))


def nested_name(path: Path) -> str:
    """Returns the name of one subvolume that is nested in the subvolume at `path`, or "" if there is none."""
    with opened_directory(path) as subvolume:
        child = _first_child(subvolume, _id_of(subvolume))
    return child.name.decode(errors="replace") if child else ""


def remove(path: Path) -> None:
    """Recursively removes a file, directory or subvolume on btrfs, including all subvolumes inside it.

    The kernel frees the space of the subvolumes later.
    """
    # Avoid recursion, because a received stream can nest directories deeper than Python's stack allows.
    waiting = [path]
    while waiting:
        path = waiting[-1]
        if path.is_symlink() or not path.is_dir():
            path.unlink(missing_ok=True)
        elif path.stat().st_ino == _TOP_INODE:
            _delete(path)
        elif children := list(path.iterdir()):
            waiting += children
            continue
        else:
            path.rmdir()
        waiting.pop()


def lets_anyone_delete(path: Path) -> bool:
    """Returns whether the btrfs file system at a path is mounted with ``user_subvol_rm_allowed``.

    With that option, root in any container can delete every subvolume.
    """
    with opened_directory(path) as directory:
        details = Path(f"/proc/self/fdinfo/{directory}").read_text()
    mount_id = details.partition("mnt_id:")[2].split()[0].encode()
    lines = (line.split(b" ") for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    return any(fields[0] == mount_id and b"user_subvol_rm_allowed" in fields[-1].split(b",") for fields in lines)


def free_bytes(path: Path) -> int:
    """Returns how many more bytes can be written to the btrfs file system at `path`.

    Unlike df(1), this accounts for written data that is still in memory, which can be gigabytes.
    """
    info = bytearray(1024)
    with opened_directory(path) as directory:
        fcntl.ioctl(directory, _FS_INFO, info)
        data = Path("/sys/fs/btrfs", str(uuid.UUID(bytes=bytes(info[16:32]))), "allocation/data")
        taken = 0
        with suppress(FileNotFoundError):  # If orchd runs in a container, there may be no sysfs.
            taken = sum(int((data / name).read_bytes()) for name in ("bytes_may_use", "bytes_reserved", "bytes_pinned"))
        found = os.statvfs(directory)
    return max(found.f_bavail * found.f_frsize - taken, 0)


def commit(path: Path) -> None:
    """Syncs a file system, and wakes the kernel's thread that frees deleted subvolumes."""
    with opened_directory(path) as directory:
        fcntl.ioctl(directory, _SYNC)


def fill_device(path: Path) -> None:
    """Enlarges a mounted file system to the size of its device."""
    with opened_directory(path) as directory:
        _ioctl(directory, _RESIZE, bytearray(_VOLUME_ARGUMENTS.pack(0, b"max")))


def _ioctl(descriptor: int, request: int, arguments: bytearray) -> None:
    """Calls an ioctl whose arguments are larger than 1024 bytes, and lets other threads run meanwhile.

    With such arguments, `fcntl.ioctl` holds the GIL. A snapshot on a busy disk would then stall all of orchd, including
    the renewal of its leases.
    """
    buffer = (ctypes.c_char * len(arguments)).from_buffer(arguments)
    if _libc_ioctl(descriptor, request, buffer) < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _delete(path: Path) -> None:
    """Deletes a subvolume, after deleting any subvolumes that a task has created inside it."""
    with opened_directory(path) as top:
        waiting = [_Subvolume(_id_of(top), b".")]
        with opened_directory(path.parent) as parent:
            while waiting:
                if child := _first_child(parent, waiting[-1].id):
                    waiting.append(child)
                    continue
                arguments = _VOLUME_ARGUMENTS_V2.pack(0, _BY_ID, struct.pack("=Q", waiting[-1].id))
                try:
                    _ioctl(parent, _SNAP_DESTROY_V2, bytearray(arguments))
                except OSError as error:
                    if error.errno != errno.EROFS or len(waiting) == 1:
                        raise
                    _make_writable(top, waiting[:-1])  # A task has made the enclosing subvolume read-only.
                    _ioctl(parent, _SNAP_DESTROY_V2, bytearray(arguments))
                waiting.pop()


def _make_writable(top: int, nested: Sequence[_Subvolume]) -> None:
    """Clears the read-only flag of the innermost subvolume in `nested`.

    Each subvolume in `nested` is inside the previous one, and `top` is a descriptor of the first.
    """
    descriptor = os.dup(top)
    try:
        for outer, inner in pairwise(nested):
            path = _directory_path(top, outer.id, inner.directory_inode) + inner.name
            previous, descriptor = descriptor, os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=descriptor)
            os.close(previous)
        fcntl.ioctl(descriptor, _SUBVOL_SETFLAGS, struct.pack("=Q", 0))
    finally:
        os.close(descriptor)


def _directory_path(file_system: int, subvolume_id: int, inode: int) -> bytes:
    """Returns the path of the directory with an inode number, relative to the top of its subvolume.

    `file_system` is any descriptor on the file system. A `subvolume_id` of 0 means that descriptor's subvolume.
    """
    arguments = bytearray(struct.pack("=QQ4080x", subvolume_id, inode))
    _ioctl(file_system, _INO_LOOKUP, arguments)
    return bytes(arguments[16:]).partition(b"\0")[0]


def _id_of(subvolume: int) -> int:
    arguments = bytearray(struct.pack("=QQ4080x", 0, _TOP_INODE))
    _ioctl(subvolume, _INO_LOOKUP, arguments)
    return int(struct.unpack_from("=Q", arguments)[0])


def _first_child(file_system: int, subvolume_id: int) -> _Subvolume | None:
    """Returns one of the subvolumes directly inside the given subvolume, or None if there is none.

    It searches btrfs's root tree, so no directory has to be read.
    """
    arguments = bytearray(4096)
    _SEARCH_KEY.pack_into(
        arguments, 0, _ROOT_TREE, subvolume_id, subvolume_id, 0, _ANY, 0, _ANY, _ROOT_REF, _ROOT_REF, 1
    )
    _ioctl(file_system, _TREE_SEARCH, arguments)
    if not _SEARCH_KEY.unpack_from(arguments)[-1]:
        return None
    child_id, length = _SEARCH_HEADER.unpack_from(arguments, _SEARCH_KEY.size)
    item = arguments[_SEARCH_KEY.size + _SEARCH_HEADER.size :][:length]
    return _Subvolume(child_id, bytes(item[_ROOT_REF_NAME_OFFSET:]), struct.unpack_from("=Q", item)[0])
