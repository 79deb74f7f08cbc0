"""Packs a layer directory into a deterministic tar, converting overlayfs whiteouts to OCI whiteouts.

Entries are sorted, timestamps are whole seconds, and user names are omitted. The tar's digest is the layer's diff ID,
and a built or imported layer is packed anew for each save, push and transfer. These bytes must therefore never change,
not even between releases.
"""

import os
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from orch_images.digests import CHUNK_BYTES
from orch_images.errors import StoreCorrupt
from orch_images.layers.safe_path import OPAQUE_XATTR, OVERLAY_PREFIX, SafeRoot, is_whiteout, opened_entry
from orch_images.layers.unpack import OPAQUE_NAME, WHITEOUT_PREFIX
from orch_images.tar.reader import BLOCK_BYTES, TarEntry, TarEntryKind
from orch_images.tar.sparse import Extent
from orch_images.tar.writer import END_OF_ARCHIVE, encode_header, padding

MEANINGFUL_OVERLAY = (f"{OVERLAY_PREFIX}redirect", f"{OVERLAY_PREFIX}metacopy")
_OMITTED_XATTRS = ("trusted.", "user.overlay.", "security.selinux")
_KINDS = {
    stat.S_IFREG: TarEntryKind.FILE,
    stat.S_IFDIR: TarEntryKind.DIRECTORY,
    stat.S_IFLNK: TarEntryKind.SYMLINK,
    stat.S_IFIFO: TarEntryKind.FIFO,
    stat.S_IFCHR: TarEntryKind.CHARACTER_DEVICE,
    stat.S_IFBLK: TarEntryKind.BLOCK_DEVICE,
}


@dataclass(frozen=True, slots=True)
class PackResult:
    """The entry count and size of a packed layer."""

    entries: int
    #: The total size of the files, counting hard links once.
    size_bytes: int


def write_layer(root: str, write: Callable[[bytes], object]) -> PackResult:
    """Streams the tar of the layer directory `root` to `write`.

    Raises:
        StoreCorrupt: the tree uses features of overlayfs (redirects, metadata-only copies) that a tar cannot hold.
    """
    with SafeRoot(root) as files:
        return _write_entries(root, files, write)


def _write_entries(root: str, files: SafeRoot, write: Callable[[bytes], object]) -> PackResult:
    links: dict[tuple[int, int], str] = {}
    entries = 0
    size_bytes = 0
    for path, name, status in _walk(root):
        entries += 1
        if is_whiteout(status):
            directory, _, leaf = name.rpartition("/")
            write(_whiteout(f"{directory}/{WHITEOUT_PREFIX}{leaf}".lstrip("/")))
            continue
        entry = _describe(path, name, status)
        if status.st_nlink > 1 and entry.kind is not TarEntryKind.DIRECTORY:
            first = links.setdefault((status.st_dev, status.st_ino), name)
            if first != name:
                write(encode_header(replace(entry, kind=TarEntryKind.HARD_LINK, target=first, size=0, extents=())))
                continue
        xattrs = _xattrs(path)
        opaque = xattrs.pop(OPAQUE_XATTR, b"") == b"y"
        write(encode_header(replace(entry, xattrs=xattrs), escapes_xattrs=False))
        if entry.size:
            _content(files, name, entry.size, write)
            size_bytes += entry.size
        if opaque:
            write(_whiteout(f"{name}/{OPAQUE_NAME}"))
    write(END_OF_ARCHIVE)
    return PackResult(entries, size_bytes)


def _walk(root: str) -> Iterator[tuple[str, str, os.stat_result]]:
    """Yields the descendants of `root`, parents first, sorted by name at each level."""
    pending = [("", root)]
    while pending:
        name, path = pending.pop()
        status = os.lstat(path)
        if stat.S_ISSOCK(status.st_mode):
            continue  # tar cannot represent sockets
        if name:
            yield path, name, status
        if stat.S_ISDIR(status.st_mode):
            with os.scandir(path) as children:
                names = sorted((child.name for child in children), reverse=True)
            pending += [(f"{name}/{child}" if name else child, f"{path}/{child}") for child in names]


def _describe(path: str, name: str, status: os.stat_result) -> TarEntry:
    kind = _KINDS[stat.S_IFMT(status.st_mode)]
    size = status.st_size if kind is TarEntryKind.FILE else 0
    return TarEntry(
        name,
        kind,
        mode=stat.S_IMODE(status.st_mode),
        uid=status.st_uid,
        gid=status.st_gid,
        size=size,
        mtime_ns=status.st_mtime_ns // 10**9 * 10**9,
        target=os.readlink(path) if kind is TarEntryKind.SYMLINK else "",  # noqa: PTH115 - Path would normalise it
        device=(os.major(status.st_rdev), os.minor(status.st_rdev)),
        extents=(Extent(0, size),),  # holes are written as zeros, because they depend on the file system
    )


def _whiteout(name: str) -> bytes:
    return encode_header(TarEntry(name, TarEntryKind.FILE, mode=0o600))


def _xattrs(path: str) -> dict[str, bytes]:
    names = os.listxattr(path, follow_symlinks=False)
    bad = [name for name in names if name in MEANINGFUL_OVERLAY]
    if bad:
        raise StoreCorrupt(
            f"{path} was written with overlayfs's {bad[0]} feature, which a layer cannot hold; "
            "mount with redirect_dir=off and metacopy=off"
        )
    retained = [name for name in names if name == OPAQUE_XATTR or not name.startswith(_OMITTED_XATTRS)]
    return {name: os.getxattr(path, name, follow_symlinks=False) for name in sorted(retained)}


def _content(root: SafeRoot, path: str, size: int, write: Callable[[bytes], object]) -> None:
    left = size
    with opened_entry(*root.parent(path)) as descriptor:
        while left:
            data = os.read(descriptor, min(CHUNK_BYTES, left))
            if not data:
                raise StoreCorrupt(
                    f"{path} was truncated while it was being read; make sure that nothing else writes to the layer"
                )
            write(data)
            left -= len(data)
    if size % BLOCK_BYTES:
        write(padding(size))
