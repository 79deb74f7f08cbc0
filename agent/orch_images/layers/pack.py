"""Packs a layer directory into a deterministic tar, converting overlayfs whiteouts to OCI whiteouts.

Entries are sorted, timestamps are whole seconds, and user names are omitted. The tar's digest is the layer's diff ID,
and a built or imported layer is packed anew for each save, push and transfer. These bytes must therefore never change,
not even between releases.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, replace

from orch_images.digests import CHUNK_BYTES
from orch_images.errors import StoreCorrupt
from orch_images.layers.safe_path import OPAQUE_XATTR, OVERLAY_PREFIX, SafeRoot, is_whiteout, opened_entry
from orch_images.layers.unpack import OPAQUE_NAME, WHITEOUT_PREFIX
from orch_images.tar.reader import BLOCK_BYTES, TarEntry, TarEntryKind
from orch_images.tar.tree import TreeFile, as_hard_link, walk
from orch_images.tar.writer import END_OF_ARCHIVE, encode_header, padding

MEANINGFUL_OVERLAY = (f"{OVERLAY_PREFIX}redirect", f"{OVERLAY_PREFIX}metacopy")
_OMITTED_XATTRS = ("trusted.", "user.overlay.", "security.selinux")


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
        return _write_entries(root, files.directory((), create=False), write)


def _write_entries(root: str, top: int, write: Callable[[bytes], object]) -> PackResult:
    links: dict[tuple[int, int], str] = {}
    entries = 0
    size_bytes = 0
    for file in walk(top, "", is_sorted=True, is_live=False):
        name, status = file.name, file.status
        entries += 1
        if is_whiteout(status):
            directory, _, leaf = name.rpartition("/")
            write(_whiteout(f"{directory}/{WHITEOUT_PREFIX}{leaf}".lstrip("/")))
            continue
        entry = file.entry()  # Holes are written as zeros, because they depend on the file system.
        mtime_ns = entry.mtime_ns // 10**9 * 10**9
        if file.has_other_names:
            first = links.setdefault((status.st_dev, status.st_ino), name)
            if first != name:
                write(encode_header(as_hard_link(replace(entry, mtime_ns=mtime_ns), first)))
                continue
        xattrs = _xattrs(f"{root}/{name}")  # Without /proc, only a path leads to the attributes of a link or a device.
        opaque = xattrs.pop(OPAQUE_XATTR, b"") == b"y"
        write(encode_header(replace(entry, mtime_ns=mtime_ns, xattrs=xattrs), escapes_xattrs=False))
        if entry.size:
            _content(file, entry.size, write)
            size_bytes += entry.size
        if opaque:
            write(_whiteout(f"{name}/{OPAQUE_NAME}"))
    write(END_OF_ARCHIVE)
    return PackResult(entries, size_bytes)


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


def _content(file: TreeFile, size: int, write: Callable[[bytes], object]) -> None:
    left = size
    with opened_entry(file.parent, file.leaf) as descriptor:
        while left:
            data = os.read(descriptor, min(CHUNK_BYTES, left))
            if not data:
                raise StoreCorrupt(
                    f"{file.name} was truncated while it was being read; "
                    "make sure that nothing else writes to the layer"
                )
            write(data)
            left -= len(data)
    if size % BLOCK_BYTES:
        write(padding(size))
