"""Reads a volume's directory: measures it, packs it as a tar archive, or computes its fingerprint.

Tasks may change the directory meanwhile. Memory use grows only with the number of files that have several hard links.
"""

import errno
import hashlib
import os
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from orch_agent.volumes.errors import VolumeError
from orch_images.tar.reader import TarEntry, TarEntryKind
from orch_images.tar.sparse import Extent
from orch_images.tar.tree import TreeFile, as_hard_link, live_content, read_padded, walk
from orch_images.tar.writer import END_OF_ARCHIVE, encode_header, padding
from orch_kernel.mounts import RESOLVE_NO_SYMLINKS
from orch_kernel.untrusted_files import reopen_confined
from orch_proto import defaults

_CHUNK_BYTES: Final = defaults.RELAY_CHUNK_BYTES
_ZEROS: Final = bytes(_CHUNK_BYTES)
#: The most data extents that are recorded for a sparse file. If it has more, its smallest holes are stored as zeros.
_MAX_EXTENTS: Final = 100_000
_OPEN_DIRECTORY: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_DIRECTORY | os.O_CLOEXEC
_PORTABLE_XATTRS: Final = ("user.", "security.capability", "system.posix_acl_")
_PRIVILEGED_XATTRS: Final = ("trusted.", "security.NTACL")


def keeps_xattr(name: str, *, exact: bool) -> bool:
    """Returns whether an extended attribute is included when a volume is packed or unpacked.

    Attributes that an unprivileged task cannot set are included only with `exact`, which is set for a move.
    """
    return name.startswith(_PORTABLE_XATTRS) or (exact and name.startswith(_PRIVILEGED_XATTRS))


def is_device(entry: TarEntry) -> bool:
    """Returns whether a tar entry is a device node. An overlayfs whiteout, the character device 0:0, does not count."""
    is_whiteout = entry.kind is TarEntryKind.CHARACTER_DEVICE and entry.device == (0, 0)
    return entry.kind in (TarEntryKind.CHARACTER_DEVICE, TarEntryKind.BLOCK_DEVICE) and not is_whiteout


@dataclass(frozen=True, slots=True)
class _Found:
    file: TreeFile
    entry: TarEntry
    #: The file's descriptor, open for reading until the walk continues. -1 unless it is a regular file or a directory.
    descriptor: int = -1


def _opened_files(directory: str) -> Iterator[_Found]:
    """Walks a directory tree, and yields the directory and each file in it with a tar entry that describes it.

    Regular files and directories are open while they are yielded, and their entries include extended attributes and the
    data extents of sparse files.
    """
    top = os.open(directory, _OPEN_DIRECTORY)
    try:
        for file in walk(top, ".", is_sorted=False, is_live=True):
            if file.depth > defaults.VOLUME_DEPTH:
                why = f"{file.name[:200]}... is more than {defaults.VOLUME_DEPTH} directories deep"
                raise VolumeError(why, "move it further up")
            if file.kind in (TarEntryKind.FILE, TarEntryKind.DIRECTORY):
                yield from _opened(file)
            else:
                yield _Found(file, file.entry())
    finally:
        os.close(top)


def _opened(file: TreeFile) -> Iterator[_Found]:
    """Opens a regular file or a directory, and yields it once with its tar entry and descriptor.

    Yields nothing if the file has been removed meanwhile.
    """
    is_regular = file.kind is TarEntryKind.FILE
    try:
        if is_regular:
            descriptor = reopen_confined(file.parent, file.leaf, resolve=RESOLVE_NO_SYMLINKS)
        else:
            descriptor = file.open_directory()
    except FileNotFoundError:
        return
    try:
        # The helper has no /proc, so opening the file looked up its name again, and may have found another file.
        file.status = os.fstat(descriptor)
        extents = _extents(descriptor, file.status) if is_regular else ()
        yield _Found(file, file.entry(xattrs=_xattrs(descriptor), extents=extents), descriptor)
    finally:
        os.close(descriptor)


def remove_privileged_xattrs(path: str) -> None:
    """Removes the privileged extended attributes, trusted.* and security.NTACL, from a file.

    Only a move may copy these attributes. The file is accessed by its path, so it must be out of every task's reach.
    """
    try:
        for name in os.listxattr(path, follow_symlinks=False):
            if name.startswith(_PRIVILEGED_XATTRS):
                os.removexattr(path, name, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise


def _xattrs(descriptor: int) -> dict[str, bytes]:
    found = {}
    try:
        for name in sorted(os.listxattr(descriptor)):
            if keeps_xattr(name, exact=True):
                found[name] = os.getxattr(descriptor, name)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENODATA):
            raise
    return found


def _extents(descriptor: int, status: os.stat_result) -> tuple[Extent, ...]:
    """Returns the ranges of a file that contain data, leaving out the holes of a sparse file."""
    size = status.st_size
    if status.st_blocks * 512 >= size:
        return (Extent(0, size),)
    extents: list[Extent] = []
    end = smallest_hole = 0
    while end < size:
        try:
            start = min(os.lseek(descriptor, end, os.SEEK_DATA), size)
            hole = start - end
            end = min(os.lseek(descriptor, start, os.SEEK_HOLE), size)
        except OSError as error:
            if error.errno != errno.ENXIO:  # ENXIO means that the rest of the file is a hole.
                raise
            break
        if extents and hole < smallest_hole:
            start = extents.pop().offset
        extents.append(Extent(start, end - start))
        if len(extents) > _MAX_EXTENTS:
            # Start again, and store larger holes as data.
            extents = []
            end = 0
            smallest_hole = max(4 * smallest_hole, 16 * 1024)
    return tuple(extents)


def measure(directory: str) -> int:
    """Returns roughly how many bytes the files in a directory tree would take in an archive or on another disk."""
    total_bytes = 0
    waiting = [os.scandir(directory)]
    while waiting:
        child = next(waiting[-1], None)
        if child is None:
            waiting.pop()
            continue
        with suppress(OSError):  # The file may have been removed meanwhile.
            if child.is_dir(follow_symlinks=False):
                waiting.append(os.scandir(child.path))
            else:
                status = child.stat(follow_symlinks=False)
                stored_bytes = min(status.st_size, status.st_blocks * 512)
                total_bytes += stored_bytes // max(status.st_nlink, 1)  # Each hard link counts its share.
    return total_bytes


def pack(directory: str, write: Callable[[bytes], object], *, exact: bool, on_data: Callable[[int], None]) -> list[str]:
    """Writes a directory tree as a tar archive, and returns warnings about files that were left out or changed.

    The end-of-archive marker is written only after success.

    Args:
        directory: the tree to pack. Its entries are named ``./PATH``.
        write: receives the archive.
        exact: include device nodes and privileged attributes, which an import does not accept.
        on_data: called with the size of each chunk of file content.

    Raises:
        VolumeError, OSError: something cannot be read.
    """
    first_names: dict[tuple[int, int], tuple[str, int]] = {}
    problems: Counter[str] = Counter()
    for found in _opened_files(directory):
        entry, status = found.entry, found.file.status
        if is_device(entry) and not exact:
            problems["device nodes left out"] += 1
            continue
        if found.file.has_other_names:
            # A new file can reuse the inode number of a removed one, but not its change time.
            first, changed_ns = first_names.setdefault(_inode(found), (entry.name, status.st_ctime_ns))
            if first != entry.name and changed_ns == status.st_ctime_ns:
                write(encode_header(as_hard_link(replace(entry, xattrs={}), first)))
                continue
        kept = {name: value for name, value in entry.xattrs.items() if keeps_xattr(name, exact=exact)}
        if len(kept) < len(entry.xattrs):
            problems["files whose trusted.* or security.NTACL attributes were left out"] += 1
            entry = replace(entry, xattrs=kept)
        write(encode_header(entry))
        for data in live_content(found.descriptor, entry, _CHUNK_BYTES):
            write(data)
            on_data(len(data))
        if entry.extents:
            write(padding(sum(extent.size for extent in entry.extents)))
            if os.fstat(found.descriptor).st_mtime_ns != entry.mtime_ns:
                problems["files that changed while they were read"] += 1
    write(END_OF_ARCHIVE)
    return [f"{problem}: {count}" for problem, count in problems.items()]


def fingerprint(directory: str, on_data: Callable[[int], None], *, from_disk: bool = False) -> str:
    """Returns a checksum of all the names, metadata and content in a directory tree, to verify a copy of it.

    The checksum does not depend on the file system's directory order or block size.

    Args:
        directory: the tree.
        on_data: called with the size of each chunk of file content.
        from_disk: read the content from the disk instead of the page cache.

    Raises:
        VolumeError, OSError: something cannot be read.
    """
    total = 0  # A sum of digests does not depend on their order.
    linked: dict[tuple[int, int], bytes] = {}
    for found in _opened_files(directory):
        entry = found.entry
        content = linked.get(_inode(found))
        if content is not None:
            total += 1  # This makes a hard link's fingerprint differ from that of a copy.
        else:
            if from_disk and entry.extents:
                os.posix_fadvise(found.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            content = _content_checksum(found, on_data)
            if found.file.has_other_names:
                linked[_inode(found)] = content
        facts = (entry.name, entry.kind.value, entry.mode, entry.uid, entry.gid, entry.size, entry.mtime_ns)
        text = ascii((*facts, entry.target, entry.device, entry.xattrs, content))
        total += int.from_bytes(hashlib.sha256(text.encode()).digest())
    return f"{total % 2**256:064x}"


def _inode(found: _Found) -> tuple[int, int]:
    """Returns a file's (device, inode) pair, which identifies it among hard links.

    The inode number is not enough, because each btrfs subvolume has its own device number and reuses the inode numbers
    of other subvolumes.
    """
    return found.file.status.st_dev, found.file.status.st_ino


def _content_checksum(found: _Found, on_data: Callable[[int], None]) -> bytes:
    """Returns a checksum of a file's content that is the same whether its zeros are stored or are holes.

    It hashes the offset and CRC of each aligned chunk that is not all zeros, so holes need not be read.
    """
    digest = hashlib.sha256()
    end = 0
    for extent in found.entry.extents:
        start = max(end, extent.offset - extent.offset % _CHUNK_BYTES)
        for offset in range(start, extent.offset + extent.size, _CHUNK_BYTES):
            data = read_padded(found.descriptor, min(_CHUNK_BYTES, found.entry.size - offset), offset)
            if not _ZEROS.startswith(data):
                digest.update(b"%d:%d," % (offset, zlib.crc32(data)))
            end = offset + _CHUNK_BYTES
            on_data(len(data))
    return digest.digest()
