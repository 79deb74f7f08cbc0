"""Encodes entries in the pax format, with sparse files in GNU's format 1.0.

`tarfile` cannot write sparse files, marks binary attributes with a keyword that GNU tar warns about, and may change its
output with Python's version. The digests of built layers depend on these bytes.
"""

import os
from collections.abc import Mapping

from orch_images.tar.reader import BLOCK_BYTES, XATTR_PREFIX, TarEntry, TarEntryKind

END_OF_ARCHIVE = bytes(2 * BLOCK_BYTES)
_NAME_BYTES = 100
_FLAGS = {
    TarEntryKind.FILE: b"0",
    TarEntryKind.HARD_LINK: b"1",
    TarEntryKind.SYMLINK: b"2",
    TarEntryKind.CHARACTER_DEVICE: b"3",
    TarEntryKind.BLOCK_DEVICE: b"4",
    TarEntryKind.DIRECTORY: b"5",
    TarEntryKind.FIFO: b"6",
}


def padding(size_bytes: int) -> bytes:
    """Returns the zeros that fill the last block of some content."""
    return bytes(-size_bytes % BLOCK_BYTES)


def encode_header(entry: TarEntry, *, escapes_xattrs: bool = True) -> bytes:
    """Returns what precedes an entry's content. The data of its extents and `padding` must follow.

    With `escapes_xattrs`, `%` and `=` in the names of attributes are escaped as in GNU tar. Layers have no such rule.
    """
    name, target = os.fsencode(entry.name), os.fsencode(entry.target)
    name += b"/" if entry.kind is TarEntryKind.DIRECTORY else b""
    records: dict[str, bytes] = {}
    stored_bytes, sparse_map = sum(extent.size for extent in entry.extents), b""
    if stored_bytes < entry.size:
        # GNU tar takes the file's size from the end of the last extent.
        pairs = [b"%d\n%d\n" % (extent.offset, extent.size) for extent in entry.extents] + [b"%d\n0\n" % entry.size]
        sparse_map = b"%d\n" % len(pairs) + b"".join(pairs)
        sparse_map += padding(len(sparse_map))
        records = {"GNU.sparse.major": b"1", "GNU.sparse.minor": b"0", "GNU.sparse.name": name}
        records["GNU.sparse.realsize"] = b"%d" % entry.size
        name = (b"./GNUSparseFile.0/" + name.rpartition(b"/")[2])[:_NAME_BYTES]
    records |= {key: text for key, text in (("path", name), ("linkpath", target)) if len(text) > _NAME_BYTES}
    numbers = []
    for key, value, digits in (
        ("uid", entry.uid, 7),
        ("gid", entry.gid, 7),
        ("size", stored_bytes + len(sparse_map), 11),
        ("mtime", entry.mtime_ns // 10**9, 11),
    ):
        numbers.append(value if 0 <= value < 8**digits else 0)
        if numbers[-1] != value:
            records[key] = b"%d" % value
    if entry.mtime_ns % 10**9:
        records["mtime"] = b"%s%d.%09d" % (b"-" * (entry.mtime_ns < 0), *divmod(abs(entry.mtime_ns), 10**9))
    for key, item in entry.xattrs.items():
        records[XATTR_PREFIX + (key.replace("%", "%25").replace("=", "%3D") if escapes_xattrs else key)] = item
    header = _block(name, _FLAGS[entry.kind], (entry.mode, *numbers), target, entry.device)
    return _extended_header(records) + header + sparse_map


def _extended_header(records: Mapping[str, bytes]) -> bytes:
    lines = []
    for key, value in records.items():
        line = b" %s=%s\n" % (os.fsencode(key), value)
        length = len(line) + len(str(len(line)))
        lines.append(b"%d%s" % (len(line) + len(str(length)), line))  # the length counts its own digits
    body = b"".join(lines)
    return body and _block(b"./PaxHeader", b"x", (0o644, 0, 0, len(body), 0)) + body + padding(len(body))


def _block(
    name: bytes, flag: bytes, numbers: tuple[int, ...], target: bytes = b"", device: tuple[int, int] = (0, 0)
) -> bytes:
    """Returns a ustar header. `numbers` are the mode, owner, group, size and time."""
    start = name[:_NAME_BYTES].ljust(_NAME_BYTES, b"\0") + b"%07o\0%07o\0%07o\0%011o\0%011o\0" % numbers
    end = flag + target[:_NAME_BYTES].ljust(_NAME_BYTES, b"\0") + b"ustar\x0000" + bytes(64)
    end += b"%07o\0%07o\0" % device if flag in b"34" else b""
    checksum = sum((start + b" " * 8 + end).replace(b"\0", b""))
    return (start + b"%06o\0 " % checksum + end).ljust(BLOCK_BYTES, b"\0")
