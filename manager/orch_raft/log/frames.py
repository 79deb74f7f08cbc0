"""The frame format of log segments, and how to distinguish a torn write from corruption.

A frame holds one batch. It is aligned to 16 bytes and consists of a header, an encrypted body and padding:

    magic 4 | body length 4 | checksum of the rest 4 | checksum of the header 4
    nonce 12 | ciphertext and tag ... | zeros, then 0xEE, up to the next multiple of 16

Unwritten space reads as zeros, and a disk writes whole 512-byte sectors in any order. A torn frame therefore contains
an all-zero sector (which ciphertext never does), ends in a zero or extends past the end of the file. Any other mismatch
is corruption. So is a bad frame followed by a valid one, because each frame is synced before the next is written.

The header checksum covers the segment's salt and the frame's offset, so a moved or copied frame is invalid.

In segments of version 1, a frame has no nonce field, because its offset is the nonce. Such frames are only read.
"""

import os
import struct
from dataclasses import dataclass
from enum import Enum
from zlib import crc32

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

ALIGNMENT_BYTES = 16
SECTOR_BYTES = 512
HEADER_BYTES = 16
_HEADER = struct.Struct(">4sIII")
_MAGIC = b"\xd7orL"
_END_MARK = 0xEE
_BOUND_TO = struct.Struct(">16sQ")
#: Nonces are random rather than derived from the position, because after a restart a new frame is written at the offset
#: of a frame that was lost.
_NONCE_BYTES = 12
_SEQUENCE = struct.Struct(">Q")


class Fault(Enum):
    """The reason why there is no valid frame at an offset."""

    #: The rest of the file is zeros and was never written.
    END = "end"
    #: The write was interrupted and never acknowledged.
    TORN = "torn"
    #: The frame was written completely but has changed since.
    CORRUPT = "damaged"


@dataclass(frozen=True, slots=True)
class Frame:
    """A frame that was read from a log segment, verified and decrypted."""

    #: The decrypted body.
    plain: bytes
    #: Offset of the next frame.
    end_offset: int


@dataclass(frozen=True, slots=True)
class NoFrame:
    """The result of reading a missing or invalid frame. `reason` completes the sentence 'the record ...'."""

    fault: Fault
    reason: str


class FrameCodec:
    """Encodes and decodes the encrypted, checksummed frames of one log segment."""

    def __init__(self, cipher: AESGCM, salt: bytes, *, has_offset_nonces: bool = False) -> None:
        self._cipher = cipher
        self._salt = salt
        #: Whether the segment has version 1. No frame may be added to it.
        self.has_offset_nonces = has_offset_nonces

    def encode(self, plain: bytes, offset: int, sequence: int) -> bytes:
        """Encrypts a batch and returns its frame.

        Args:
            plain: The encoded batch.
            offset: The frame's position in the segment.
            sequence: The frame's sequence number, used as associated data.
        """
        nonce = os.urandom(_NONCE_BYTES)
        body = nonce + self._cipher.encrypt(nonce, plain, _SEQUENCE.pack(sequence))
        pad_bytes = ALIGNMENT_BYTES - len(body) % ALIGNMENT_BYTES
        rest = body + bytes(pad_bytes - 1) + bytes((_END_MARK,))
        return self._header(len(body), crc32(rest), offset) + rest

    def read(self, segment: bytes, written_end: int, offset: int, sequence: int) -> Frame | NoFrame:
        """Reads and decrypts the frame at an offset, or returns a `NoFrame` that says why there is none.

        Args:
            segment: The contents of the whole segment.
            written_end: The offset after the segment's last non-zero byte.
            offset: The start of the frame.
            sequence: The expected sequence number.
        """
        body_bytes = self._body_length(segment, offset)
        if body_bytes is None:
            return _no_header(segment, written_end, offset)
        end = _end_offset(offset, body_bytes)
        rest = segment[offset + HEADER_BYTES : end]
        if crc32(rest) != _rest_checksum(segment, offset) or len(rest) != end - offset - HEADER_BYTES:
            if _was_torn(segment, offset, end):
                return NoFrame(Fault.TORN, "is incomplete")
            return NoFrame(Fault.CORRUPT, "does not match its checksum")
        if self.has_offset_nonces:
            nonce, ciphertext = offset.to_bytes(_NONCE_BYTES), rest[:body_bytes]
        else:
            nonce, ciphertext = rest[:_NONCE_BYTES], rest[_NONCE_BYTES:body_bytes]
        try:
            plain = self._cipher.decrypt(nonce, ciphertext, _SEQUENCE.pack(sequence))
        except InvalidTag, ValueError:  # A ValueError means that the body is too short for a nonce.
            return NoFrame(Fault.CORRUPT, f"is not record {sequence} of this log, or was tampered with")
        return Frame(plain, end)

    def find_valid_after(self, segment: bytes, offset: int) -> int | None:
        """Returns the offset of the next frame with valid checksums, if any."""
        at = segment.find(_MAGIC, offset + 1)
        while at >= 0:
            body_bytes = self._body_length(segment, at) if at % ALIGNMENT_BYTES == 0 else None
            if body_bytes is not None:
                rest = segment[at + HEADER_BYTES : _end_offset(at, body_bytes)]
                if crc32(rest) == _rest_checksum(segment, at):
                    return at
            at = segment.find(_MAGIC, at + 1)
        return None

    def _header(self, body_bytes: int, rest_checksum: int, offset: int) -> bytes:
        bound_to = crc32(_BOUND_TO.pack(self._salt, offset))
        checksum = crc32(_HEADER.pack(_MAGIC, body_bytes, rest_checksum, 0)[:12], bound_to)
        return _HEADER.pack(_MAGIC, body_bytes, rest_checksum, checksum)

    def _body_length(self, segment: bytes, offset: int) -> int | None:
        """Returns the body length of the frame at `offset`, or None if its header is invalid."""
        header = segment[offset : offset + HEADER_BYTES]
        if len(header) < HEADER_BYTES:
            return None
        magic, body_bytes, rest_checksum, _ = _HEADER.unpack(header)
        if magic != _MAGIC or header != self._header(body_bytes, rest_checksum, offset):
            return None
        return int(body_bytes)


def frame_bytes(plain_bytes: int) -> int:
    """Returns the size on disk of the frame that holds an encoded batch of `plain_bytes` bytes."""
    tag_bytes = 16
    return _end_offset(0, _NONCE_BYTES + plain_bytes + tag_bytes)


def _rest_checksum(segment: bytes, offset: int) -> int:
    _, _, rest_checksum, _ = _HEADER.unpack_from(segment, offset)
    return int(rest_checksum)


def _end_offset(offset: int, body_bytes: int) -> int:
    pad_bytes = ALIGNMENT_BYTES - body_bytes % ALIGNMENT_BYTES
    return offset + HEADER_BYTES + body_bytes + pad_bytes


def _no_header(segment: bytes, written_end: int, offset: int) -> NoFrame:
    """Returns whether a missing or invalid frame header means the end of the log, a torn write or corruption."""
    if written_end <= offset:
        return NoFrame(Fault.END, "was never written")
    if written_end <= offset + HEADER_BYTES:
        return NoFrame(Fault.TORN, "has a truncated header")
    if segment[offset : offset + HEADER_BYTES] == bytes(HEADER_BYTES):
        return NoFrame(Fault.TORN, "has data but no header")
    return NoFrame(Fault.CORRUPT, "has a header that does not match its checksum")


def _was_torn(segment: bytes, offset: int, end: int) -> bool:
    """Returns whether a frame with a valid header shows signs of an interrupted write."""
    if end > len(segment) or segment[end - 1] == 0:
        return True
    first_sector = (offset // SECTOR_BYTES + 1) * SECTOR_BYTES
    zeros = bytes(SECTOR_BYTES)
    return any(
        segment[sector : sector + SECTOR_BYTES] == zeros
        for sector in range(first_sector, end - SECTOR_BYTES + 1, SECTOR_BYTES)
    )
