"""Walks a directory tree and describes its files as tar entries, for layers, volumes and copies out of a container.

A container can change the tree during the walk. It may replace a directory with a symlink to the node's files, or a
file with a FIFO that blocks whoever opens it. To avoid these TOCTOU races, the walk resolves no paths. It opens each
name once, relative to its parent's descriptor, with O_PATH and without following symlinks, and then uses only the new
descriptor. It needs no /proc.

Each kind of archive has its own rules for attributes, hard links and holes, so the callers apply those rules and open
the files that they read.
"""

import os
import stat
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace

from orch_images.tar.reader import TarEntry, TarEntryKind
from orch_images.tar.sparse import Extent

_HANDLE = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
_KINDS = {
    stat.S_IFREG: TarEntryKind.FILE,
    stat.S_IFDIR: TarEntryKind.DIRECTORY,
    stat.S_IFLNK: TarEntryKind.SYMLINK,
    stat.S_IFIFO: TarEntryKind.FIFO,
    stat.S_IFCHR: TarEntryKind.CHARACTER_DEVICE,
    stat.S_IFBLK: TarEntryKind.BLOCK_DEVICE,
}


@dataclass(slots=True)
class TreeFile:
    """A file, directory, symlink or special file that `walk` has found, with its status and descriptors.

    The descriptors stay open only until the walk continues.
    """

    #: The file's path in the archive.
    name: str
    status: os.stat_result
    #: An O_PATH descriptor of the file.
    handle: int
    #: A descriptor of the file's parent directory, and the file's name in it. They are -1 and "" for the top of the
    #: walk.
    parent: int = -1
    leaf: str = ""
    depth: int = 0

    @property
    def kind(self) -> TarEntryKind:
        """The type of tar entry that represents this file."""
        return _KINDS[stat.S_IFMT(self.status.st_mode)]

    @property
    def has_other_names(self) -> bool:
        """Whether the file has other hard links. This is never true for a directory."""
        return self.status.st_nlink > 1 and self.kind is not TarEntryKind.DIRECTORY

    def entry(self, *, xattrs: dict[str, bytes] | None = None, extents: tuple[Extent, ...] | None = None) -> TarEntry:
        """Returns the tar entry that describes this file, by default without extended attributes or holes."""
        status = self.status
        kind = self.kind
        is_file = kind is TarEntryKind.FILE
        if extents is None:
            extents = (Extent(0, status.st_size),) if is_file else ()
        return TarEntry(
            self.name,
            kind,
            mode=stat.S_IMODE(status.st_mode),
            uid=status.st_uid,
            gid=status.st_gid,
            size=status.st_size if is_file else 0,
            mtime_ns=status.st_mtime_ns,
            target=os.readlink("", dir_fd=self.handle) if kind is TarEntryKind.SYMLINK else "",
            device=(os.major(status.st_rdev), os.minor(status.st_rdev)),
            xattrs=xattrs or {},
            extents=extents,
        )

    def open_directory(self) -> int:
        """Returns a new descriptor through which this directory can be read."""
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=self.handle)


def walk(
    top: int, name: str, *, is_sorted: bool, is_live: bool, enters: Callable[[TreeFile], bool] = lambda _directory: True
) -> Iterator[TreeFile]:
    """Yields the file or directory `top` and everything below it, parents first.

    Sockets are left out, because tar has no entry type for them.

    Args:
        top: a descriptor of the file or directory. The caller closes it.
        name: the name of `top` in the archive. If it is empty, only the directory's content is yielded.
        is_sorted: whether to sort each directory by name, which keeps its listing in memory.
        is_live: whether to skip files that vanish after they have been listed. Otherwise that is an error.
        enters: returns whether to descend into a directory.

    Raises:
        OSError: a file or directory cannot be read.
    """
    # One generator for each directory from the top to the current file. A layer can be deeper than Python's stack.
    levels: list[Generator[TreeFile]] = []
    file: TreeFile | None = TreeFile(name, os.fstat(top), top)
    try:
        while True:
            if file is None:
                levels.pop()
            elif not stat.S_ISSOCK(file.status.st_mode):
                if file.name:
                    yield file
                if stat.S_ISDIR(file.status.st_mode) and enters(file):
                    levels.append(_children(file, is_sorted=is_sorted, is_live=is_live))
            if not levels:
                return
            file = next(levels[-1], None)
    finally:
        for level in levels:
            level.close()


def _children(directory: TreeFile, *, is_sorted: bool, is_live: bool) -> Generator[TreeFile]:
    readable = directory.open_directory()
    try:
        listing = os.scandir(readable)  # scandir makes its own copy of the descriptor.
    finally:
        os.close(readable)
    prefix = f"{directory.name}/" if directory.name else ""
    with listing:
        listed = (child.name for child in listing)
        leaves = sorted(listed) if is_sorted else listed
        for leaf in leaves:
            try:
                handle = os.open(leaf, _HANDLE, dir_fd=directory.handle)
            except FileNotFoundError:
                if is_live:
                    continue
                raise
            try:
                yield TreeFile(prefix + leaf, os.fstat(handle), handle, directory.handle, leaf, directory.depth + 1)
            finally:
                os.close(handle)


def as_hard_link(entry: TarEntry, first_name: str) -> TarEntry:
    """Turns a file's tar entry into a hard link to `first_name`, under which its content is already archived."""
    return replace(entry, kind=TarEntryKind.HARD_LINK, target=first_name, size=0, extents=())


def live_content(descriptor: int, entry: TarEntry, chunk_bytes: int) -> Iterator[bytes]:
    """Yields a file's content in chunks, with exactly the size that its tar entry declares.

    If the file has grown since the entry was made, the excess is left out. If it has shrunk, the rest is filled with
    zeros.
    """
    for extent in entry.extents:
        end = extent.offset + extent.size
        for offset in range(extent.offset, end, chunk_bytes):
            yield read_padded(descriptor, min(chunk_bytes, end - offset), offset)


def read_padded(descriptor: int, size: int, offset: int) -> bytes:
    """Reads exactly `size` bytes of a file at `offset`, padding with zeros if the file ends earlier."""
    data = b""
    while len(data) < size:
        more = os.pread(descriptor, size - len(data), offset + len(data))
        if not more:
            break
        data += more
    return data.ljust(size, b"\0")
