"""Creates and extracts the tar archives of ``orch cp``, following Docker's rules for destination names."""

import io
import os
import shutil
import stat
import sys
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, override

from orch_cli.errors import CliError, path_errors

#: The buffer size for tar streams. A larger one is slower, because tarfile copies its whole buffer on every read and
#: write.
COPY_BYTES = 128 * 1024
_SEARCH = getattr(os, "O_PATH", os.O_RDONLY)  # O_PATH needs no read permission, but only Linux has it
_ATTRIBUTE = "SCHILY.xattr."  # prefix of the PAX headers for extended attributes


class UnsafeArchiveError(CliError):
    """Raised when the archive that a node sends for ``orch cp`` would write files that were not requested."""

    def __init__(self, why: str) -> None:
        advice = (
            "copy to an empty directory; if that fails too, tell your administrator that the node may be compromised"
        )
        super().__init__("refused an unsafe copy", why, advice)


def source_name(path: str) -> str:
    """Returns the last component of a local path, after resolving ``.`` and ``..``."""
    return Path(os.path.abspath(path)).name or "root"


def is_local_directory(path: str, *, follow_link: bool) -> bool:
    """Returns whether a local path is a directory.

    Raises:
        CliError: the path is missing or inaccessible.
    """
    with path_errors(f"copy {path}"):
        return stat.S_ISDIR(os.stat(path, follow_symlinks=follow_link).st_mode)


def pack(path: str, name: str, target: BinaryIO, *, follow_link: bool) -> list[str]:
    """Writes a tar archive of a local file or directory, and returns warnings about skipped entries.

    Args:
        path: the file or directory.
        name: its name in the archive.
        target: the output stream.
        follow_link: whether to follow a symbolic link at the end of the path.
    """
    notes: list[str] = []

    def choose(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if info.isdev() and not info.isfifo():
            notes.append(f"skipped the device {info.name}")
            return None
        if info.isreg() or info.isdir():
            info.pax_headers = _attributes(real + info.name.removeprefix(name))
        return info

    real = os.path.realpath(path) if follow_link or path.endswith("/") else path
    with tarfile.open(fileobj=target, mode="w|", format=tarfile.PAX_FORMAT, bufsize=COPY_BYTES) as tar:
        tar.add(real, arcname=name, filter=choose)
    return notes


def _attributes(path: str) -> dict[str, str]:
    """Returns a file's extended attributes as PAX headers for a tar archive.

    All attributes are included, and the side that extracts the archive decides which to keep.
    """
    with suppress(OSError):
        names = os.listxattr(path) if sys.platform == "linux" else []
        return {_ATTRIBUTE + name: os.getxattr(path, name).decode(errors="surrogateescape") for name in names}
    return {}


class _EndChecker(io.RawIOBase):
    """A wrapper around a tar stream that detects whether the archive is truncated or damaged.

    It is needed because `tarfile` silently treats a damaged or missing header as the end of the archive.
    """

    def __init__(self, source: BinaryIO) -> None:
        super().__init__()
        self._source = source
        self._offset = 0
        #: The offset just after the last non-zero byte that has been read.
        self._data_end = 0

    @override
    def read(self, size: int = -1, /) -> bytes:
        data = self._source.read(size)
        if used := len(data.rstrip(b"\0")):
            self._data_end = self._offset + used
        self._offset += len(data)
        return data

    def require_end_at(self, offset: int) -> None:
        """Reads the rest of the stream, and checks that the tar archive really ends at `offset`.

        Raises:
            tarfile.ReadError: the end-of-archive marker is not at `offset`, or something other than zeros follows.
        """
        while self._data_end <= offset and self.read(COPY_BYTES):
            pass
        if self._data_end > offset:
            raise tarfile.ReadError("a header is damaged")
        if self._offset < offset + tarfile.BLOCKSIZE:
            raise tarfile.ReadError("it is truncated")


class Unpacker:
    """Safely extracts the tar archive of one file or directory that a node sends for ``orch cp``.

    The archive is untrusted, so only the user's destination is resolved as a path. Everything below it is opened one
    component at a time without following symlinks, and existing files there are replaced instead of written to.

    Args:
        destination: the path as given on the command line.
        contents_only: whether to extract a directory's contents without the directory itself.
        keep_owners: whether to preserve ownership, special mode bits, ACLs and file capabilities.
        name: the name that the first entry must have, so that the node cannot choose which file it replaces.
    """

    def __init__(self, destination: str, *, contents_only: bool, keep_owners: bool, name: str = "") -> None:
        self._destination = destination
        self._contents_only = contents_only
        self._keep_owners = keep_owners
        self._root = name
        #: The trusted local directory below which all entries are extracted.
        self._anchor = Path()
        #: The local name of the archive's first entry within `_anchor`, or "." for that directory itself.
        self._base = "."
        #: Whether the destination is an existing file. It is overwritten in place, because it may be a mount point or a
        #: device.
        self._in_place = False
        self._new_directories: list[tuple[list[str], tarfile.TarInfo]] = []

    def unpack(self, source: BinaryIO) -> None:
        """Extracts the whole tar stream to the destination.

        Raises:
            CliError: the archive is malformed or unsafe, or an entry cannot be written. Entries that were already
                extracted stay.
        """
        checker = _EndChecker(source)
        try:
            with tarfile.open(fileobj=checker, mode="r|", bufsize=COPY_BYTES) as tar:
                self._extract(tar)
                checker.require_end_at(tar.offset)
        except (tarfile.TarError, ValueError, OverflowError, IndexError, RecursionError) as error:
            raise CliError("cannot copy", f"the node sent a malformed archive: {error}", "try again") from error

    def _extract(self, tar: tarfile.TarFile) -> None:
        with ExitStack() as opened:
            parent_parts = None
            # The descriptor of the entry's directory, which is reused while entries are in the same directory.
            parent = -1
            for number, info in enumerate(tar):
                if number == 0:
                    self._resolve_destination(info)
                parts = self._parts(info.name) if number else [self._base]
                with _translate_errors(self._anchor, parts):
                    if parts[:-1] != parent_parts:
                        opened.close()
                        parent_parts = parts[:-1]
                        parent = opened.enter_context(self._directory(parts[:-1]))
                    self._place(info, tar, parent, parts)
        # Set the modes and times of directories last, because a read-only directory would refuse its entries, and each
        # new entry changes the modification time.
        for parts, info in reversed(self._new_directories):
            with _translate_errors(self._anchor, parts), self._directory(parts, os.O_RDONLY) as directory:
                os.chmod(directory, info.mode & 0o777)
                os.utime(directory, (info.mtime, info.mtime))

    def _resolve_destination(self, first: tarfile.TarInfo) -> None:
        """Decides where to extract the archive, and checks that its first entry is the requested one.

        As in ``docker cp``, the copy goes into an existing directory, over an existing file, or else to a new name.
        """
        path = Path(self._destination)
        self._root = self._root or first.name
        contents_only = self._contents_only or self._root == "."
        is_plain_name = first.name not in ("", "..") and "/" not in first.name
        if first.name != self._root or not is_plain_name:
            raise UnsafeArchiveError(f"the node sent {first.name!r}, which was not requested")
        self._anchor, self._base = path.parent, path.name
        if path.is_dir():
            self._anchor = path
            self._base = "." if contents_only and first.isdir() else self._root
        elif path.exists():
            if first.isdir():
                raise CliError(
                    f"cannot copy to {path}", "a directory cannot be copied over a file", "specify a directory"
                )
            self._in_place = not path.is_symlink()
        elif self._destination.endswith("/") and not first.isdir():
            raise CliError(
                f"cannot copy to {self._destination}", "no such directory", "create it, or omit the trailing /"
            )
        elif not path.absolute().parent.is_dir():
            raise CliError(f"cannot copy to {path}", f"there is no directory {path.parent}", "create it first")

    def _parts(self, name: str) -> list[str]:
        """Validates the name of an archive entry, and returns the components of its local path.

        The path is relative to `_anchor`. Raises `UnsafeArchiveError` unless the entry is inside the archive's first
        entry, which prevents path traversal.
        """
        root, *below = name.split("/")
        leads_down = bool(below) and all(part not in ("", ".", "..") for part in below)
        if root != self._root or not leads_down:
            raise UnsafeArchiveError(f"the node sent the name {name!r}, which is outside the destination")
        return [self._base, *below]

    @contextmanager
    def _directory(self, parts: list[str], access: int = _SEARCH) -> Iterator[int]:
        directory = os.open(self._anchor, _SEARCH | os.O_DIRECTORY)
        try:
            for depth, part in enumerate(parts, 1):
                try:
                    flags = (access if depth == len(parts) else _SEARCH) | os.O_DIRECTORY | os.O_NOFOLLOW
                    child = os.open(part, flags, dir_fd=directory)
                except NotADirectoryError as error:
                    path = self._anchor.joinpath(*parts[:depth])
                    raise UnsafeArchiveError(
                        f"{path} is a link or a file, and the node sent a directory for it"
                    ) from error
                os.close(directory)
                directory = child
            yield directory
        finally:
            os.close(directory)

    def _place(self, info: tarfile.TarInfo, tar: tarfile.TarFile, parent: int, parts: list[str]) -> None:
        name = parts[-1]
        is_supported = info.isreg() or info.isdir() or info.issym() or info.islnk() or info.isfifo()
        if info.issparse() or not is_supported:
            raise UnsafeArchiveError(f"the node sent {info.name!r} with an unsupported file type")
        if info.isdir():
            with suppress(FileExistsError):
                os.mkdir(name, 0o700, dir_fd=parent)
                self._new_directories.append((parts, info))
            with self._directory(parts, os.O_RDONLY) as directory:
                if self._keep_owners:
                    os.chown(directory, info.uid, info.gid)
                self._set_attributes(directory, info)
            return
        if not (self._in_place and info.isreg()):
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=parent)
        if info.isreg():
            self._write(info, tar, parent, name)
        elif info.issym():
            os.symlink(info.linkname, name, dir_fd=parent)
            if self._keep_owners:
                os.chown(name, info.uid, info.gid, dir_fd=parent, follow_symlinks=False)
        elif info.islnk():
            *above, original = self._parts(info.linkname)
            with self._directory(above) as directory:
                os.link(original, name, src_dir_fd=directory, dst_dir_fd=parent, follow_symlinks=False)
        else:
            os.mkfifo(name, info.mode & 0o777, dir_fd=parent)

    def _write(self, info: tarfile.TarInfo, tar: tarfile.TarFile, parent: int, name: str) -> None:
        content = tar.extractfile(info)
        assert content is not None
        flags = os.O_WRONLY | os.O_NOFOLLOW | (os.O_TRUNC if self._in_place else os.O_CREAT | os.O_EXCL)
        descriptor = os.open(name, flags, 0o600, dir_fd=parent)
        with os.fdopen(descriptor, "wb") as file:
            shutil.copyfileobj(content, file, COPY_BYTES)
            file.flush()
            if self._in_place and not stat.S_ISREG(os.fstat(descriptor).st_mode):
                return  # A device such as /dev/null keeps its mode and owner.
            if self._keep_owners:
                os.chown(descriptor, info.uid, info.gid)
            os.chmod(descriptor, info.mode & (0o7777 if self._keep_owners else 0o777))
            self._set_attributes(descriptor, info)
            os.utime(descriptor, (info.mtime, info.mtime))

    def _set_attributes(self, descriptor: int, info: tarfile.TarInfo) -> None:
        """Sets the extended attributes from a tar entry on the extracted file or directory.

        ``user.*`` attributes are always set. File capabilities and ACLs grant privileges, so they are set only if
        ownership is preserved.
        """
        allowed = ("user.", "security.capability", "system.posix_acl_") if self._keep_owners else ("user.",)
        for header, value in info.pax_headers.items():
            name = header.removeprefix(_ATTRIBUTE)
            is_allowed = header.startswith(_ATTRIBUTE) and name.startswith(allowed)
            if is_allowed and sys.platform == "linux":
                # Not every file system supports extended attributes, and that should not fail the copy.
                with suppress(OSError):
                    os.setxattr(descriptor, name, value.encode(errors="surrogateescape"))


@contextmanager
def _translate_errors(directory: Path, parts: list[str]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = "earlier files were copied; fix the problem and try again"
        raise CliError(f"cannot write {directory.joinpath(*parts)}", error.strerror or str(error), advice) from error
