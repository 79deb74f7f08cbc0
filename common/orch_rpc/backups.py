"""Reads and writes the file that `orch backup save` creates, a backup of the cluster's state.

The file consists of a magic string and the `BackupPart` messages that a manager sent, each with a four-byte length
prefix.
"""

import hashlib
import struct
from dataclasses import dataclass
from typing import BinaryIO, Final

from google.protobuf.message import DecodeError

from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_rpc.errors import InvalidArgument

MAGIC: Final = b"orch backup 1\n"
FORMAT: Final = 1
_LENGTH: Final = struct.Struct(">I")
_MAX_PART_BYTES: Final = 2 * 1024 * 1024
_ADVICE: Final = "use a complete file created by orch backup save"


@dataclass(frozen=True, slots=True)
class Backup:
    """The contents of a backup file of the cluster's state, after its size and digest have been verified."""

    #: The backup's metadata.
    header: control.BackupHeader
    #: A snapshot of the store.
    data: bytes


def write_part(stream: BinaryIO, part: control.BackupPart) -> None:
    """Appends one length-prefixed part to a backup file, preceded by the magic string if it is the header.

    The stream may be a pipe.
    """
    if part.HasField("header"):
        stream.write(MAGIC)
    data = part.SerializeToString()
    stream.write(_LENGTH.pack(len(data)) + data)


def read_backup(stream: BinaryIO) -> Backup:
    """Reads a backup file of the cluster's state, and verifies its format, size and digest.

    Raises:
        InvalidArgument: the file is not a backup, has an unsupported format, or is truncated or damaged.
    """
    if stream.read(len(MAGIC)) != MAGIC:
        raise _unusable("it is not a backup of an orch cluster")
    header: control.BackupHeader | None = None
    pieces: list[bytes] = []
    size = 0
    while True:
        part = _next_part(stream)
        kind = part.WhichOneof("part")
        if kind == "header" and header is None:
            header = part.header
            if header.format != FORMAT:
                raise _unusable(f"it has format {header.format}, and this version of orch reads {FORMAT}")
        elif kind == "data" and header is not None:
            size += len(part.data)
            if size > defaults.BACKUP_BYTES:
                raise _unusable(f"it has more than {defaults.BACKUP_BYTES} bytes")
            pieces.append(part.data)
        elif kind == "trailer" and header is not None:
            break
        else:
            raise _unusable("its parts are not in order")
    data = b"".join(pieces)
    if part.trailer.size_bytes != len(data) or part.trailer.digest != hashlib.sha256(data).digest():
        raise _unusable("its content does not match its digest")
    if stream.read(1):
        raise _unusable("it has trailing data")
    return Backup(header, data)


def _next_part(stream: BinaryIO) -> control.BackupPart:
    prefix = stream.read(_LENGTH.size)
    if len(prefix) != _LENGTH.size:
        raise _unusable("it is truncated")
    (length,) = _LENGTH.unpack(prefix)
    if length > _MAX_PART_BYTES:
        raise _unusable("it is damaged")
    data = stream.read(length)
    if len(data) != length:
        raise _unusable("it is truncated")
    try:
        return control.BackupPart.FromString(data)
    except DecodeError as error:
        raise _unusable("it is damaged") from error


def _unusable(why: str) -> InvalidArgument:
    return InvalidArgument("cannot use the backup", why, _ADVICE)
