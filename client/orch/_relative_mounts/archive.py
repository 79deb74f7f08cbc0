"""Reads a local directory that fills a volume: measures it, takes its fingerprint, and streams it as a tar archive.

All functions block. They raise `OSError` for a file that cannot be read.
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
import sys
import tarfile
from collections.abc import Generator, Iterator
from typing import Final

from orch._relative_mounts.shipped_files import READ_FLAGS, TAR_TYPES
from orch_proto import defaults

#: A fingerprint covers the content of files up to this size, until it has read `_FINGERPRINT_BYTES` in all.
_SMALL_FILE_BYTES: Final = defaults.MIB
_FINGERPRINT_BYTES: Final = 32 * defaults.MIB
_END_OF_ARCHIVE: Final = bytes(2 * tarfile.BLOCKSIZE)


class DirectoryChangedError(Exception):
    """Raised with the path of a file or directory that has changed while it was archived."""


def _walk(directory: str, skipped: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yields the path and status of a directory and of all that it contains, depth first and in a fixed order.

    Sockets, FIFOs, devices and entries with the name `skipped` are left out. Links inside it are not followed.
    """
    pending = [os.path.join(directory, ".")]
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        if stat.S_IFMT(status.st_mode) in TAR_TYPES:
            yield os.path.normpath(path), status
        if stat.S_ISDIR(status.st_mode):
            pending += [os.path.join(path, name) for name in sorted(os.listdir(path), reverse=True) if name != skipped]


def _is_missing(directory: str) -> bool:
    """Returns whether a directory does not exist. Unlike `os.path.exists`, it raises if a parent is unreadable."""
    try:
        os.stat(directory)
    except FileNotFoundError:
        return True
    return False


def measure(directory: str) -> int | None:
    """Returns the size of a directory's files in bytes, or None if it is empty or missing. All must be readable."""
    if _is_missing(directory):
        return None
    entries = size_bytes = 0
    for path, status in _walk(directory):
        entries += 1
        if stat.S_ISREG(status.st_mode):
            size_bytes += status.st_size
            if not os.access(path, os.R_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
    return size_bytes if entries > 1 else None


def fingerprint(directory: str) -> str:
    """Returns a short hash that changes when a directory is edited, or "" if it is missing or has no content.

    It is the same for every checkout, so it ignores times, owners, modes and ``.git``. It covers the names and sizes of
    all files, but only a limited amount of content, because every deploy takes it.
    """
    if _is_missing(directory):
        return ""
    digest = hashlib.sha256()
    has_content = False
    left_bytes = _FINGERPRINT_BYTES
    for path, status in _walk(directory, skipped=".git"):
        if stat.S_ISDIR(status.st_mode):
            continue
        has_content |= status.st_size > 0
        digest.update(os.fsencode(f"{path.removeprefix(directory)}\0{status.st_size}\0"))
        if stat.S_ISLNK(status.st_mode):
            digest.update(os.fsencode(os.readlink(path)))
        elif status.st_size <= _SMALL_FILE_BYTES and left_bytes > 0:
            left_bytes -= max(status.st_size, 4096)  # Opening a file costs time too.
            digest.update(b"".join(_content(path, status.st_size)))
    return digest.hexdigest()[:32] if has_content else ""


def archive(directory: str) -> Generator[bytes]:
    """Yields a tar archive of a directory in chunks, with its owners, modes and links.

    A missing directory gives an empty one that belongs to root, as Docker would create it.

    Raises:
        DirectoryChangedError: something has changed, appeared or vanished meanwhile. The archive then lacks its end.
    """
    if _is_missing(directory):
        root = tarfile.TarInfo(".")
        root.type, root.mode = tarfile.DIRTYPE, 0o755
        yield root.tobuf() + _END_OF_ARCHIVE
        return
    chunk = bytearray()
    try:
        for piece in _entries(directory):
            chunk += piece
            if len(chunk) >= defaults.RELAY_CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    except (FileNotFoundError, NotADirectoryError) as error:
        raise DirectoryChangedError(error.filename) from error
    yield bytes(chunk) + _END_OF_ARCHIVE


def _entries(directory: str) -> Iterator[bytes]:
    archived = hashlib.sha256()
    first_names: dict[tuple[int, int], str] = {}
    for path, status in _walk(directory):
        archived.update(_version(path, status))
        entry = tarfile.TarInfo(os.path.relpath(path, directory).replace(os.sep, "/"))
        entry.type, entry.mode = TAR_TYPES[stat.S_IFMT(status.st_mode)], stat.S_IMODE(status.st_mode)
        entry.uid, entry.gid, entry.mtime = status.st_uid, status.st_gid, int(status.st_mtime)
        if entry.isdir() and sys.platform == "darwin":
            entry.mode |= (entry.mode & 0o044) >> 1  # Docker Desktop lets every user of a container create files.
        inode = status.st_dev, status.st_ino
        if entry.issym():
            entry.linkname = os.readlink(path)
        elif entry.isreg() and inode in first_names:
            entry.type, entry.linkname = tarfile.LNKTYPE, first_names[inode]
        elif entry.isreg():
            entry.size = status.st_size
            if status.st_nlink > 1:
                first_names[inode] = entry.name
        yield entry.tobuf(tarfile.PAX_FORMAT)
        if entry.isreg():
            yield from _content(path, entry.size)
            yield bytes(-entry.size % tarfile.BLOCKSIZE)
    # A database is only consistent if all its files are from one moment, so the files are checked again at the end.
    present = hashlib.sha256()
    newest = 0, directory
    for path, status in _walk(directory):
        present.update(_version(path, status))
        newest = max(newest, (status.st_ctime_ns, path))
    if present.digest() != archived.digest():
        raise DirectoryChangedError(newest[1])


def _version(path: str, status: os.stat_result) -> bytes:
    return os.fsencode(f"{path}\0{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}\0")


def _content(path: str, size_bytes: int) -> Iterator[bytes]:
    with open(os.open(path, READ_FLAGS), "rb") as file:
        while size_bytes:
            data = file.read(min(size_bytes, defaults.RELAY_CHUNK_BYTES))
            if not data:
                raise DirectoryChangedError(path)
            size_bytes -= len(data)
            yield data
