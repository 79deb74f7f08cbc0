"""Snapshot files, which are written in encrypted chunks, synced and renamed into place.

The format is:

    header: magic 8 | version 4 | key ID 8 | salt 16 | index 8 | term 8 | checksum 4
    chunk: length 4 | checksum 4 | ciphertext and tag

Chunk 0 holds the membership and the others hold the state. The top bit of the length marks the last chunk. The chunk
number is the nonce. It is authenticated with the index, the term and the last-chunk flag, so reordered or missing
chunks are detected.

A snapshot from the leader is staged with the suffix `.received` until the log contains its `records.ReceivedMark`.
"""

import io
import struct
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, cast, override
from zlib import crc32

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from orch_consensus.datastore import SnapshotWriter
from orch_consensus.errors import DurabilityLost, SnapshotCorrupt, UnknownFormat
from orch_consensus.files import Files, WritableFile
from orch_consensus.keys import Keyring, new_salt
from orch_consensus.membership import SnapshotMeta
from orch_raft.membership_encoding import decode_membership, encode_membership

_HEADER = struct.Struct(">8sI8s16sQQ")
_HEADER_BYTES = _HEADER.size + 4
_MAGIC = b"ORCHSNP\n"
_VERSION = 1
_PURPOSE = b"orch raft snapshot"
_CHUNK = struct.Struct(">II")
_LAST = 1 << 31
_NONCE = struct.Struct(">4xQ")
_CONTEXT = struct.Struct(">QQQB")
_SUFFIX = ".snap"
#: Index of the bootstrap snapshot. Log entries start after it.
BOOTSTRAP_INDEX = 1
_TEMP_SUFFIX = ".tmp"
_RECEIVED_SUFFIX = ".received"
#: The largest chunk that is read. It limits the memory that a corrupt length can make the reader allocate.
_MAX_CHUNK_BYTES = 64 * 1024 * 1024


def _name(term: int, index: int) -> str:
    return f"{term:016x}-{index:016x}{_SUFFIX}"


def _context(index: int, term: int, number: int, *, last: bool) -> bytes:
    return _CONTEXT.pack(index, term, number, last)


class _ChunkWriter(io.RawIOBase):
    """A stream that writes encrypted chunks to a file."""

    def __init__(self, file: WritableFile, cipher: AESGCM, meta: SnapshotMeta, offset: int, chunk_bytes: int) -> None:
        super().__init__()
        self._file = file
        self._cipher = cipher
        self._meta = meta
        self._chunk_bytes = chunk_bytes
        self._pending = bytearray()
        self._number = 0
        self.offset = offset

    @override
    def writable(self) -> bool:
        return True

    @override
    def write(self, data: bytes) -> int:  # type: ignore[override]  # the base class takes any buffer
        self._pending += data
        while len(self._pending) > self._chunk_bytes:
            self.write_chunk(bytes(self._pending[: self._chunk_bytes]), last=False)
            del self._pending[: self._chunk_bytes]
        return len(data)

    def write_chunk(self, plain: bytes, *, last: bool) -> None:
        """Encrypts one chunk and appends it to the snapshot file."""
        context = _context(self._meta.index, self._meta.term, self._number, last=last)
        ciphertext = self._cipher.encrypt(_NONCE.pack(self._number), plain, context)
        length = len(ciphertext) | (_LAST if last else 0)
        self._file.write(self.offset, _CHUNK.pack(length, crc32(ciphertext, length)) + ciphertext)
        self.offset += _CHUNK.size + len(ciphertext)
        self._number += 1

    def finish(self) -> None:
        """Writes the last chunk, which may be empty."""
        self.write_chunk(bytes(self._pending), last=True)
        self._pending.clear()


class _ChunkReader(io.RawIOBase):
    """A readable stream that decrypts the state in a snapshot file. Any read may raise `SnapshotCorrupt`."""

    def __init__(self, files: Files, path: Path, cipher: AESGCM, index: int, term: int) -> None:
        super().__init__()
        self._files = files
        self._path = path
        self._cipher = cipher
        self._index = index
        self._term = term
        self._number = 0
        self._offset = _HEADER_BYTES
        self._ready = memoryview(b"")
        self._ended = False

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]  # the base class takes any buffer
        while not self._ready and not self._ended:
            self._ready = memoryview(self.read_chunk())
        count = min(len(buffer), len(self._ready))
        buffer[:count] = self._ready[:count]
        self._ready = self._ready[count:]
        return count

    def read_chunk(self) -> bytes:
        """Reads and decrypts the next chunk."""
        head = self._files.read(self._path, self._offset, _CHUNK.size)
        if len(head) < _CHUNK.size:
            raise SnapshotCorrupt(self._path, self._offset, "the file ends before its last chunk")
        length, checksum = _CHUNK.unpack(head)
        last = bool(length & _LAST)
        size = length & ~_LAST
        ciphertext = b"" if size > _MAX_CHUNK_BYTES else self._files.read(self._path, self._offset + _CHUNK.size, size)
        if len(ciphertext) != size or crc32(ciphertext, length) != checksum:
            raise SnapshotCorrupt(self._path, self._offset, f"chunk {self._number} does not match its checksum")
        context = _context(self._index, self._term, self._number, last=last)
        try:
            plain = self._cipher.decrypt(_NONCE.pack(self._number), ciphertext, context)
        except InvalidTag:
            raise SnapshotCorrupt(self._path, self._offset, f"chunk {self._number} was altered or moved") from None
        self._offset += _CHUNK.size + size
        self._number += 1
        self._ended = last
        return plain


class SnapshotReceiver:
    """Writes a snapshot that is arriving from the leader to a staging file on disk. Not thread-safe."""

    def __init__(self, files: Files, path: Path, keyring: Keyring, meta: SnapshotMeta, chunk_bytes: int) -> None:
        self._files = files
        self._path = path.with_suffix(_RECEIVED_SUFFIX)
        self._temp_path = path.with_suffix(_RECEIVED_SUFFIX + _TEMP_SUFFIX)
        for leftover in (self._temp_path, self._path):
            if leftover.name in files.list(path.parent):
                files.remove(leftover)
        self._file = files.create(self._temp_path)
        self._chunks = _write_header(self._file, path, keyring, meta, chunk_bytes)

    def write(self, data: bytes) -> None:
        """Appends the next piece of the snapshot's state to the staging file. Raises OSError on failure."""
        self._chunks.write(data)

    def finish(self) -> int:
        """Syncs the new snapshot file, renames it into place and returns its size in bytes. Raises OSError."""
        self._chunks.finish()
        self._file.sync_data()
        self._file.close()
        self._files.rename(self._temp_path, self._path)
        self._files.sync_directory(self._path.parent)
        return self._chunks.offset

    def abandon(self) -> None:
        """Discards an incomplete snapshot. If removal fails, the next start cleans it up."""
        self._file.close()
        with suppress(OSError):
            self._files.remove(self._temp_path)


class SnapshotStore:
    """Saves, opens and installs the encrypted snapshot files in one directory.

    `save`, `pinned` and `install` may run concurrently.
    """

    def __init__(self, files: Files, directory: Path, keyring: Keyring, chunk_bytes: int) -> None:
        self._files = files
        self._directory = directory
        self._keyring = keyring
        self._chunk_bytes = chunk_bytes
        self._lock = threading.Lock()
        self._pins: Counter[str] = Counter()

    def is_empty(self) -> bool:
        """Returns whether there are no snapshots."""
        return not self._names()

    def change_key(self, keyring: Keyring) -> None:
        """Encrypts future snapshots with the current key of `keyring`."""
        self._keyring = keyring

    def key_ids(self) -> frozenset[bytes]:
        """Returns the IDs of the encryption keys that the snapshots use. Raises OSError on failure."""
        return frozenset(_Header.read(self._files, self._directory / name).key_id for name in self._names())

    def save(self, meta: SnapshotMeta, write_state: SnapshotWriter) -> int:
        """Writes a snapshot durably, removes the older ones and returns its size in bytes.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        path = self._directory / _name(meta.term, meta.index)
        temp_path = path.with_suffix(_TEMP_SUFFIX)
        try:
            if temp_path.name in self._files.list(self._directory):
                self._files.remove(temp_path)
            size_bytes = self._write(temp_path, path, meta, write_state)
            self._files.rename(temp_path, path)
            self._files.sync_directory(self._directory)
            self._remove_before(path.name)
        except OSError as error:
            with suppress(OSError):  # If the disk is full, the log needs this space.
                self._files.remove(temp_path)
            raise DurabilityLost(f"write the snapshot {path}", error) from error
        return size_bytes

    def receive(self, meta: SnapshotMeta) -> SnapshotReceiver:
        """Returns a receiver that stages a snapshot from the leader on disk.

        Raises:
            OSError: A disk operation failed.
        """
        path = self._directory / _name(meta.term, meta.index)
        return SnapshotReceiver(self._files, path, self._keyring, meta, self._chunk_bytes)

    def has_received(self, index: int, term: int) -> bool:
        """Returns whether a received snapshot is staged and complete."""
        name = _name(term, index)
        return Path(name).with_suffix(_RECEIVED_SUFFIX).name in self._files.list(self._directory)

    def install(self, index: int, term: int) -> None:
        """Renames a staged snapshot from the leader into place, and removes the older snapshots.

        The snapshot's `ReceivedMark` must already be in the log.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        path = self._directory / _name(term, index)
        try:
            self._files.rename(path.with_suffix(_RECEIVED_SUFFIX), path)
            self._files.sync_directory(self._directory)
            self._remove_before(path.name)
        except OSError as error:
            raise DurabilityLost(f"install the snapshot {path}", error) from error

    def discard_received(self, index: int, term: int) -> None:
        """Removes a staged snapshot. Raises OSError on failure."""
        if self.has_received(index, term):
            self._files.remove((self._directory / _name(term, index)).with_suffix(_RECEIVED_SUFFIX))

    @staticmethod
    def has_state(meta: SnapshotMeta) -> bool:
        """Returns whether a snapshot contains state. The bootstrap snapshot only has a membership."""
        return meta.index > BOOTSTRAP_INDEX

    def open_latest(self) -> tuple[SnapshotMeta, BinaryIO]:
        """Returns the metadata and state stream of the latest snapshot, which must exist.

        Raises:
            SnapshotCorrupt: The snapshot cannot be read. Reading the stream may also raise this.
            EncryptionKeyError: A key is missing.
            OSError: A disk operation failed.
        """
        return self._open(self._names()[-1])

    @contextmanager
    def pinned(self) -> Iterator[tuple[SnapshotMeta, BinaryIO]]:
        """Yields the latest snapshot's metadata and state stream, and keeps its file until the context exits.

        Raises the same errors as `open_latest`.
        """
        with self._lock:
            name = self._names()[-1]
            self._pins[name] += 1
        try:
            yield self._open(name)
        finally:
            with self._lock:
                self._pins[name] -= 1

    def remove_leftovers(self) -> None:
        """Removes temporary and staged files and all but the latest snapshot."""
        for name in self._files.list(self._directory):
            if name.endswith((_TEMP_SUFFIX, _RECEIVED_SUFFIX)):
                self._files.remove(self._directory / name)
        for name in self._names()[:-1]:
            self._files.remove(self._directory / name)

    def _names(self) -> list[str]:
        return [name for name in self._files.list(self._directory) if name.endswith(_SUFFIX)]

    def _remove_before(self, newest: str) -> None:
        with self._lock:
            for name in self._names():
                if name < newest and not self._pins[name]:
                    self._files.remove(self._directory / name)

    def _open(self, name: str) -> tuple[SnapshotMeta, BinaryIO]:
        path = self._directory / name
        header = _Header.read(self._files, path)
        if name != _name(header.term, header.index):
            raise SnapshotCorrupt(path, 0, "its header does not match its file name")
        cipher = self._keyring.cipher(header.key_id, header.salt, _PURPOSE, path)
        reader = _ChunkReader(self._files, path, cipher, header.index, header.term)
        try:
            membership = decode_membership(reader.read_chunk())
        except ValueError as error:
            raise SnapshotCorrupt(path, _HEADER_BYTES, str(error)) from error
        meta = SnapshotMeta(header.index, header.term, membership)
        return meta, cast("BinaryIO", io.BufferedReader(reader, self._chunk_bytes))

    def _write(self, temp_path: Path, path: Path, meta: SnapshotMeta, write_state: SnapshotWriter) -> int:
        file = self._files.create(temp_path)
        try:
            chunks = _write_header(file, path, self._keyring, meta, self._chunk_bytes)
            write_state(cast("BinaryIO", chunks))
            chunks.finish()
            file.sync_data()
        finally:
            file.close()
        return chunks.offset


@dataclass(frozen=True, slots=True)
class _Header:
    """The header of a snapshot file."""

    key_id: bytes
    salt: bytes
    index: int
    term: int

    @classmethod
    def read(cls, files: Files, path: Path) -> _Header:
        """Reads the header. Raises `SnapshotCorrupt` or OSError on failure."""
        raw = files.read(path, 0, _HEADER_BYTES)
        if len(raw) < _HEADER_BYTES or crc32(raw[: _HEADER.size]) != int.from_bytes(raw[_HEADER.size :], "big"):
            raise SnapshotCorrupt(path, 0, "its header does not match its checksum")
        magic, version, key_id, salt, index, term = _HEADER.unpack_from(raw)
        if magic != _MAGIC:
            raise SnapshotCorrupt(path, 0, "it is not a snapshot")
        if version != _VERSION:
            raise UnknownFormat(path, version, _VERSION)
        return cls(key_id, salt, index, term)


def _write_header(
    file: WritableFile, path: Path, keyring: Keyring, meta: SnapshotMeta, chunk_bytes: int
) -> _ChunkWriter:
    """Writes a snapshot file's header and membership, and returns the stream to write the state to."""
    membership = encode_membership(meta.membership)
    salt = new_salt()
    key_id = keyring.current_id
    header = _HEADER.pack(_MAGIC, _VERSION, key_id, salt, meta.index, meta.term)
    file.write(0, header + crc32(header).to_bytes(4, "big"))
    cipher = keyring.cipher(key_id, salt, _PURPOSE, path)
    chunks = _ChunkWriter(file, cipher, meta, _HEADER_BYTES, chunk_bytes)
    chunks.write_chunk(membership, last=False)
    return chunks
