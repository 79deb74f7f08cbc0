"""Writes and removes state files atomically and durably, so that they survive a crash or a power loss.

A write syncs a temporary file, renames it and syncs its directory. docs/internals/upgrades.md lists the files.
"""

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


@contextlib.contextmanager
def replacing(path: Path, *, durable: bool = True) -> Iterator[BinaryIO]:
    """Yields a stream whose content atomically replaces a file when the block ends without an error.

    Args:
        path: the file. Only its owner can read it afterwards.
        durable: whether to wait for the disk. Turn it off only for data that is expendable after a power loss.

    Raises:
        OSError: the write failed; the file has its old or its new content.
    """
    temporary = path.with_name(f".{path.name[:200]}.{os.urandom(4).hex()}.tmp")  # a name has at most 255 bytes
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as stream:
            yield stream
            if durable:
                stream.flush()
                os.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_directory(path.parent)


def write_file(path: Path, content: bytes, *, durable: bool = True) -> None:
    """Atomically replaces a file with `content`; see `replacing`."""
    with replacing(path, durable=durable) as stream:
        stream.write(content)


def remove_file(path: Path) -> None:
    """Removes a file, if it exists, and syncs its directory so that a power loss cannot bring the file back."""
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
        sync_directory(path.parent)


def remove_temporary_files(directory: Path) -> None:
    """Removes the temporary files that a crash during `replacing` has left in a directory, ignoring errors.

    No write may be in progress in that directory.
    """
    for path in directory.glob(".*.????????.tmp"):
        with contextlib.suppress(OSError):
            path.unlink()


def sync_directory(path: Path) -> None:
    """Calls fsync on a directory, so that the creations, renames and removals in it survive a power loss."""
    if sys.platform == "win32":  # Windows cannot open a directory.
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
