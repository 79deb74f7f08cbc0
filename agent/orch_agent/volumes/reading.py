"""Reads a volume's directory: measures it, packs it as a tar archive, or computes its fingerprint.

Tasks may change the directory meanwhile, so it is walked by descriptor and no link is followed. Memory grows only with
the number of files that have several names.
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from orch_agent.volumes.store import VolumeError
from orch_images.tar.reader import TarEntry, TarEntryKind
from orch_images.tar.sparse import Extent
from orch_images.tar.writer import END_OF_ARCHIVE, encode_header, padding
from orch_kernel.mounts import RESOLVE_NO_SYMLINKS
from orch_kernel.untrusted_files import open_confined
from orch_proto import defaults

_CHUNK_BYTES: Final = defaults.RELAY_CHUNK_BYTES
_ZEROS: Final = bytes(_CHUNK_BYTES)
#: Bounds the map of a sparse file. Beyond it, the smallest holes are stored as zeros.
_MAX_EXTENTS: Final = 100_000
_OPEN_DIRECTORY: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_DIRECTORY | os.O_CLOEXEC
_PORTABLE_XATTRS: Final = ("user.", "security.capability", "system.posix_acl_")
_PRIVILEGED_XATTRS: Final = ("trusted.", "security.NTACL")
_KINDS: Final = {
    stat.S_IFREG: TarEntryKind.FILE,
    stat.S_IFDIR: TarEntryKind.DIRECTORY,
    stat.S_IFLNK: TarEntryKind.SYMLINK,
    stat.S_IFIFO: TarEntryKind.FIFO,
    stat.S_IFCHR: TarEntryKind.CHARACTER_DEVICE,
    stat.S_IFBLK: TarEntryKind.BLOCK_DEVICE,
}


def keeps_xattr(name: str, *, exact: bool) -> bool:
    """Returns whether an attribute is copied. Only a move copies those that an unprivileged task cannot set."""
    return name.startswith(_PORTABLE_XATTRS) or (exact and name.startswith(_PRIVILEGED_XATTRS))


def is_device(entry: TarEntry) -> bool:
    """Returns whether an entry is a device node. The whiteouts of overlayfs only look like one."""
    is_whiteout = entry.kind is TarEntryKind.CHARACTER_DEVICE and entry.device == (0, 0)
    return entry.kind in (TarEntryKind.CHARACTER_DEVICE, TarEntryKind.BLOCK_DEVICE) and not is_whiteout


@dataclass(frozen=True, slots=True)
class _Found:
    entry: TarEntry
    status: os.stat_result
    #: Open until the walk continues; -1 unless it is a file or a directory.
    descriptor: int = -1

    @property
    def has_other_names(self) -> bool:
        return self.status.st_nlink > 1 and self.entry.kind is not TarEntryKind.DIRECTORY


def _walk(parent: int | None, name: str, path: str = ".", depth: int = 0) -> Iterator[_Found]:
    """Yields an entry and everything below it, parents first. Sockets hold no data and are left out."""
    if depth > defaults.VOLUME_DEPTH:
        raise VolumeError(f"{path[:200]}... is more than {defaults.VOLUME_DEPTH} directories deep; move it further up")
    try:
        status = os.stat(name, dir_fd=parent, follow_symlinks=False)
        target = os.readlink(name, dir_fd=parent) if stat.S_ISLNK(status.st_mode) else ""
        descriptor = -1
        if parent is None or stat.S_ISDIR(status.st_mode):
            descriptor = os.open(name, _OPEN_DIRECTORY, dir_fd=parent)
        elif stat.S_ISREG(status.st_mode):
            descriptor = open_confined(parent, name, resolve=RESOLVE_NO_SYMLINKS)
    except FileNotFoundError:
        if parent is None:
            raise
        return  # removed since the listing
    if descriptor < 0:
        if not stat.S_ISSOCK(status.st_mode):
            yield _Found(_entry(path, status, target=target), status)
        return
    try:
        status = os.fstat(descriptor)
        yield _Found(_entry(path, status, descriptor), status, descriptor)
        if stat.S_ISDIR(status.st_mode):
            with os.scandir(descriptor) as children:
                for child in children:
                    yield from _walk(descriptor, child.name, f"{path}/{child.name}", depth + 1)
    finally:
        os.close(descriptor)


def _entry(path: str, status: os.stat_result, descriptor: int = -1, target: str = "") -> TarEntry:
    is_file = stat.S_ISREG(status.st_mode)
    return TarEntry(
        name=path,
        kind=_KINDS[stat.S_IFMT(status.st_mode)],
        mode=stat.S_IMODE(status.st_mode),
        uid=status.st_uid,
        gid=status.st_gid,
        size=status.st_size if is_file else 0,
        mtime_ns=status.st_mtime_ns,
        target=target,
        device=(os.major(status.st_rdev), os.minor(status.st_rdev)),
        xattrs=_xattrs(descriptor) if descriptor >= 0 else {},
        extents=_extents(descriptor, status) if is_file else (),
    )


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
    """Returns the parts of a file that hold data."""
    size = status.st_size
    if status.st_blocks * 512 >= size:
        return (Extent(0, size),)
    extents: list[Extent] = []
    end = smallest_hole = 0
    while end < size:
        try:
            start = min(os.lseek(descriptor, end, os.SEEK_DATA), size)
            hole, end = start - end, min(os.lseek(descriptor, start, os.SEEK_HOLE), size)
        except OSError as error:
            if error.errno != errno.ENXIO:  # the rest is a hole
                raise
            break
        if extents and hole < smallest_hole:
            start = extents.pop().offset
        extents.append(Extent(start, end - start))
        if len(extents) > _MAX_EXTENTS:
            extents, end, smallest_hole = [], 0, max(4 * smallest_hole, 16 * 1024)
    return tuple(extents)


def measure(directory: str) -> int:
    """Returns roughly how many bytes the files take in an archive or on another disk."""
    total_bytes, waiting = 0, [os.scandir(directory)]
    while waiting:
        if (child := next(waiting[-1], None)) is None:
            waiting.pop()
            continue
        with suppress(OSError):  # removed meanwhile
            if child.is_dir(follow_symlinks=False):
                waiting.append(os.scandir(child.path))
            else:
                status = child.stat(follow_symlinks=False)
                total_bytes += min(status.st_size, status.st_blocks * 512) // max(status.st_nlink, 1)
    return total_bytes


def pack(directory: str, write: Callable[[bytes], object], *, exact: bool, on_data: Callable[[int], None]) -> list[str]:
    """Writes a directory as a tar archive, and returns warnings. The end marker is written only after success.

    Args:
        directory: its entries are named ``./PATH``.
        write: receives the archive.
        exact: include device nodes and privileged attributes, which an import does not accept.
        on_data: called with the size of each chunk of file content.

    Raises:
        VolumeError, OSError: something cannot be read.
    """
    first_names: dict[int, tuple[str, int]] = {}
    problems: Counter[str] = Counter()
    for found in _walk(None, directory):
        entry, status = found.entry, found.status
        if is_device(entry) and not exact:
            problems["device nodes left out"] += 1
            continue
        if found.has_other_names:
            # A new file can reuse the inode number of a removed one, but not its change time.
            first, changed_ns = first_names.setdefault(status.st_ino, (entry.name, status.st_ctime_ns))
            if first != entry.name and changed_ns == status.st_ctime_ns:
                link = replace(entry, kind=TarEntryKind.HARD_LINK, target=first, size=0, extents=(), xattrs={})
                write(encode_header(link))
                continue
        kept = {name: value for name, value in entry.xattrs.items() if keeps_xattr(name, exact=exact)}
        if len(kept) < len(entry.xattrs):
            problems["files whose trusted.* or security.NTACL attributes were left out"] += 1
            entry = replace(entry, xattrs=kept)
        write(encode_header(entry))
        for extent in entry.extents:
            for offset in range(extent.offset, end := extent.offset + extent.size, _CHUNK_BYTES):
                size = min(_CHUNK_BYTES, end - offset)
                write(_read(found.descriptor, size, offset))
                on_data(size)
        if entry.extents:
            write(padding(sum(extent.size for extent in entry.extents)))
            if os.fstat(found.descriptor).st_mtime_ns != entry.mtime_ns:
                problems["files that changed while they were read"] += 1
    write(END_OF_ARCHIVE)
    return [f"{problem}: {count}" for problem, count in problems.items()]


def _read(descriptor: int, size: int, offset: int) -> bytes:
    """Reads exactly `size` bytes. A file that has shrunk is filled up with zeros, as its header is already written."""
    data = os.pread(descriptor, size, offset)
    while len(data) < size and (more := os.pread(descriptor, size - len(data), offset + len(data))):
        data += more
    return data.ljust(size, b"\0")


def fingerprint(directory: str, on_data: Callable[[int], None], *, from_disk: bool = False) -> str:
    """Returns a checksum of all names, metadata and content, regardless of the file system's order and block size.

    Args:
        directory: the tree.
        on_data: called with the size of each chunk of file content.
        from_disk: do not use cached content.

    Raises:
        VolumeError, OSError: something cannot be read.
    """
    total = 0
    linked: dict[int, bytes] = {}
    for found in _walk(None, directory):
        entry = found.entry
        if (content := linked.get(found.status.st_ino)) is not None:
            total += 1  # tells hard links from copies
        else:
            if from_disk and entry.extents:
                os.posix_fadvise(found.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            content = _content_checksum(found, on_data)
            if found.has_other_names:
                linked[found.status.st_ino] = content
        facts = (entry.name, entry.kind.value, entry.mode, entry.uid, entry.gid, entry.size, entry.mtime_ns)
        text = ascii((*facts, entry.target, entry.device, entry.xattrs, content))
        total += int.from_bytes(hashlib.sha256(text.encode()).digest())
    return f"{total % 2**256:064x}"


def _content_checksum(found: _Found, on_data: Callable[[int], None]) -> bytes:
    """Digests the CRC of each aligned chunk that is not all zeros, so that holes need not be read."""
    digest, end = hashlib.sha256(), 0
    for extent in found.entry.extents:
        start = max(end, extent.offset - extent.offset % _CHUNK_BYTES)
        for offset in range(start, extent.offset + extent.size, _CHUNK_BYTES):
            data = _read(found.descriptor, min(_CHUNK_BYTES, found.entry.size - offset), offset)
            if not _ZEROS.startswith(data):
                digest.update(b"%d:%d," % (offset, zlib.crc32(data)))
            end = offset + _CHUNK_BYTES
            on_data(len(data))
    return digest.digest()
