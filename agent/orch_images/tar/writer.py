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
    """Returns the zero bytes that pad content of this size to a whole number of 512-byte tar blocks."""
    return bytes(-size_bytes % BLOCK_BYTES)


def encode_header(entry: TarEntry, *, escapes_xattrs: bool = True) -> bytes:
    """Encodes the headers that precede an entry's content in a tar archive, including any sparse map.

    The caller must then write the data of the entry's extents, and `padding`. With `escapes_xattrs`, `%` and `=` in the
    names of extended attributes are escaped as in GNU tar. Image layers do not use that escaping.
    """
    name = os.fsencode(entry.name)
    if entry.kind is TarEntryKind.DIRECTORY:
        name += b"/"
    target = os.fsencode(entry.target)
    records: dict[str, bytes] = {}  # pax records, for values that do not fit into a ustar header.
    stored_bytes = sum(extent.size for extent in entry.extents)
    sparse_map = b""
    if stored_bytes < entry.size:
        # GNU tar takes the file's size from the end of the last extent.
        pairs = [b"%d\n%d\n" % (extent.offset, extent.size) for extent in entry.extents] + [b"%d\n0\n" % entry.size]
        sparse_map = b"%d\n" % len(pairs) + b"".join(pairs)
        sparse_map += padding(len(sparse_map))
        records = {"GNU.sparse.major": b"1", "GNU.sparse.minor": b"0", "GNU.sparse.name": name}
        records["GNU.sparse.realsize"] = b"%d" % entry.size
        name = (b"./GNUSparseFile.0/" + name.rpartition(b"/")[2])[:_NAME_BYTES]
    if len(name) > _NAME_BYTES:
        records["path"] = name
    if len(target) > _NAME_BYTES:
        records["linkpath"] = target
    numbers = []
    for key, value, digits in (
        ("uid", entry.uid, 7),
        ("gid", entry.gid, 7),
        ("size", stored_bytes + len(sparse_map), 11),
        ("mtime", entry.mtime_ns // 10**9, 11),
    ):
        if 0 <= value < 8**digits:
            numbers.append(value)
        else:
            numbers.append(0)
            records[key] = b"%d" % value
    if entry.mtime_ns % 10**9:
        sign = b"-" if entry.mtime_ns < 0 else b""
        seconds, nanoseconds = divmod(abs(entry.mtime_ns), 10**9)
        records["mtime"] = b"%s%d.%09d" % (sign, seconds, nanoseconds)
    for key, item in entry.xattrs.items():
        spelled = key.replace("%", "%25").replace("=", "%3D") if escapes_xattrs else key
        records[XATTR_PREFIX + spelled] = item
    header = _block(name, _FLAGS[entry.kind], (entry.mode, *numbers), target, entry.device)
    return _extended_header(records) + header + sparse_map


def _extended_header(records: Mapping[str, bytes]) -> bytes:
    if not records:
        return b""
    lines = []
    for key, value in records.items():
        line = b" %s=%s\n" % (os.fsencode(key), value)
        length = len(line) + len(str(len(line)))
        lines.append(b"%d%s" % (len(line) + len(str(length)), line))  # the length counts its own digits
    body = b"".join(lines)
    return _block(b"./PaxHeader", b"x", (0o644, 0, 0, len(body), 0)) + body + padding(len(body))


def _block(
    name: bytes, flag: bytes, numbers: tuple[int, ...], target: bytes = b"", device: tuple[int, int] = (0, 0)
) -> bytes:
    """Returns a ustar header. `numbers` are the mode, owner, group, size and time."""
    start = name[:_NAME_BYTES].ljust(_NAME_BYTES, b"\0") + b"%07o\0%07o\0%07o\0%011o\0%011o\0" % numbers
    end = flag + target[:_NAME_BYTES].ljust(_NAME_BYTES, b"\0") + b"ustar\x0000" + bytes(64)
    is_device = flag in b"34"
    if is_device:
        end += b"%07o\0%07o\0" % device
    checksum = sum((start + b" " * 8 + end).replace(b"\0", b""))
    return (start + b"%06o\0 " % checksum + end).ljust(BLOCK_BYTES, b"\0")
