"""Log segments: preallocated files of frames.

A restart continues the last segment, so that it also works on a full disk. The header is synced before the file is
renamed into place, so an unreadable header always means corruption.

    magic 8 | version 4 | key ID 8 | salt 16 | segment number 8 | first sequence 8 | zeros 8 | checksum 4
"""

import errno
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Self
from zlib import crc32

from orch_consensus.errors import LogCorrupt, UnknownFormat
from orch_consensus.files import Files, WritableFile
from orch_consensus.keys import Keyring, new_salt
from orch_raft.log.frames import Fault, Frame, FrameCodec, frame_bytes
from orch_raft.log.records import BatchFormatError, WriteBatch, decode_batch, encode_batch
from orch_support import loggers

_log = loggers.get("raft")
_HEADER = struct.Struct(">8sI8s16sQQ8xI")
HEADER_BYTES = _HEADER.size
_MAGIC = b"ORCHLOG\n"
_VERSION = 2
_PURPOSE = b"orch raft log segment"
_SUFFIX = ".log"
#: Suffix of a file that has not been renamed into place yet.
TEMP_SUFFIX = ".tmp"
_RESERVE = "reserve"
_DISK_FULL = (errno.ENOSPC, errno.EDQUOT)

assert HEADER_BYTES % 16 == 0


@dataclass(frozen=True, slots=True)
class _Header:
    key_id: bytes
    salt: bytes
    number: int
    first_sequence: int
    version: int = _VERSION

    def pack(self) -> bytes:
        body = _HEADER.pack(_MAGIC, self.version, self.key_id, self.salt, self.number, self.first_sequence, 0)[:-4]
        return body + crc32(body).to_bytes(4, "big")

    def codec(self, keyring: Keyring, path: Path) -> FrameCodec:
        cipher = keyring.cipher(self.key_id, self.salt, _PURPOSE, path)
        return FrameCodec(cipher, self.salt, has_offset_nonces=self.version == 1)


@dataclass(frozen=True, slots=True)
class SegmentContents:
    """The decoded contents of a segment."""

    path: Path
    number: int
    key_id: bytes
    first_sequence: int
    #: The batches in write order.
    batches: tuple[WriteBatch, ...]
    #: Offset after the last valid frame.
    end_offset: int
    #: File size, including unwritten space.
    size_bytes: int
    #: Whether a torn write follows the last valid frame.
    torn: bool
    codec: FrameCodec

    @property
    def next_sequence(self) -> int:
        """The sequence number of the next frame in the log."""
        return self.first_sequence + len(self.batches)


def segment_name(number: int) -> str:
    """Returns a segment's file name. The names sort in numeric order."""
    return f"{number:016d}{_SUFFIX}"


def segment_number(name: str) -> int | None:
    """Returns the number in a segment's file name, or None for any other name."""
    digits = name.removesuffix(_SUFFIX)
    return int(digits) if name.endswith(_SUFFIX) and len(digits) == 16 and digits.isdigit() else None


def read_segment(files: Files, path: Path, keyring: Keyring) -> SegmentContents:
    """Reads and validates a segment without modifying it.

    Raises:
        LogCorrupt: A completely written record cannot be read.
        EncryptionKeyError: The segment's key is missing.
        OSError: The file cannot be read.
    """
    raw = files.read(path)
    header = _read_header(raw, path)
    codec = header.codec(keyring, path)
    batches: list[WriteBatch] = []
    offset = HEADER_BYTES
    written_end = len(raw.rstrip(b"\0"))
    while True:
        found = codec.read(raw, written_end, offset, header.first_sequence + len(batches))
        if not isinstance(found, Frame):
            break
        try:
            batches.append(decode_batch(found.plain))
        except BatchFormatError as error:
            raise LogCorrupt(path, offset, f"the record is authentic but cannot be decoded: {error}") from error
        offset = found.end_offset
    if found.fault is Fault.CORRUPT:
        raise LogCorrupt(path, offset, f"the record {found.reason}")
    torn = found.fault is Fault.TORN
    # Each frame is synced before the next is written, so only the last one can be torn.
    later = codec.find_valid_after(raw, offset) if torn else None
    if later is not None:
        raise LogCorrupt(path, offset, f"the record {found.reason}, but a valid one follows at byte {later}")
    return SegmentContents(
        path, header.number, header.key_id, header.first_sequence, tuple(batches), offset, len(raw), torn, codec
    )


def _read_header(raw: bytes, path: Path) -> _Header:
    if len(raw) < HEADER_BYTES:
        raise LogCorrupt(path, len(raw), "the file header is truncated")
    magic, version, key_id, salt, number, first_sequence, checksum = _HEADER.unpack_from(raw)
    if crc32(raw[: HEADER_BYTES - 4]) != checksum or magic != _MAGIC:
        raise LogCorrupt(path, 0, "the file header does not match its checksum")
    if not 1 <= version <= _VERSION:
        raise UnknownFormat(path, version, _VERSION)
    if number != segment_number(path.name):
        raise LogCorrupt(path, 0, f"the file contains segment {number}, which does not match its name")
    return _Header(key_id, salt, number, first_sequence, version)


def keep_reserve(files: Files, directory: Path, size_bytes: int) -> None:
    """Preallocates a reserve file, which becomes the next log segment if the disk is full by then.

    Does nothing if the reserve already exists, or if the disk is already full.
    """
    path = directory / _RESERVE
    if _RESERVE in files.list(directory):
        if files.read(path, size_bytes - 1, 1):
            return
        files.remove(path)  # A crash left the reserve incomplete.
    try:
        files.create(path, size_bytes).close()
    except OSError as error:
        if error.errno not in _DISK_FULL:
            raise


def _allocate(files: Files, path: Path, size_bytes: int) -> tuple[WritableFile, int]:
    """Creates a zero-filled file for a new segment, and returns the open file and its size.

    If the disk is full, the preallocated reserve file is renamed and used instead.
    """
    try:
        return files.create(path, size_bytes), size_bytes
    except OSError as error:
        if error.errno not in _DISK_FULL or _RESERVE not in files.list(path.parent):
            raise
    _log.error("raft.disk_full", directory=path.parent, advice="the log is using its reserve; free some space")
    files.rename(path.with_name(_RESERVE), path)
    return files.open(path), len(files.read(path))


@dataclass(slots=True)
class SegmentWriter:
    """Appends frames to a segment. The writer must not be used after it raises OSError."""

    path: Path
    #: The sequence number of the next frame.
    sequence: int
    _file: WritableFile
    _codec: FrameCodec
    _offset: int
    _size_bytes: int

    @classmethod
    def create(
        cls, files: Files, directory: Path, keyring: Keyring, *, number: int, sequence: int, size_bytes: int
    ) -> Self:
        """Creates a new, preallocated segment file with a synced header, and returns a writer for it."""
        path = directory / segment_name(number)
        header = _Header(keyring.current_id, new_salt(), number, sequence)
        temp_path = path.with_suffix(TEMP_SUFFIX)
        file, size_bytes = _allocate(files, temp_path, size_bytes)
        file.write(0, header.pack())
        file.sync_data()
        files.rename(temp_path, path)
        files.sync_directory(directory)
        return cls(path, sequence, file, header.codec(keyring, path), HEADER_BYTES, size_bytes)

    @classmethod
    def resume(cls, files: Files, segment: SegmentContents) -> Self:
        """Returns a writer that continues an existing segment, after erasing any torn write at its end.

        This needs no free disk space.
        """
        file = files.open(segment.path)
        try:
            if segment.torn:
                file.write(segment.end_offset, bytes(segment.size_bytes - segment.end_offset))
            # Sync now: once another frame or segment follows, a torn write looks like corruption.
            file.sync_data()
        except OSError:
            file.close()
            raise
        return cls(segment.path, segment.next_sequence, file, segment.codec, segment.end_offset, segment.size_bytes)

    def has_room(self, plain_bytes: int) -> bool:
        """Returns whether the segment has space left for an encoded batch of `plain_bytes` bytes."""
        return self._offset + frame_bytes(plain_bytes) <= self._size_bytes

    def append(self, batch: WriteBatch) -> int:
        """Writes and syncs a batch, and returns its size on disk in bytes."""
        frame = self._codec.encode(encode_batch(batch), self._offset, self.sequence)
        self._file.write(self._offset, frame)
        self._file.sync_data()
        self._offset += len(frame)
        self.sequence += 1
        return len(frame)

    def finish(self) -> None:
        """Truncates the segment to its used size and closes it.

        Recovery does not depend on the truncation, so it is not synced.
        """
        self._file.truncate(self._offset)
        self._file.close()

    def close(self) -> None:
        """Closes the file. Its unused space stays allocated for the next start."""
        self._file.close()
