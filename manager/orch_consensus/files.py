"""The file system interface that the Raft log and the key file use, and its real implementation.

All their file access goes through this interface, so that tests can simulate lost writes, torn writes and I/O errors.
"""

import fcntl
import os
import stat
from pathlib import Path
from typing import Protocol

_DIRECTORY_MODE = 0o700
_FILE_MODE = 0o600


class WritableFile(Protocol):
    """A file open for writing. All methods raise OSError on failure."""

    def write(self, offset_bytes: int, data: bytes) -> None:
        """Writes all of `data` at an offset."""
        ...

    def truncate(self, size_bytes: int) -> None:
        """Truncates the file."""
        ...

    def sync_data(self) -> None:
        """Flushes the contents and the file size to stable storage."""
        ...

    def close(self) -> None:
        """Closes the file without syncing."""
        ...


class DirectoryLock(Protocol):
    """An exclusive lock on a state directory."""

    def release(self) -> None:
        """Releases the lock."""
        ...


class Files(Protocol):
    """The file operations that the log needs. All raise OSError on failure."""

    def lock(self, path: Path) -> DirectoryLock | None:
        """Locks a file, creating it if necessary. Returns None if another process holds the lock."""
        ...

    def mode(self, path: Path) -> int:
        """Returns the permission bits of a file."""
        ...

    def create_directory(self, path: Path) -> None:
        """Creates an owner-only directory if it is missing, and syncs its parent."""
        ...

    def list(self, directory: Path) -> list[str]:
        """Returns the sorted names in a directory."""
        ...

    def read(self, path: Path, offset_bytes: int = 0, size_bytes: int | None = None) -> bytes:
        """Reads all or part of a file. Returns fewer bytes at the end of the file."""
        ...

    def create(self, path: Path, preallocate_bytes: int = 0) -> WritableFile:
        """Creates a new file and preallocates zeroed space. Fails if the file exists."""
        ...

    def open(self, path: Path) -> WritableFile:
        """Opens an existing file for writing."""
        ...

    def rename(self, source: Path, target: Path) -> None:
        """Renames a file atomically, replacing the target."""
        ...

    def remove(self, path: Path) -> None:
        """Removes a file."""
        ...

    def sync_directory(self, directory: Path) -> None:
        """Flushes a directory's entries to stable storage."""
        ...


def replace_file(files: Files, path: Path, content: bytes) -> None:
    """Replaces a small file atomically and durably, by renaming a synced temporary file over it.

    After an OSError, the file has either its old or its new content.
    """
    temp_path = path.with_suffix(".tmp")
    if temp_path.name in files.list(path.parent):
        files.remove(temp_path)
    file = files.create(temp_path)
    try:
        file.write(0, content)
        file.sync_data()
    finally:
        file.close()
    files.rename(temp_path, path)
    files.sync_directory(path.parent)


class _OsFile:
    """A `WritableFile` backed by a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, offset_bytes: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(self._descriptor, view, offset_bytes)
            offset_bytes += written
            view = view[written:]

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._descriptor, size_bytes)

    def sync_data(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class _FlockLock:
    """A flock(2) lock on an open file. The kernel releases the lock if its holder dies."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def release(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class OsFiles:
    """The implementation of `Files` that uses the real file system."""

    def lock(self, path: Path) -> DirectoryLock | None:
        """Locks a file with flock(2). Returns None if it is already locked."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _FILE_MODE)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return None
        return _FlockLock(descriptor)

    def mode(self, path: Path) -> int:
        """Returns the permission bits of a file."""
        return stat.S_IMODE(path.stat().st_mode)

    def create_directory(self, path: Path) -> None:
        """Creates an owner-only directory if it is missing, and syncs its parent."""
        if path.is_dir():
            return
        path.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
        self.sync_directory(path.parent)

    def list(self, directory: Path) -> list[str]:
        """Returns the sorted names in a directory."""
        return sorted(path.name for path in directory.iterdir())

    def read(self, path: Path, offset_bytes: int = 0, size_bytes: int | None = None) -> bytes:
        """Reads all or part of a file."""
        with path.open("rb") as file:
            file.seek(offset_bytes)
            return file.read() if size_bytes is None else file.read(size_bytes)

    def create(self, path: Path, preallocate_bytes: int = 0) -> WritableFile:
        """Creates an owner-only file and preallocates space with posix_fallocate(3)."""
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _FILE_MODE)
        try:
            if preallocate_bytes:
                os.posix_fallocate(descriptor, 0, preallocate_bytes)
        except OSError:
            os.close(descriptor)
            path.unlink(missing_ok=True)
            raise
        return _OsFile(descriptor)

    def open(self, path: Path) -> WritableFile:
        """Opens an existing file for writing."""
        return _OsFile(os.open(path, os.O_WRONLY | os.O_CLOEXEC))

    def rename(self, source: Path, target: Path) -> None:
        """Renames a file atomically."""
        source.rename(target)

    def remove(self, path: Path) -> None:
        """Removes a file."""
        path.unlink()

    def sync_directory(self, directory: Path) -> None:
        """Calls fsync(2) on a directory."""
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
