"""A streaming reader for untrusted tar archives, with support for ustar, GNU long names, pax and sparse files.

`tarfile` is not used because layers need single-pass hashing and stricter extraction guarantees.

Sources: POSIX.1-2017 pax (ustar and extended headers); the GNU tar manual (long names, base-256 numbers).
"""

import enum
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal, InvalidOperation

from orch_images.digests import CHUNK_BYTES, ByteSource
from orch_images.errors import ArchiveRefused, LimitExceeded
from orch_images.limits import UnpackLimits
from orch_images.tar import sparse

BLOCK_BYTES = 512
_ID_MAX = 2**32 - 1  # chown(2) takes the highest value as "unchanged"
_SIZE_MAX = 2**62
_TIME_MAX_S = 2**63 // 10**9
_SPARSE_MAP = "GNU.sparse.map"
_GNU_NUMBER_BYTES = 12
XATTR_PREFIX = "SCHILY.xattr."
_ACL_KEYS = {"access": "SCHILY.acl.access", "default": "SCHILY.acl.default"}
_ZERO_BLOCK = bytes(BLOCK_BYTES)
#: The most padding allowed after the end marker. tar fills up its last record, which has 10 KiB by default and a few
#: MiB at most on tapes.
_MAX_PADDING_BYTES = 2 << 20
#: `docker build` appends a Dockerfile from outside the context under this name, and then sends no end marker.
_ADDED_DOCKERFILE = re.compile(r"\.dockerfile\.[0-9a-f]{20}")

# The fields of a header.
_NAME = slice(0, 100)
_MODE = slice(100, 108)
_UID = slice(108, 116)
_GID = slice(116, 124)
_SIZE = slice(124, 136)
_MTIME = slice(136, 148)
_CHECKSUM = slice(148, 156)
_TYPE_FLAG = slice(156, 157)
_LINK_TARGET = slice(157, 257)
_MAGIC = slice(257, 263)
_DEVICE_MAJOR = slice(329, 337)
_DEVICE_MINOR = slice(337, 345)
_NAME_PREFIX = slice(345, 500)
_GNU_MAP = slice(386, 482)
_GNU_REAL_SIZE = slice(483, 495)
#: The part of an extension block that continues the sparse map in `_GNU_MAP`. The byte after each map says whether
#: another block follows.
_GNU_MORE_MAP = slice(0, 504)

# The type flags of headers that describe other entries.
_PAX = b"x"
_PAX_GLOBAL = b"g"
_LONG_NAME = b"L"
_LONG_TARGET = b"K"


class TarEntryKind(enum.Enum):
    """The type of an archive entry."""

    FILE = "file"
    HARD_LINK = "hard link"
    SYMLINK = "symbolic link"
    CHARACTER_DEVICE = "character device"
    BLOCK_DEVICE = "block device"
    DIRECTORY = "directory"
    FIFO = "FIFO"


_KINDS = {
    b"0": TarEntryKind.FILE,
    b"\0": TarEntryKind.FILE,
    b"7": TarEntryKind.FILE,
    b"S": TarEntryKind.FILE,
    b"1": TarEntryKind.HARD_LINK,
    b"2": TarEntryKind.SYMLINK,
    b"3": TarEntryKind.CHARACTER_DEVICE,
    b"4": TarEntryKind.BLOCK_DEVICE,
    b"5": TarEntryKind.DIRECTORY,
    b"6": TarEntryKind.FIFO,
}


@dataclass(frozen=True, slots=True)
class TarEntry:
    """The metadata of one entry in a tar archive.

    `name` and `target` are exactly as archived, with surrogate escapes for invalid UTF-8.
    """

    name: str
    kind: TarEntryKind
    mode: int = 0o644
    uid: int = 0
    gid: int = 0
    size: int = 0
    mtime_ns: int = 0
    target: str = ""
    device: tuple[int, int] = (0, 0)
    xattrs: Mapping[str, bytes] = field(default_factory=dict)
    #: The "access" and "default" ACLs in the text form that ``tar --acls`` writes.
    acls: Mapping[str, bytes] = field(default_factory=dict)
    #: The parts of a file that the archive stores, in order. They cover `size` unless the file is sparse.
    extents: tuple[sparse.Extent, ...] = ()


class TarStream:
    """Iterates over the entries of a tar stream. `read` returns the content of the current entry."""

    def __init__(
        self,
        source: ByteSource,
        limits: UnpackLimits,
        *,
        rest: Callable[[bytes], object] | None = None,
        has_digest: bool = False,
        strict: bool = False,
    ) -> None:
        """Creates a reader for the tar archive in `source`, which must already be decompressed.

        By default, the archive must have its end marker, followed only by padding, because entries may otherwise have
        been lost. As an exception, it may end with the last byte of a file, in the middle of a block. Many Go programs
        send that, because they close their writer too late, whereas an interrupted writer leaves whole blocks.

        Args:
            source: the uncompressed archive.
            limits: the limits on the archive's entries, paths and size.
            rest: receives, in order, every byte that `read` does not return to the caller.
            has_digest: whether the caller verifies the content. The archive may then end after any entry, as layers do.
            strict: whether to make no exception for Go programs, and to keep times after the year 2262.
        """
        self._source = source
        self._limits = limits
        self._has_digest = has_digest
        self._needs_end_marker = not has_digest
        self._strict = strict
        self._rest = rest or (lambda _data: None)
        self._buffer = b""
        self._position = 0
        self._content_left = 0
        self._padding = 0
        self._entries = 0
        self._bytes = 0
        self._map_bytes = 0

    @property
    def entries(self) -> int:
        """The number of entry headers read so far."""
        return self._entries

    def __iter__(self) -> Iterator[TarEntry]:
        """Yields each entry, skipping any unread content of the previous one.

        Raises:
            ArchiveRefused: the archive is malformed or ends early.
            LimitExceeded: it has more entries, longer headers or more bytes than allowed.
        """
        pax: dict[str, bytes] = {}
        long_name: bytes | None = None
        long_target: bytes | None = None
        while True:
            self._skip_content()
            if self._padding:
                ends_with_file = not self._exactly(self._padding)
                if ends_with_file and not self._strict:
                    return
            self._padding = 0
            header = self._header()
            if header is None:
                if pax or long_name is not None or long_target is not None:
                    raise _malformed("it ends after an extended header")
                return
            flag = header[_TYPE_FLAG]
            if flag in (_PAX, _PAX_GLOBAL, _LONG_NAME, _LONG_TARGET):
                body = self._extended(header)
                if flag == _PAX:
                    pax = _pax_records(body)
                elif flag == _LONG_NAME:
                    long_name = _text(body)
                elif flag == _LONG_TARGET:
                    long_target = _text(body)
                continue  # Global headers are ignored, as in containerd.
            entry = self._entry(header, pax, long_name, long_target)
            if _ADDED_DOCKERFILE.fullmatch(entry.name) and not self._strict:
                self._needs_end_marker = False
            self._content_left = entry.size
            self._padding = -entry.size % BLOCK_BYTES
            is_sparse = flag == b"S" or _SPARSE_MAP in pax or "GNU.sparse.major" in pax
            if entry.kind is TarEntryKind.FILE and is_sparse:
                entry = self._sparse_entry(entry, header, pax)
            pax, long_name, long_target = {}, None, None
            yield entry

    def chunks(self, entry: TarEntry) -> Iterator[tuple[int, bytes]]:
        """Yields the stored content of the current entry, each chunk with its offset in the file."""
        for extent in entry.extents:
            done = 0
            while data := self.read(extent.size - done):
                yield extent.offset + done, data
                done += len(data)

    def read(self, size: int, /) -> bytes:
        """Reads up to `size` bytes of the current entry, skipping holes. The result is empty at the entry's end."""
        if self._content_left == 0 or size == 0:
            return b""
        if self._position == len(self._buffer):
            self._fill()
            if not self._buffer:
                raise _malformed("it is truncated in the middle of a file")
        take = min(size, self._content_left, len(self._buffer) - self._position)
        data = self._buffer[self._position : self._position + take]
        self._position += take
        self._content_left -= take
        return data

    def _fill(self) -> None:
        self._buffer = self._source.read(CHUNK_BYTES)
        self._position = 0
        self.count_unpacked(len(self._buffer))

    def count_unpacked(self, size: int) -> None:
        """Adds `size` bytes to the archive's total unpacked size.

        Raises:
            LimitExceeded: the total is above the limit.
        """
        self._bytes += size
        if self._bytes > self._limits.unpacked_bytes:
            raise LimitExceeded(
                f"the archive unpacks to more than {self._limits.unpacked_bytes} bytes, which this node does "
                "not accept",
                "unless it is a compression bomb, split it into smaller layers or images",
            )

    def _exactly(self, size: int) -> bytes:
        """Reads exactly `size` bytes, or fewer at the end of the stream."""
        parts = []
        while size:
            if self._position == len(self._buffer):
                self._fill()
                if not self._buffer:
                    break
            part = self._buffer[self._position : self._position + size]
            self._position += len(part)
            size -= len(part)
            parts.append(part)
        data = b"".join(parts)
        self._rest(data)
        return data

    def _skip_content(self) -> None:
        while self._content_left:
            self._rest(self.read(CHUNK_BYTES))

    def _header(self) -> bytes | None:
        block = self._exactly(BLOCK_BYTES)
        if not block:
            if self._needs_end_marker:
                reason = "it is truncated before its end marker, or its writer was not closed"
                raise _malformed(reason if self._entries else "it is empty")
            return None
        if len(block) < BLOCK_BYTES:
            raise _malformed("it is truncated in the middle of a header")
        if block == _ZERO_BLOCK:
            self._drain()
            return None
        _check_sum(block)
        self._entries += 1
        if self._entries > self._limits.entries:
            limit = self._limits.entries
            raise LimitExceeded(f"the archive has more than {limit} entries", "split it into smaller layers")
        return block

    def _drain(self) -> None:
        """Reads everything after the archive's end marker, so that it is included in the digest.

        Unless the caller verifies a digest, raises `ArchiveRefused` for anything but a normal amount of zero padding.
        """
        padding_bytes = 0
        while True:
            rest = self._buffer[self._position :]
            self._rest(rest)
            padding_bytes += len(rest)
            if not self._has_digest and padding_bytes > _MAX_PADDING_BYTES:
                raise _malformed("it ends in megabytes of zeros, like a copy that was interrupted")
            if not self._has_digest and rest.count(0) < len(rest):
                raise _malformed("data follows its end marker, so a header was erased or two archives were joined")
            self._fill()
            if not self._buffer:
                return

    def _extended(self, header: bytes) -> bytes:
        size = _number(header[_SIZE], "size")
        if size > self._limits.extended_header_bytes:
            raise LimitExceeded(
                f"an extended header of the archive has {size} bytes, more than {self._limits.extended_header_bytes}",
                "create the archive with shorter names or attributes",
            )
        body = self._exactly(size + -size % BLOCK_BYTES)
        if len(body) < size:
            raise _malformed("it is truncated in the middle of an extended header")
        return body[:size]

    def _sparse_entry(self, entry: TarEntry, header: bytes, pax: Mapping[str, bytes]) -> TarEntry:
        """Reads a sparse file's map, and returns its entry with the real size and the stored extents.

        Supports the old GNU format and the pax formats 0.0, 0.1 and 1.0.
        """
        self._map_bytes = 0
        size = _pax_int(pax, "GNU.sparse.realsize", entry.size, _SIZE_MAX)  # format 1.0
        size = _pax_int(pax, "GNU.sparse.size", size, _SIZE_MAX)  # formats 0.0 and 0.1
        if header[_TYPE_FLAG] == b"S":
            size = _number(header[_GNU_REAL_SIZE], "size")
            numbers = _gnu_map(header[_GNU_MAP])
            continues = header[_GNU_MAP.stop]
            while continues:
                block = self._map_block()
                numbers += _gnu_map(block[_GNU_MORE_MAP])
                continues = block[_GNU_MORE_MAP.stop]
        elif pax.get("GNU.sparse.major") == b"1":
            numbers = sparse.read_inline_map(self._map_block)
            self._content_left -= self._map_bytes
        else:
            numbers = sparse.parse_pax_map(pax.get(_SPARSE_MAP, b""))
        extents = sparse.checked_extents(numbers, file_bytes=size, stored_bytes=self._content_left)
        # Holes count towards the limit, because they become zeros when a built or imported layer is packed.
        self.count_unpacked(size - self._content_left)
        return replace(entry, size=size, extents=extents)

    def _map_block(self) -> bytes:
        self._map_bytes += BLOCK_BYTES
        if self._map_bytes > self._limits.extended_header_bytes:
            raise LimitExceeded(
                "a sparse file in the archive has too many holes", "create the archive without --sparse"
            )
        block = self._exactly(BLOCK_BYTES)
        if len(block) < BLOCK_BYTES:
            raise _malformed("it is truncated in a sparse file map")
        return block

    def _entry(
        self, header: bytes, pax: Mapping[str, bytes], long_name: bytes | None, long_target: bytes | None
    ) -> TarEntry:
        flag = header[_TYPE_FLAG]
        if flag not in _KINDS:
            raise ArchiveRefused(
                f"the archive has an entry of the unknown type {flag!r}", "create it with tar --format=posix"
            )
        raw_name = pax.get("GNU.sparse.name") or pax.get("path") or long_name or _ustar_name(header)
        raw_target = pax.get("linkpath") or long_target or _text(header[_LINK_TARGET])
        kind = _KINDS[flag]
        if kind is TarEntryKind.FILE and raw_name.endswith(b"/") and flag != b"7":
            kind = TarEntryKind.DIRECTORY  # pre-ustar archives mark directories this way
        size = _pax_int(pax, "size", _number(header[_SIZE], "size"), _SIZE_MAX)
        for raw in (raw_name, raw_target):
            if b"\0" in raw or len(raw) > self._limits.path_bytes:
                raise _malformed(f"a path is longer than {self._limits.path_bytes} bytes or holds a zero byte")
        device = (0, 0)
        if kind in (TarEntryKind.CHARACTER_DEVICE, TarEntryKind.BLOCK_DEVICE):
            device = (_number(header[_DEVICE_MAJOR], "device"), _number(header[_DEVICE_MINOR], "device"))
        return TarEntry(
            name=_decode(raw_name),
            kind=kind,
            mode=_number(header[_MODE], "mode") & 0o7777,
            uid=_pax_int(pax, "uid", _number(header[_UID], "uid"), _ID_MAX),
            gid=_pax_int(pax, "gid", _number(header[_GID], "gid"), _ID_MAX),
            size=size if kind is TarEntryKind.FILE else 0,
            mtime_ns=_mtime_ns(header, pax, exact=self._strict),
            target=_decode(raw_target),
            device=device,
            extents=(sparse.Extent(0, size),) if kind is TarEntryKind.FILE else (),
            acls={name: pax[key] for name, key in _ACL_KEYS.items() if key in pax},
            xattrs={
                key.removeprefix(XATTR_PREFIX): value for key, value in pax.items() if key.startswith(XATTR_PREFIX)
            },
        )


def is_header(block: bytes) -> bool:
    """Returns whether the first block of a file is a tar header, even a damaged one."""
    if block[_MAGIC.start :].startswith((b"ustar\0", b"ustar  \0")):
        return True
    if len(block) < BLOCK_BYTES:
        return False
    try:
        _check_sum(block)  # the format before ustar has no magic bytes
    except ArchiveRefused:
        return False
    return True


def _malformed(reason: str) -> ArchiveRefused:
    return ArchiveRefused(f"the tar archive is malformed: {reason}", "copy or create it again")


def _decode(raw: bytes) -> str:
    return raw.decode("utf-8", "surrogateescape")


def _text(raw: bytes) -> bytes:
    return raw.partition(b"\0")[0]


def _ustar_name(header: bytes) -> bytes:
    name = _text(header[_NAME])
    # GNU's older format has other fields where POSIX ustar has the prefix.
    prefix = _text(header[_NAME_PREFIX]) if header[_MAGIC] == b"ustar\0" else b""
    return prefix + b"/" + name if prefix else name


def _check_sum(block: bytes) -> None:
    stored = _number(block[_CHECKSUM], "checksum")
    blank = block[: _CHECKSUM.start] + b" " * 8 + block[_CHECKSUM.stop :]
    if stored == sum(blank.replace(b"\0", b"")):
        return
    # Some old writers summed signed characters.
    if stored != sum(byte - 256 if byte > 127 else byte for byte in blank):
        raise _malformed("a header's checksum is wrong")


def _number(raw: bytes, what: str) -> int:
    """Parses an octal field, or GNU's base-256 form if the first bit is set."""
    if raw[0] & 0x80:
        value = int.from_bytes(bytes([raw[0] & 0x7F]) + raw[1:], "big")
        if raw[0] & 0x40:  # It is negative, in two's complement.
            value -= 1 << (8 * len(raw) - 1)
    else:
        digits = raw.strip(b" \0").partition(b"\0")[0].strip()
        try:
            value = int(digits, 8) if digits else 0
        except ValueError:
            raise _malformed(f"a header's {what} is not a number") from None
    if what != "mtime" and not 0 <= value <= _SIZE_MAX:
        raise _malformed(f"a header's {what} is out of range")
    return value


def _gnu_map(raw: bytes) -> list[int]:
    """Returns the offsets and sizes in one block of an old GNU sparse map; unused fields start with a NUL."""
    fields = (raw[start : start + _GNU_NUMBER_BYTES] for start in range(0, len(raw), _GNU_NUMBER_BYTES))
    return [_number(number, "sparse map") for number in fields if number[0]]


def _pax_records(body: bytes) -> dict[str, bytes]:
    """Parses the records of an extended header. Each is a length, a space, key=value and a newline."""
    records: dict[str, bytes] = {}
    sparse_map: list[bytes] = []
    start = 0
    while start < len(body):
        digits, space, _ = body[start : start + 10].partition(b" ")
        if not space or not digits.isdigit():
            raise _malformed("a pax record has no length")
        end = start + int(digits)
        record = body[start + len(digits) + 1 : end]
        key, equals, value = record.partition(b"=")
        is_complete = end <= len(body) and record.endswith(b"\n") and equals and key
        if not is_complete:
            raise _malformed("a pax record is truncated")
        records[_decode(key)] = value[:-1]
        if key in (b"GNU.sparse.offset", b"GNU.sparse.numbytes"):  # format 0.0 repeats these keys
            sparse_map.append(value[:-1])
        start = end
    if sparse_map:
        records[_SPARSE_MAP] = b",".join(sparse_map)
    return records


def _pax_int(pax: Mapping[str, bytes], key: str, otherwise: int, maximum: int) -> int:
    raw = pax.get(key)
    if not raw:
        value = otherwise
    elif raw.isdigit() and len(raw) < 20:
        value = int(raw)
    else:
        raise _malformed(f"a pax record's {key} is not a number")
    if value > maximum:
        raise _malformed(f"an entry's {key} is out of range")
    return value


def _mtime_ns(header: bytes, pax: Mapping[str, bytes], *, exact: bool) -> int:
    raw = pax.get("mtime")
    try:
        seconds = Decimal(raw.decode("ascii")) if raw else Decimal(_number(header[_MTIME], "mtime"))
    except InvalidOperation, UnicodeDecodeError:
        raise _malformed("a pax record's mtime is not a number") from None
    if not seconds.is_finite() or seconds.copy_abs() >= 2**63:
        raise _malformed("an entry's time is out of range")
    if not exact and abs(seconds) > _TIME_MAX_S:
        return 0  # In nanoseconds, this time does not fit into 64 bits. containerd resets such a time too.
    return int(seconds * 1_000_000_000)
