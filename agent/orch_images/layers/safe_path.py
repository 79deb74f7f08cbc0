"""Opens directories under a root one component at a time, using file descriptors and never following links."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from orch_images.errors import ArchiveRefused

_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
#: The flags for `os.open` that create a new file, and fail if the name already exists.
NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_CACHED_DIRECTORIES = 32
_UID_MAP = Path("/proc/self/uid_map")
#: Only the initial user namespace maps all IDs to themselves.
_IN_USER_NAMESPACE = _UID_MAP.exists() and _UID_MAP.read_text().split() != ["0", "0", str(2**32 - 1)]
#: The prefix of overlayfs's extended attributes. Root in a user namespace cannot write `trusted.*`.
OVERLAY_PREFIX = "user.overlay." if _IN_USER_NAMESPACE else "trusted.overlay."
#: Marks a directory that hides the content of lower layers.
OPAQUE_XATTR = f"{OVERLAY_PREFIX}opaque"


def split_path(path: str, *, depth_max: int) -> tuple[str, ...]:
    """Returns the components of an archive's path. `..` is resolved lexically and stops at the root, as in containerd.

    Raises:
        ArchiveRefused: it has too many components.
    """
    parts = tuple(part for part in os.path.normpath(f"/{path}").split("/") if part)
    if len(parts) > depth_max:
        raise ArchiveRefused(
            f"the archive's path {path[:200]!r} is deeper than {depth_max} directories", "reduce its depth"
        )
    return parts


class SafeRoot:
    """Opens directories below a root without following symlinks, so that no path can escape the root.

    Recently used directories stay open, because the entries of one directory are usually adjacent in an archive.
    """

    def __init__(self, root: str) -> None:
        self._root_fd = os.open(root, _OPEN_DIRECTORY)
        self._open: dict[tuple[str, ...], int] = {}

    def close(self) -> None:
        """Closes every descriptor."""
        for descriptor in self._open.values():
            os.close(descriptor)
        self._open.clear()
        os.close(self._root_fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def directory(self, parts: tuple[str, ...], *, create: bool) -> int:
        """Returns a file descriptor for the directory `parts`, valid until the next call.

        With `create`, missing directories are created with mode 0755.

        Raises:
            ArchiveRefused: a component is a link or another non-directory, or is missing and `create` is not set.
        """
        if not parts:
            return self._root_fd
        cached = self._open.get(parts)
        if cached is not None:
            return cached
        depth = self._open_depth(parts)
        descriptor = self._open[parts[:depth]] if depth else self._root_fd
        owned = False  # The first descriptor belongs to the cache, and must stay open.
        for index in range(depth, len(parts)):
            try:
                child = self._step(descriptor, parts, index, create=create)
            finally:
                if owned:
                    os.close(descriptor)
            descriptor = child
            owned = True
        self._remember(parts, descriptor)
        return descriptor

    def parent(self, path: str) -> tuple[int, str]:
        """Returns a descriptor of the directory that holds `path`, valid until the next call, and the last component.

        Raises:
            ArchiveRefused: a directory in the path is missing or is a link, or a component is not a plain name.
        """
        parts = tuple(path.removeprefix("/").split("/"))
        _check_name(parts, len(parts) - 1)
        return self.directory(parts[:-1], create=False), parts[-1]

    def clear(self, path: str) -> tuple[int, str]:
        """Removes the file or symlink at `path`, if there is one, to make room for a new entry.

        Returns a descriptor of the parent directory, valid until the next call, and the last component of `path`.

        Raises:
            ArchiveRefused: a directory in the path is missing or is a link, or a component is not a plain name.
        """
        parent, name = self.parent(path)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=parent)
        return parent, name

    def forget(self, parts: tuple[str, ...]) -> None:
        """Closes the cached descriptors of the directory `parts` and its descendants, after it was replaced."""
        for key in [key for key in self._open if key[: len(parts)] == parts]:
            os.close(self._open.pop(key))

    def _open_depth(self, parts: tuple[str, ...]) -> int:
        """Returns the depth of a directory's nearest ancestor that has a cached descriptor, or 0 for the root."""
        for depth in range(len(parts) - 1, 0, -1):
            if parts[:depth] in self._open:
                return depth
        return 0

    def _remember(self, parts: tuple[str, ...], descriptor: int) -> None:
        if len(self._open) >= _CACHED_DIRECTORIES:
            oldest = next(iter(self._open))
            os.close(self._open.pop(oldest))
        self._open[parts] = descriptor

    def _step(self, descriptor: int, parts: tuple[str, ...], index: int, *, create: bool) -> int:
        _check_name(parts, index)
        name = parts[index]
        hides_below = False
        try:
            return os.open(name, _OPEN_DIRECTORY, dir_fd=descriptor)
        except FileNotFoundError:
            if not create:
                raise _refused(parts, index, "does not exist") from None
        except NotADirectoryError:
            if not (create and self._is_whiteout(descriptor, name)):
                raise _refused(parts, index, "is not a directory") from None
            # The layer deletes this path and then creates it again. The deleted content must not show through.
            os.unlink(name, dir_fd=descriptor)
            hides_below = True
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.ENAMETOOLONG):
                raise _refused(parts, index, "is a link or its name is too long") from None
            raise
        os.mkdir(name, 0o755, dir_fd=descriptor)
        child = os.open(name, _OPEN_DIRECTORY, dir_fd=descriptor)
        os.fchmod(child, 0o755)  # regardless of the umask
        if hides_below:
            os.setxattr(child, OPAQUE_XATTR, b"y")
        return child

    @staticmethod
    def _is_whiteout(descriptor: int, name: str) -> bool:
        return is_whiteout(os.stat(name, dir_fd=descriptor, follow_symlinks=False))


@contextlib.contextmanager
def opened_entry(parent: int, name: str) -> Iterator[int]:
    """Yields a descriptor of a file, directory or FIFO in a directory, or raises OSError if it is a link."""
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def is_whiteout(status: os.stat_result) -> bool:
    """Returns whether a file is an overlayfs whiteout, which is a character device 0:0."""
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0


def is_plain_name(name: str) -> bool:
    """Returns whether a name is a single path component: not empty, `.` or `..`, and without `/` or NUL."""
    return name not in ("", ".", "..") and "/" not in name and "\0" not in name


def name_on_disk(name: str) -> str:
    """Normalises a file name to the string that listing its directory would return.

    Different strings can encode to the same bytes: a letter, and the surrogate escapes for its bytes (PEP 383). Returns
    "" if the name cannot be encoded, so that no file can have it.
    """
    try:
        return os.fsdecode(os.fsencode(name))
    except UnicodeError:
        return ""


def _check_name(parts: tuple[str, ...], index: int) -> None:
    if not is_plain_name(parts[index]):
        raise _refused(parts, index, "does not end with a file name")


def _refused(parts: tuple[str, ...], index: int, reason: str) -> ArchiveRefused:
    path = "/".join(parts)[:200]
    where = "/".join(parts[: index + 1])[:200]
    return ArchiveRefused(f"cannot create the archive's entry {path!r}: {where!r} {reason}", "create the archive again")
