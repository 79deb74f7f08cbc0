"""Reads a local directory that fills a volume: measures it, takes its fingerprint, and streams it as a tar archive.

All functions block. They raise `OSError` for a file that cannot be read.
"""

import errno
import hashlib
import os
import sys
import tarfile
from collections.abc import Iterator
from typing import Final

from orch._relative_mounts import local_files
from orch._relative_mounts.local_files import FileChangedError, path_of
from orch_proto import defaults

#: A fingerprint covers the content of files up to this size, until it has read `_FINGERPRINT_BYTES` in all.
_SMALL_FILE_BYTES: Final = defaults.MIB
_FINGERPRINT_BYTES: Final = 32 * defaults.MIB


def _walk(directory: str, skipped: str = "") -> Iterator[tuple[tarfile.TarInfo, os.stat_result]]:
    """Like `local_files.walk`, but leaves out sockets, pipes and devices, and yields nothing for a missing path."""
    try:
        os.stat(directory)  # Unlike `os.path.exists`, this raises if a parent is unreadable.
    except FileNotFoundError:
        return
    yield from ((entry, status) for entry, status in local_files.walk(directory, skipped) if not entry.isdev())


def measure(directory: str) -> int | None:
    """Returns the size of a directory's files in bytes, or None if it is empty or missing. All must be readable."""
    entries = size_bytes = 0
    for entry, _ in _walk(directory):
        entries += 1
        size_bytes += entry.size
        path = path_of(directory, entry.name)
        if entry.isreg() and not os.access(path, os.R_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
    return size_bytes if entries > 1 else None


def fingerprint(directory: str) -> str:
    """Returns a short hash that changes when a directory is edited, or "" if it is missing or has no content.

    It is the same for every checkout, so it ignores times, owners, modes and ``.git``. It covers the names and sizes of
    all files, but only a limited amount of content, because every deploy takes it.
    """
    digest = hashlib.sha256()
    has_content = False
    left_bytes = _FINGERPRINT_BYTES
    for entry, _ in _walk(directory, skipped=".git"):
        if entry.isdir():
            continue
        has_content |= entry.size > 0 or entry.issym()
        digest.update(os.fsencode(f"{entry.name}\0{entry.size} {entry.linkname}\0"))
        if entry.size <= _SMALL_FILE_BYTES and left_bytes > 0:
            left_bytes -= max(entry.size, 4096)  # Opening a file costs time too.
            digest.update(b"".join(local_files.content(directory, entry)))
    return digest.hexdigest()[:32] if has_content else ""


def archive(directory: str) -> Iterator[bytes]:
    """Yields a tar archive of a directory, with its owners, modes and links. A missing directory gives an empty one.

    Raises:
        FileChangedError: something has changed, appeared or vanished meanwhile. The archive then lacks its end.
    """
    entries = _entries(directory) if any(_walk(directory)) else [local_files.empty_directory()]
    try:
        yield from local_files.archive(directory, entries)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise FileChangedError(error.filename) from error


def _entries(directory: str) -> Iterator[tarfile.TarInfo]:
    archived = hashlib.sha256()
    first_names: dict[tuple[int, int], str] = {}
    for entry, status in _walk(directory):
        archived.update(_version(entry.name, status))
        if entry.isdir() and sys.platform == "darwin":
            entry.mode |= (entry.mode & 0o044) >> 1  # Docker Desktop lets every user of a container create files.
        if entry.isreg() and status.st_nlink > 1:
            first_name = first_names.setdefault((status.st_dev, status.st_ino), entry.name)
            if first_name != entry.name:
                entry.type, entry.linkname, entry.size = tarfile.LNKTYPE, first_name, 0
        yield entry
    # A database is only consistent if all its files are from one moment, so the files are checked again at the end.
    present = hashlib.sha256()
    newest = 0, "."
    for entry, status in _walk(directory):
        present.update(_version(entry.name, status))
        newest = max(newest, (status.st_ctime_ns, entry.name))
    if present.digest() != archived.digest():
        raise FileChangedError(path_of(directory, newest[1]))


def _version(name: str, status: os.stat_result) -> bytes:
    return os.fsencode(f"{name}\0{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}\0")
