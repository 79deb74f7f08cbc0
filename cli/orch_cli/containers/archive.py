"""Local files to a tar and back, by docker's rules for what a copy is called at its destination."""

from __future__ import annotations

import os
import shutil
import stat
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from orch_cli.errors import CliError

COPY_BYTES = 1 << 20
_SEARCH = getattr(os, "O_PATH", os.O_RDONLY)  # O_PATH needs no read permission, but only Linux has it
_ATTRIBUTE = "SCHILY.xattr."  # how a tar carries extended attributes


class UnsafeArchiveError(CliError):
    """Raised when a node's archive would write something other than the requested files."""

    def __init__(self, why: str) -> None:
        advice = "copy to an empty folder; if that fails too, tell your administrator that the node may be compromised"
        super().__init__("refused an unsafe copy", why, advice)


def source_name(path: str) -> str:
    """What the copy of a local file or folder is called: the last part of its path, also of ``.`` and ``..``."""
    return Path(os.path.abspath(path)).name or "root"


def is_folder(path: str, *, follow_link: bool) -> bool:
    """Whether a local path is a folder; a link is one if it is followed.

    Raises:
        CliError: nothing is there.
    """
    try:
        return stat.S_ISDIR(os.stat(path, follow_symlinks=follow_link).st_mode)
    except OSError as error:
        raise CliError(f"cannot copy {path}", error.strerror or str(error), "check the path") from error


def pack(path: str, name: str, target: BinaryIO, *, follow_link: bool) -> list[str]:
    """Writes a tar of a local file or folder; returns notes on what was left out.

    Args:
        path: what to pack.
        name: what it is called in the tar.
        target: takes the tar.
        follow_link: pack what a link at the end of the path points to.
    """
    notes: list[str] = []

    def choose(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if info.isdev() and not info.isfifo():
            notes.append(f"{info.name} is a device and was left out")
            return None
        if info.isreg() or info.isdir():
            info.pax_headers = _attributes(real + info.name.removeprefix(name))
        return info

    real = os.path.realpath(path) if follow_link or path.endswith("/") else path
    with tarfile.open(fileobj=target, mode="w|", format=tarfile.PAX_FORMAT, bufsize=COPY_BYTES) as tar:
        tar.add(real, arcname=name, filter=choose)
    return notes


def _attributes(path: str) -> dict[str, str]:
    """A file's extended attributes as headers of a tar; what is not to be kept is left out where it arrives."""
    with suppress(OSError):
        return {
            _ATTRIBUTE + name: os.getxattr(path, name).decode(errors="surrogateescape") for name in os.listxattr(path)
        }
    return {}


class Unpacker:
    """Extracts the tar of one file or folder, which comes from a node and is not trusted.

    Only the destination that the user named is resolved as a path. Everything below it is opened one component at a
    time without following symbolic links, and existing files there are replaced instead of written to.

    Args:
        destination: as the user wrote it.
        contents_only: put what is in the folder there, not the folder.
        keep_owners: owners, special modes, access lists and capabilities of programs as in the container; otherwise
            the user's.
        name: the name that the first entry must have, so that the node cannot choose which file it replaces.
    """

    def __init__(self, destination: str, *, contents_only: bool, keep_owners: bool, name: str = "") -> None:
        self._destination = destination
        self._contents_only = contents_only
        self._keep_owners = keep_owners
        self._root = name
        #: The trusted local folder, and the name in it that the first entry gets ("." for the folder itself).
        self._anchor, self._base = Path(), "."
        #: The destination itself is an existing file. It may be a mount point or a device, so it keeps its inode.
        self._in_place = False
        self._new_folders: list[tuple[list[str], tarfile.TarInfo]] = []

    def unpack(self, source: BinaryIO) -> None:
        """Reads the tar to its end.

        Raises:
            CliError: the tar is malformed or unsafe, or an entry cannot be written. Earlier entries stay.
        """
        try:
            with tarfile.open(fileobj=source, mode="r|", bufsize=COPY_BYTES) as tar:
                self._extract(tar)
        except (tarfile.TarError, ValueError, OverflowError, IndexError, RecursionError) as error:
            raise CliError("cannot copy", f"the node sent a malformed archive: {error}", "try again") from error

    def _extract(self, tar: tarfile.TarFile) -> None:
        with ExitStack() as opened:
            current, parent = None, -1
            for number, info in enumerate(tar):
                if number == 0:
                    self._begin(info)
                parts = self._parts(info.name) if number else [self._base]
                with _explained(self._anchor, parts):
                    if parts[:-1] != current:
                        opened.close()
                        current, parent = parts[:-1], opened.enter_context(self._folder(parts[:-1]))
                    self._place(info, tar, parent, parts)
        for parts, info in reversed(self._new_folders):
            with _explained(self._anchor, parts), self._folder(parts, os.O_RDONLY) as folder:
                os.chmod(folder, info.mode & 0o777)
                os.utime(folder, (info.mtime, info.mtime))

    def _begin(self, first: tarfile.TarInfo) -> None:
        """Docker's rules: into a folder that is there, over a file that is there, else under a new name."""
        path = Path(self._destination)
        self._root = self._root or first.name
        whole = self._contents_only or self._root == "."
        if first.name != self._root or first.name in ("", "..") or "/" in first.name:
            raise UnsafeArchiveError(f"the node sent {first.name!r}, which was not requested")
        self._anchor, self._base = path.parent, path.name
        if path.is_dir():
            self._anchor, self._base = path, "." if whole and first.isdir() else self._root
        elif path.exists():
            if first.isdir():
                raise CliError(f"cannot copy to {path}", "a folder cannot be copied over a file", "name a folder")
            self._in_place = not path.is_symlink()
        elif self._destination.endswith("/") and not first.isdir():
            raise CliError(f"cannot copy to {self._destination}", "there is no such folder", "make it, or leave out /")
        elif not path.absolute().parent.is_dir():
            raise CliError(f"cannot copy to {path}", f"there is no folder {path.parent}", "make it first")

    def _parts(self, name: str) -> list[str]:
        """Returns the local path components of an entry below the first one."""
        root, *below = name.split("/")
        if root != self._root or not below or any(part in ("", ".", "..") for part in below):
            raise UnsafeArchiveError(f"the node sent the name {name!r}, which leads elsewhere")
        return [self._base, *below]

    @contextmanager
    def _folder(self, parts: list[str], access: int = _SEARCH) -> Iterator[int]:
        folder = os.open(self._anchor, _SEARCH | os.O_DIRECTORY)
        try:
            for depth, part in enumerate(parts, 1):
                try:
                    flags = (access if depth == len(parts) else _SEARCH) | os.O_DIRECTORY | os.O_NOFOLLOW
                    child = os.open(part, flags, dir_fd=folder)
                except NotADirectoryError as error:
                    path = self._anchor.joinpath(*parts[:depth])
                    raise UnsafeArchiveError(
                        f"{path} is a link or a file, and the node sent a folder for it"
                    ) from error
                os.close(folder)
                folder = child
            yield folder
        finally:
            os.close(folder)

    def _place(self, info: tarfile.TarInfo, tar: tarfile.TarFile, parent: int, parts: list[str]) -> None:
        name = parts[-1]
        if info.issparse() or not (info.isreg() or info.isdir() or info.issym() or info.islnk() or info.isfifo()):
            raise UnsafeArchiveError(f"the node sent {info.name!r} with an unsupported file type")
        if info.isdir():
            with suppress(FileExistsError):
                os.mkdir(name, 0o700, dir_fd=parent)
                self._new_folders.append((parts, info))
            with self._folder(parts, os.O_RDONLY) as folder:
                if self._keep_owners:
                    os.chown(folder, info.uid, info.gid)
                self._set_attributes(folder, info)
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
            with self._folder(above) as folder:
                os.link(original, name, src_dir_fd=folder, dst_dir_fd=parent, follow_symlinks=False)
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
        """What gives rights is set with the owners only, as special modes are."""
        kept = ("user.", "security.capability", "system.posix_acl_") if self._keep_owners else ("user.",)
        for header, value in info.pax_headers.items():
            name = header.removeprefix(_ATTRIBUTE)
            if name != header and name.startswith(kept):
                # Not every file system has them, and the file is worth more than they are.
                with suppress(OSError):
                    os.setxattr(descriptor, name, value.encode(errors="surrogateescape"))


@contextmanager
def _explained(folder: Path, parts: list[str]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = "what came before it has been copied; correct it and repeat"
        raise CliError(f"cannot write {folder.joinpath(*parts)}", error.strerror or str(error), advice) from error
