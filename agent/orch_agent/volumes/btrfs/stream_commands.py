"""Splits a ``btrfs send`` stream into its commands, and works around faults with default ACLs and setuid bits."""

import os
import stat
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from orch_support.helper_protocol import HelperError

# The framing of version 1, from btrfs-progs' "Send stream format". Later versions are refused, because they can
# allocate space without sending data.
_START: Final = b"btrfs-stream\0" + struct.pack("<I", 1)
_COMMAND: Final = struct.Struct("<IH4x")  # length, type, checksum
_COMMAND_BYTES_MAX: Final = 64 * 1024
_NEW_SUBVOLUME: Final = (1, 2)
_CHANGES: Final = range(3, 21)
_SET_XATTR: Final = 13
_REMOVE_XATTR: Final = 14
_CHMOD: Final = 18
_CHOWN: Final = 19
_UTIMES: Final = 20
_END: Final = 21
_ATTRIBUTE: Final = struct.Struct("<HH")  # type, length
_MODE: Final = 5
_CTIME: Final = 9
_MTIME: Final = 10
_XATTR_NAME: Final = 13
_XATTR_DATA: Final = 14
_PATH: Final = 15
_TIME: Final = struct.Struct("<qI")  # seconds, nanoseconds
_CRC32C_POLYNOMIAL: Final = 0x82F63B78

DEFAULT_ACL: Final = "system.posix_acl_default"


def commands(read: Callable[[int], bytes]) -> Iterator[bytes]:
    """Validates the framing of a ``btrfs send`` stream, and yields the stream's header and then each command.

    Raises:
        HelperError: the stream is incomplete, is not version 1, or does not create exactly one subvolume.
    """

    def exactly(size_bytes: int) -> bytes:
        data = read(size_bytes)
        if len(data) < size_bytes:
            raise refused("it is incomplete")
        return data

    if exactly(len(_START)) != _START:
        raise refused("it is not a stream of btrfs send, version 1")
    yield _START
    allowed: tuple[int, ...] = _NEW_SUBVOLUME
    later = (*_CHANGES, _END)
    kind = 0
    while kind != _END:
        header = exactly(_COMMAND.size)
        size_bytes, kind = _COMMAND.unpack(header)
        if kind not in allowed or size_bytes > _COMMAND_BYTES_MAX:
            raise refused(f"it has an unexpected command of type {kind}")
        allowed = later
        yield header + exactly(size_bytes)


def refused(why: str) -> HelperError:
    """Returns the error to raise for a btrfs stream that cannot be received, with `why` as its reason."""
    advice = "the next attempt sends the whole volume; if that fails too, see dmesg on both nodes"
    return HelperError("INVALID_ARGUMENT", f"the snapshot was refused: {why}", advice)


def with_default_acl_last(stream: Iterator[bytes], inherited: bytes | None) -> Iterator[bytes]:
    """Rewrites a btrfs stream so that the subvolume's top directory gets its default ACL only at the end.

    ``btrfs receive`` creates every file in the top directory, and then renames the file into place. Each file would
    inherit the default ACL, and so be open to users who cannot read the original.

    Args:
        stream: the header and commands, as `commands` yields them.
        inherited: the default ACL of the parent snapshot's top directory, or None.
    """
    target = {_PATH: b"", _XATTR_NAME: DEFAULT_ACL.encode()}
    yield next(stream)  # the stream's header
    yield next(stream)  # the command that creates the subvolume
    last = None
    if inherited is not None:
        yield _command(_REMOVE_XATTR, target)
        last = _command(_SET_XATTR, target | {_XATTR_DATA: inherited})
    for command in stream:
        _, kind = _COMMAND.unpack_from(command)
        if kind in (_SET_XATTR, _REMOVE_XATTR) and target.items() <= _attributes(command).items():
            last = command if kind == _SET_XATTR else None
            continue
        if kind == _END and last:
            yield last
        yield command


def with_setuid_bits(stream: Iterator[bytes], snapshot: Path) -> Iterator[bytes]:
    """Adds a chmod to a btrfs stream for each setuid or setgid file that gets a new owner.

    The receiver's chown clears these bits, and ``btrfs send`` repeats a file's mode only if the mode has changed.
    The stream sets each file's owner, mode and times in that order.

    Args:
        stream: the header and commands, as `commands` yields them.
        snapshot: the directory of the snapshot that is being sent.
    """
    yield next(stream)  # the stream's header
    lacks_chmod = False
    for command in stream:
        _, kind = _COMMAND.unpack_from(command)
        if kind == _UTIMES and lacks_chmod:
            attributes = _attributes(command)
            mode = _mode_in_snapshot(snapshot, attributes)
            if stat.S_ISREG(mode) and mode & (stat.S_ISUID | stat.S_ISGID):
                yield _command(_CHMOD, {_PATH: attributes[_PATH], _MODE: struct.pack("<Q", stat.S_IMODE(mode))})
        if kind in (_CHOWN, _CHMOD, _UTIMES):
            lacks_chmod = kind == _CHOWN
        yield command


def _mode_in_snapshot(snapshot: Path, utimes: dict[int, bytes]) -> int:
    """Returns the mode of the file whose times a command sets, or 0 if the snapshot has that file under another path.

    The stream may rename the file's directory later. The path then names no file, or a file with other times.
    """
    try:
        found = (snapshot / os.fsdecode(utimes[_PATH])).lstat()
    except OSError:
        return 0
    times = [_TIME.pack(*divmod(time_ns, 10**9)) for time_ns in (found.st_ctime_ns, found.st_mtime_ns)]
    return found.st_mode if times == [utimes[_CTIME], utimes[_MTIME]] else 0


def _attributes(command: bytes) -> dict[int, bytes]:
    found = {}
    offset = _COMMAND.size
    while offset + _ATTRIBUTE.size <= len(command):
        kind, size_bytes = _ATTRIBUTE.unpack_from(command, offset)
        offset += _ATTRIBUTE.size + size_bytes
        found[kind] = command[offset - size_bytes : offset]
    return found


def _command(kind: int, attributes: dict[int, bytes]) -> bytes:
    body = b"".join(_ATTRIBUTE.pack(key, len(value)) + value for key, value in attributes.items())
    checksum = 0
    for byte in _COMMAND.pack(len(body), kind) + body:
        checksum ^= byte
        for _ in range(8):
            checksum = (checksum >> 1) ^ (_CRC32C_POLYNOMIAL if checksum & 1 else 0)
    return struct.pack("<IHI", len(body), kind, checksum) + body
