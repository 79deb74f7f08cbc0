"""Reads a file or directory that a deploy ships: lists it, and encodes it as a tar archive without following links."""

from __future__ import annotations

import hashlib
import os
import stat
import sys
import tarfile
from collections.abc import Generator, Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from orch_proto import defaults

#: Windows lacks O_NOFOLLOW, and only Windows has O_BINARY.
READ_FLAGS: Final = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
TAR_TYPES: Final = {stat.S_IFREG: tarfile.REGTYPE, stat.S_IFDIR: tarfile.DIRTYPE, stat.S_IFLNK: tarfile.SYMTYPE}
_EMPTY_DIRECTORY: Final = stat.S_IFDIR | 0o755
_EMPTY_FILE: Final = stat.S_IFREG | 0o644


class NotShippableError(Exception):
    """A file or directory cannot be shipped. The arguments are the reason and the advice."""


class Entry(NamedTuple):
    """A file, directory or symbolic link, as the container will see it."""

    #: The path below the shipped directory. It is ``.`` for the shipped file or directory itself.
    name: PurePosixPath
    #: The type and the permissions, as in `stat`.
    mode: int
    uid: int = 0
    gid: int = 0
    size_bytes: int = 0
    link_target: str = ""
    modified_unix_s: int = 0


def list_entries(source: str) -> list[Entry]:
    """Lists a file, or a directory and everything in it, with parents first. A missing path is an empty directory.

    Raises:
        NotShippableError: the content is too large, or includes a socket, pipe or device.
        OSError: a directory cannot be read.
    """
    if not os.path.exists(source):
        return [Entry(PurePosixPath(), _EMPTY_DIRECTORY)]
    entries = []
    size_bytes = 0
    pending = [(source, PurePosixPath())]
    while pending:
        path, name = pending.pop()
        entry = _entry(path, name)
        entries.append(entry)
        size_bytes += tarfile.BLOCKSIZE + entry.size_bytes
        if size_bytes > defaults.SHIPPED_BYTES:
            raise NotShippableError(
                f"it is larger than {defaults.SHIPPED_BYTES // defaults.MIB} MiB",
                "mount only the part that the service needs, or COPY it into the service's image; "
                "a directory that is mounted without :ro becomes a volume, which has no size limit",
            )
        if stat.S_ISDIR(entry.mode):
            pending += [(os.path.join(path, child), name / child) for child in sorted(os.listdir(path), reverse=True)]
    return entries


def _entry(path: str, name: PurePosixPath) -> Entry:
    status = os.lstat(path)
    mode, uid, gid = status.st_mode, status.st_uid, status.st_gid
    if stat.S_IFMT(mode) not in TAR_TYPES:
        advice = "to mount it from the node, write its absolute path there"
        raise NotShippableError(f"{path} is a socket, a pipe or a device", advice)
    # Docker Desktop lets every user of a container read the files. Windows has no permission bit for executables.
    if sys.platform in ("darwin", "win32"):
        is_executable = sys.platform == "win32" or stat.S_ISDIR(mode) or mode & stat.S_IXUSR
        mode = stat.S_IFMT(mode) | (0o755 if is_executable else 0o644)
        uid = gid = 0
    size_bytes = status.st_size if stat.S_ISREG(mode) else 0
    link_target = os.readlink(path).replace(os.sep, "/") if stat.S_ISLNK(mode) else ""
    return Entry(name, mode, uid, gid, size_bytes, link_target, int(status.st_mtime))


def with_mount_points(entries: Sequence[Entry], is_file_by_path: Mapping[PurePosixPath, bool]) -> list[Entry]:
    """Returns a directory's entries plus the mount points that it lacks, which a read-only mount cannot get later."""
    by_name = {entry.name: entry for entry in entries}
    for point, is_file in sorted(is_file_by_path.items()):
        for name in (*reversed(point.parents), point):
            mode = _EMPTY_FILE if is_file and name == point else _EMPTY_DIRECTORY
            entry = by_name.setdefault(name, Entry(name, mode))
            if not stat.S_ISDIR(entry.mode):
                break
    return list(by_name.values())


def content(source: str, entry: Entry) -> Iterator[bytes]:
    """Yields the content of an entry of `source` in chunks.

    Raises:
        NotShippableError: the file's size has changed since it was listed.
        OSError: the file cannot be read.
    """
    if not entry.size_bytes:
        return
    path = os.path.join(source, *entry.name.parts)
    left_bytes = entry.size_bytes
    with open(os.open(path, READ_FLAGS), "rb", buffering=0) as file:
        while left_bytes and (chunk := file.read(min(left_bytes, defaults.RELAY_CHUNK_BYTES))):
            left_bytes -= len(chunk)
            yield chunk
        if left_bytes or file.read(1):
            raise _changed()


def digest_of(source: str, entries: Sequence[Entry]) -> str:
    """Returns a hash of the entries' names, owners, modes and content. It raises the errors of `content`.

    Modification times are left out, so that a fresh checkout has the same digest.
    """
    digest = hashlib.sha256()
    for entry in entries:
        digest.update(_identity(entry))
        for chunk in content(source, entry):
            digest.update(chunk)
    return digest.hexdigest()


def archive(source: str, entries: Sequence[Entry], directory: str, expected_digest: str) -> Generator[bytes]:
    """Yields a tar archive that has the entries below `directory`, in chunks of about `RELAY_CHUNK_BYTES`.

    Raises:
        NotShippableError: the content no longer has `expected_digest`. The archive is then left incomplete.
        OSError: a file cannot be read.
    """
    digest = hashlib.sha256()
    buffer = bytearray()
    for entry in entries:
        digest.update(_identity(entry))
        buffer += _header(entry, directory)
        for chunk in content(source, entry):
            digest.update(chunk)
            buffer += chunk
            yield from _full_chunks(buffer)
        buffer += bytes(-entry.size_bytes % tarfile.BLOCKSIZE)
    if digest.hexdigest() != expected_digest:
        raise _changed()
    buffer += bytes(2 * tarfile.BLOCKSIZE)
    yield from _full_chunks(buffer)
    yield bytes(buffer)


def _full_chunks(buffer: bytearray) -> Iterator[bytes]:
    """Removes chunks from the start of a buffer and yields them, until at most one chunk is left."""
    while len(buffer) > defaults.RELAY_CHUNK_BYTES:
        yield bytes(buffer[: defaults.RELAY_CHUNK_BYTES])
        del buffer[: defaults.RELAY_CHUNK_BYTES]


def _identity(entry: Entry) -> bytes:
    return os.fsencode(f"{entry.name}\0{entry.mode} {entry.uid} {entry.gid} {entry.size_bytes} {entry.link_target}\0")


def _header(entry: Entry, directory: str) -> bytes:
    header = tarfile.TarInfo(str(directory / entry.name))
    header.type = TAR_TYPES[stat.S_IFMT(entry.mode)]
    header.mode = stat.S_IMODE(entry.mode)
    header.uid, header.gid = entry.uid, entry.gid
    header.size = entry.size_bytes
    header.linkname = entry.link_target
    # Web servers derive ETag and Last-Modified from this time, so a fixed time would hide edits from browsers.
    header.mtime = entry.modified_unix_s
    return header.tobuf(tarfile.PAX_FORMAT)


def _changed() -> NotShippableError:
    return NotShippableError("it changed while it was read", "stop the program that writes to it, and deploy again")
