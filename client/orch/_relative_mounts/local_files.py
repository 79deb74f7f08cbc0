"""Lists local files and directories, and streams them as a tar archive, both for shipping and for filling a volume.

The functions block, except `streamed`. They raise `OSError` for a file that cannot be read.
"""

import asyncio
import copy
import os
import posixpath
import stat
import tarfile
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from tarfile import TarInfo
from typing import Final

from orch_proto.defaults import RELAY_CHUNK_BYTES

#: Windows lacks O_NOFOLLOW, and only Windows has O_BINARY.
_READ_FLAGS: Final = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
_TAR_TYPES: Final = {stat.S_IFREG: tarfile.REGTYPE, stat.S_IFDIR: tarfile.DIRTYPE, stat.S_IFLNK: tarfile.SYMTYPE}


class FileChangedError(Exception):
    """Raised with the path of a file or directory that has changed while it was read."""


def is_file(path: str) -> bool:
    """Returns whether a path exists and is not a directory. A missing path is mounted as a directory."""
    return os.path.exists(path) and not os.path.isdir(path)


def path_of(source: str, name: str) -> str:
    """Returns the local path of the entry of `source` that has this name."""
    return os.path.normpath(os.path.join(source, name))


def walk(source: str, skipped: str = "") -> Iterator[tuple[TarInfo, os.stat_result]]:
    """Yields a tar entry and the status for `source`, named ``.``, and for all that it contains, with parents first.

    Links inside it are not followed, and entries with the name `skipped` are left out. For a socket, pipe or device,
    `TarInfo.isdev` is true.
    """
    pending = ["."]
    while pending:
        entry = TarInfo(pending.pop())
        path = path_of(source, entry.name)
        status = os.stat(path, follow_symlinks=entry.name == ".")
        entry.type = _TAR_TYPES.get(stat.S_IFMT(status.st_mode), tarfile.FIFOTYPE)
        entry.mode, entry.uid, entry.gid = stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid
        entry.mtime = int(status.st_mtime)
        if entry.isreg():
            entry.size = status.st_size
        elif entry.issym():
            entry.linkname = os.readlink(path).replace(os.sep, "/")
        elif entry.isdir():
            children = sorted(set(os.listdir(path)) - {skipped}, reverse=True)
            pending += [posixpath.normpath(f"{entry.name}/{child}") for child in children]
        yield entry, status


def empty_directory(name: str = ".") -> TarInfo:
    """Returns the entry of a directory that belongs to root, as Docker creates it for a missing source."""
    entry = TarInfo(name)
    entry.type, entry.mode = tarfile.DIRTYPE, 0o755
    return entry


def content(source: str, entry: TarInfo) -> Iterator[bytes]:
    """Yields the content of an entry of `source`. Raises `FileChangedError` if its size has changed."""
    if not entry.size:
        return
    path = path_of(source, entry.name)
    left_bytes = entry.size
    with open(os.open(path, _READ_FLAGS), "rb", buffering=0) as file:
        while left_bytes and (chunk := file.read(min(left_bytes, RELAY_CHUNK_BYTES))):
            left_bytes -= len(chunk)
            yield chunk
        if left_bytes or file.read(1):
            raise FileChangedError(path)


def archive(
    source: str, entries: Iterable[TarInfo], directory: str = ".", on_read: Callable[[bytes], object] | None = None
) -> Iterator[bytes]:
    """Yields a tar archive that has the entries of `source` below `directory`, and passes their content to `on_read`.

    If `entries` raises an error after its last entry, the archive lacks its end, so no node accepts it.
    """
    for entry in entries:
        header = copy.copy(entry)
        header.name = posixpath.normpath(f"{directory}/{entry.name}")
        yield header.tobuf(tarfile.PAX_FORMAT)
        for chunk in content(source, entry):
            if on_read:
                on_read(chunk)
            yield chunk
        yield bytes(-entry.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


async def streamed(pieces: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Reads an archive in a thread, and yields it in chunks of `RELAY_CHUNK_BYTES`."""
    buffer = bytearray()

    def next_chunk() -> bytes:
        while len(buffer) < RELAY_CHUNK_BYTES and (piece := next(pieces, None)) is not None:
            buffer.extend(piece)
        chunk = bytes(buffer[:RELAY_CHUNK_BYTES])
        del buffer[:RELAY_CHUNK_BYTES]
        return chunk

    while chunk := await asyncio.to_thread(next_chunk):
        yield chunk
