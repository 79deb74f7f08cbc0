"""Reads a file or directory that a deploy ships: lists it, hashes it, and streams it as a tar archive."""

import hashlib
import os
import stat
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from tarfile import BLOCKSIZE, TarInfo

from orch._relative_mounts import local_files
from orch_proto import defaults


class NotShippableError(Exception):
    """A file or directory cannot be shipped. The arguments are the reason and the advice."""


def list_entries(source: str) -> list[TarInfo]:
    """Lists a file, or a directory and everything in it, as a container will see it. A missing path is a directory.

    Raises:
        NotShippableError: the content is too large, or includes a socket, pipe or device.
        OSError: a directory cannot be read.
    """
    if not os.path.exists(source):
        return [local_files.empty_directory()]
    entries = []
    size_bytes = 0
    for entry, _ in local_files.walk(source):
        if entry.isdev():
            why = f"{local_files.path_of(source, entry.name)} is a socket, a pipe or a device"
            raise NotShippableError(why, "to mount it from the node, write its absolute path there")
        size_bytes += BLOCKSIZE + entry.size
        if size_bytes > defaults.SHIPPED_BYTES:
            raise NotShippableError(
                f"it is larger than {defaults.SHIPPED_BYTES // defaults.MIB} MiB",
                "mount only the part that the service needs, or COPY it into the service's image; "
                "a directory that is mounted without :ro becomes a volume, which has no size limit",
            )
        # Docker Desktop lets every user of a container read the files. Windows has no permission bit for executables.
        if sys.platform in ("darwin", "win32"):
            is_executable = sys.platform == "win32" or entry.isdir() or entry.mode & stat.S_IXUSR
            entry.mode = 0o755 if is_executable else 0o644
            entry.uid = entry.gid = 0
        entries.append(entry)
    return entries


def with_mount_points(entries: Sequence[TarInfo], is_file_by_path: Mapping[PurePosixPath, bool]) -> list[TarInfo]:
    """Returns a directory's entries plus the mount points that it lacks, which a read-only mount cannot get later."""
    by_name = {entry.name: entry for entry in entries}
    for point, is_file in sorted(is_file_by_path.items()):
        for path in (*reversed(point.parents), point):
            empty = TarInfo(str(path)) if is_file and path == point else local_files.empty_directory(str(path))
            if not by_name.setdefault(empty.name, empty).isdir():
                break
    return list(by_name.values())


def digest_of(source: str, entries: Sequence[TarInfo]) -> str:
    """Returns a hash of the entries' names, owners, modes and content.

    Modification times are left out, so that a fresh checkout has the same digest. They are shipped all the same,
    because web servers derive ETag and Last-Modified from them.
    """
    digest = hashlib.sha256()
    for entry in entries:
        digest.update(_identity(entry))
        for chunk in local_files.content(source, entry):
            digest.update(chunk)
    return digest.hexdigest()


def archive(source: str, entries: Sequence[TarInfo], directory: str, expected_digest: str) -> Iterator[bytes]:
    """Yields a tar archive that has the entries below `directory`.

    Raises:
        FileChangedError: the content no longer has `expected_digest`. The archive then lacks its end.
    """
    digest = hashlib.sha256()

    def checked_entries() -> Iterator[TarInfo]:
        for entry in entries:
            digest.update(_identity(entry))
            yield entry
        if digest.hexdigest() != expected_digest:
            raise local_files.FileChangedError(source)

    return local_files.archive(source, checked_entries(), directory, on_read=digest.update)


def _identity(entry: TarInfo) -> bytes:
    attributes = f"{entry.type.decode()} {entry.mode} {entry.uid} {entry.gid} {entry.size} {entry.linkname}"
    return os.fsencode(f"{entry.name}\0{attributes}\0")
