"""An in-memory disk that simulates torn writes, I/O errors and power loss."""

import errno
import random
from dataclasses import dataclass, field
from pathlib import Path

SECTOR_BYTES = 512


class PowerLossError(BaseException):
    """A simulated power loss. It derives from BaseException so that ordinary handlers do not catch it."""


@dataclass(eq=False)
class Inode:
    """A file's visible and durable contents."""

    content: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)


class SimulatedFile:
    """A file open for writing."""

    def __init__(self, disk: SimulatedDisk, inode: Inode) -> None:
        self._disk = disk
        self._inode = inode

    def write(self, offset_bytes: int, data: bytes) -> None:
        """Writes to the visible contents."""
        self._disk.operate("write")
        content = self._inode.content
        if len(content) < offset_bytes + len(data):
            self._disk.require_space()
            content.extend(bytes(offset_bytes + len(data) - len(content)))
        content[offset_bytes : offset_bytes + len(data)] = data

    def truncate(self, size_bytes: int) -> None:
        """Truncates the visible contents."""
        self._disk.operate("truncate")
        del self._inode.content[size_bytes:]

    def sync_data(self) -> None:
        """Makes the visible contents durable."""
        self._disk.operate("sync")
        self._inode.durable = bytearray(self._inode.content)

    def close(self) -> None:
        """Does nothing."""


class SimulatedLock:
    def release(self) -> None:
        """Does nothing."""


class SimulatedDisk:
    """An in-memory implementation of `Files`.

    Args:
        power_loss_at: Number of the operation during which power is lost.
        fail_at: Number of the operation that fails with EIO.
    """

    def __init__(self, power_loss_at: int | None = None, fail_at: int | None = None) -> None:
        self.power_loss_at = power_loss_at
        self.fail_at = fail_at
        #: If set, files can be neither created nor extended.
        self.is_full = False
        self.operations: list[str] = []
        self._directories: dict[Path, dict[str, Inode]] = {}
        self._durable_directories: dict[Path, list[dict[str, Inode]]] = {}

    def operate(self, name: str) -> None:
        """Counts a mutating operation and injects the fault scheduled for it, if any."""
        self.operations.append(name)
        if len(self.operations) == self.power_loss_at:
            raise PowerLossError
        if len(self.operations) == self.fail_at:
            raise OSError(errno.EIO, "Input/output error")

    def require_space(self) -> None:
        """Fails if the disk is full."""
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")

    def lock(self, path: Path) -> SimulatedLock:  # noqa: ARG002  # required by the protocol
        """Returns a lock, which is always available."""
        return SimulatedLock()

    def mode(self, path: Path) -> int:  # noqa: ARG002  # required by the protocol
        """Returns owner-only permissions."""
        return 0o600

    def create_directory(self, path: Path) -> None:
        """Creates a directory if it is missing."""
        if path not in self._directories:
            self._directories[path] = {}
            self._durable_directories[path] = [{}]

    def list(self, directory: Path) -> list[str]:
        """Returns the sorted names in a directory."""
        if directory not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(directory))
        return sorted(self._directories[directory])

    def read(self, path: Path, offset_bytes: int = 0, size_bytes: int | None = None) -> bytes:
        """Reads the visible contents of a file."""
        content = bytes(self.inode(path).content)
        end = len(content) if size_bytes is None else offset_bytes + size_bytes
        return content[offset_bytes:end]

    def create(self, path: Path, preallocate_bytes: int = 0) -> SimulatedFile:
        """Creates a new file."""
        self.operate("create")
        self.require_space()
        directory = self._directories[path.parent]
        if path.name in directory:
            raise FileExistsError(errno.EEXIST, "File exists", str(path))
        directory[path.name] = Inode(bytearray(preallocate_bytes))
        self._changed(path.parent)
        return SimulatedFile(self, directory[path.name])

    def open(self, path: Path) -> SimulatedFile:
        """Opens an existing file."""
        return SimulatedFile(self, self.inode(path))

    def rename(self, source: Path, target: Path) -> None:
        """Renames a file within its directory."""
        self.operate("rename")
        directory = self._directories[source.parent]
        directory[target.name] = directory.pop(source.name)
        self._changed(source.parent)

    def remove(self, path: Path) -> None:
        """Removes a file."""
        self.operate("remove")
        if self._directories[path.parent].pop(path.name, None) is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        self._changed(path.parent)

    def sync_directory(self, directory: Path) -> None:
        """Makes a directory's entries durable."""
        self.operate("sync directory")
        self._durable_directories[directory] = [dict(self._directories[directory])]

    def inode(self, path: Path) -> Inode:
        """Returns the inode at a path, so that a test can corrupt it."""
        try:
            return self._directories[path.parent][path.name]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path)) from None

    def after_power_loss(self, rng: random.Random) -> SimulatedDisk:
        """Returns one possible state of the disk after a power loss.

        Each directory keeps a prefix of its unsynced changes, though any removal may be undone. Each unsynced sector
        has either its old or its new contents.
        """
        disk = SimulatedDisk()
        survivors: dict[int, Inode] = {}
        for path, versions in self._durable_directories.items():
            names = dict(rng.choice(versions))
            for name, inode in versions[0].items():
                if inode not in names.values() and rng.random() < 0.5:
                    names.setdefault(name, inode)
            directory: dict[str, Inode] = {}
            for name, inode in names.items():
                if id(inode) not in survivors:
                    content = _torn(inode, rng)
                    survivors[id(inode)] = Inode(content, bytearray(content))
                directory[name] = survivors[id(inode)]
            disk._directories[path] = directory
            disk._durable_directories[path] = [dict(directory)]
        return disk

    def clone(self) -> SimulatedDisk:
        """Returns an independent copy of the visible state."""
        disk = SimulatedDisk()
        for path, names in self._directories.items():
            disk._directories[path] = {
                name: Inode(bytearray(inode.content), bytearray(inode.content)) for name, inode in names.items()
            }
            disk._durable_directories[path] = [dict(disk._directories[path])]
        return disk

    def _changed(self, directory: Path) -> None:
        self._durable_directories[directory].append(dict(self._directories[directory]))


def _torn(inode: Inode, rng: random.Random) -> bytearray:
    if inode.content == inode.durable:
        return bytearray(inode.content)
    size = rng.choice((len(inode.content), len(inode.durable)))
    result = bytearray(size)
    mostly = rng.random()
    for start in range(0, size, SECTOR_BYTES):
        end = min(start + SECTOR_BYTES, size)
        source = inode.content if rng.random() < mostly else inode.durable
        result[start:end] = source[start:end].ljust(end - start, b"\0")
    return result
