"""Unpacks an untrusted tar archive into a new directory that nothing else uses.

The rules are stricter than those for image layers, because a backup must be restored exactly or not at all: a name
outside the directory, a path through a symlink, a device node (except in a move) and a missing end marker are all
refused. Memory use does not grow with the archive.
"""

import errno
import os
import stat
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final
from urllib.parse import unquote

from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.reading import is_device, keeps_xattr
from orch_agent.volumes.space import STEP_BYTES, require_space
from orch_images.digests import ByteSource
from orch_images.errors import ArchiveRefused
from orch_images.layers.safe_path import NEW_FILE, SafeRoot
from orch_images.limits import UnpackLimits
from orch_images.tar.compression import open_decompressed
from orch_images.tar.reader import TarEntry, TarEntryKind, TarStream
from orch_proto import defaults

#: The limits for a volume's archive. Only the disk limits its size and its number of files.
_LIMITS: Final = UnpackLimits(
    entries=1 << 62,
    unpacked_bytes=1 << 96,
    path_bytes=256 * (defaults.VOLUME_DEPTH + 1),
    extended_header_bytes=4 * defaults.MIB,
)
_ENTRY_BYTES: Final = 4096
_DEFAULT_ACL: Final = "system.posix_acl_default"
# include/uapi/linux/posix_acl.h: the tag of an entry by its type, and by whether it names a user or a group.
_ACL_TAGS: Final = {
    ("user", False): 0x01, ("user", True): 0x02, ("group", False): 0x04, ("group", True): 0x08,
    ("mask", False): 0x10, ("other", False): 0x20,
}  # fmt: skip
_ACL_BITS: Final = {"r": 4, "w": 2, "x": 1}
_ACL_NO_ID: Final = 2**32 - 1
_ACL_VERSION: Final = 2
_NODE_TYPES: Final = {
    TarEntryKind.FIFO: stat.S_IFIFO,
    TarEntryKind.CHARACTER_DEVICE: stat.S_IFCHR,
    TarEntryKind.BLOCK_DEVICE: stat.S_IFBLK,
}
type _Parts = tuple[str, ...]


def unpack(
    source: ByteSource, directory: str, *, exact: bool, on_data: Callable[[int], None], can_grow: bool = False
) -> None:
    """Unpacks a plain or compressed tar archive into a volume's new directory.

    Args:
        source: the archive.
        directory: the directory to fill, which nothing else may be using.
        exact: accept device nodes and privileged attributes, as for a move.
        on_data: called with the size of each chunk of file content.
        can_grow: the directory is in a loopback image, so a file may be larger than the current free space.

    Raises:
        ImageError: the archive is incomplete, malformed or hostile.
        NoSpace: the archive's content does not fit.
    """
    with SafeRoot(directory) as root:
        entries = TarStream(open_decompressed(source)[1], _LIMITS, strict=True)
        _Unpacker(root, entries, on_data, exact=exact, can_grow=can_grow).run()


class _Unpacker:
    def __init__(
        self, root: SafeRoot, entries: TarStream, on_data: Callable[[int], None], *, exact: bool, can_grow: bool
    ) -> None:
        self._root = root
        self._can_grow = can_grow
        self._entries = entries
        self._on_data = on_data
        self._exact = exact
        self._unchecked_bytes = 0
        #: The directories from the root to the current one. Each gets its metadata only when the archive leaves it,
        #: because new files would change its modification time and inherit its default ACL.
        self._open: list[tuple[_Parts, TarEntry]] = []

    def run(self) -> None:
        try:
            for entry in self._entries:
                name = entry.name
                self._count(_ENTRY_BYTES)
                self._place(entry)
            while self._open:
                self._leave()
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                require_space(self._root.directory((), create=False), 0)
            where = f"cannot unpack {name[:200]!r}" if self._open else "cannot unpack the archive"
            raise VolumeError(f"{where}: {error.strerror}") from error
        if not self._entries.entries:
            raise ArchiveRefused("the archive has no entries", "check that it is the right file")

    def _count(self, size_bytes: int) -> bool:
        """Counts unpacked bytes, and checks the free disk space after every `STEP_BYTES`.

        Returns whether this call made the check.
        """
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes < STEP_BYTES:
            return False
        self._unchecked_bytes = 0
        require_space(self._root.directory((), create=False), STEP_BYTES)
        return True

    def _place(self, entry: TarEntry) -> None:
        parts = _split(entry.name)
        if entry.kind is TarEntryKind.DIRECTORY:
            self._enter(parts)
            self._open[-1] = parts, entry
            return
        if not parts:
            raise _refused(entry.name, "the top must be a directory")
        if is_device(entry) and not self._exact:
            raise _refused(entry.name, "it is a device node")
        if entry.kind is TarEntryKind.HARD_LINK and _split(entry.target) == parts:
            return  # GNU tar writes this for a file that is listed twice
        parent = self._enter(parts[:-1])
        name = parts[-1]
        try:
            self._create(entry, parent, name)
        except FileExistsError:  # as in tar, the later entry wins
            parent = self._enter(parts[:-1])
            os.unlink(name, dir_fd=parent)
            self._create(entry, parent, name)

    def _enter(self, parts: _Parts) -> int:
        """Makes a directory the one that is being filled, creating it if necessary, and returns its descriptor.

        The directories that the archive thereby leaves get their final metadata.
        """
        while self._open and not self._current_contains(parts):
            self._leave()
        for depth in range(len(self._open), len(parts) + 1):
            self._count(_ENTRY_BYTES)
            descriptor = self._root.directory(parts[:depth], create=True)
            # Remember the directory's current metadata to restore it on leaving: the archive may have visited this
            # directory before, or may have no entry for it.
            status = os.fstat(descriptor)
            xattrs = {}
            with suppress(OSError):
                xattrs[_DEFAULT_ACL] = os.getxattr(descriptor, _DEFAULT_ACL)
                os.removexattr(descriptor, _DEFAULT_ACL)
            present = TarEntry("", TarEntryKind.DIRECTORY, stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid)
            self._open.append((parts[:depth], replace(present, mtime_ns=status.st_mtime_ns, xattrs=xattrs)))
        return self._root.directory(parts, create=False)

    def _current_contains(self, parts: _Parts) -> bool:
        current, _ = self._open[-1]
        return parts[: len(current)] == current

    def _leave(self) -> None:
        parts, entry = self._open[-1]
        self._set_metadata(self._root.directory(parts, create=False), entry)
        self._open.pop()

    def _create(self, entry: TarEntry, parent: int, name: str) -> None:
        if entry.kind is TarEntryKind.FILE:
            self._write(entry, os.open(name, NEW_FILE, 0o600, dir_fd=parent))
            return
        if entry.kind is TarEntryKind.HARD_LINK:
            parent = os.dup(parent)  # `SafeRoot` may close the original descriptor while it looks up the link's source.
            try:
                source_parent, source = self._root.parent("/".join(_split(entry.target)))
                os.link(source, name, src_dir_fd=source_parent, dst_dir_fd=parent, follow_symlinks=False)
            finally:
                os.close(parent)
            return
        if entry.kind is TarEntryKind.SYMLINK:
            os.symlink(entry.target, name, dir_fd=parent)
        else:
            os.mknod(name, _NODE_TYPES[entry.kind], os.makedev(*entry.device), dir_fd=parent)
        os.chown(name, entry.uid, entry.gid, dir_fd=parent, follow_symlinks=False)
        if entry.kind is not TarEntryKind.SYMLINK:
            os.chmod(name, entry.mode, dir_fd=parent)
        os.utime(name, ns=(entry.mtime_ns, entry.mtime_ns), dir_fd=parent, follow_symlinks=False)

    def _write(self, entry: TarEntry, descriptor: int) -> None:
        try:
            if entry.size > STEP_BYTES and not self._can_grow:
                require_space(descriptor, sum(extent.size for extent in entry.extents))
            end = 0
            for offset, data in self._entries.chunks(entry):
                end = offset
                while end < offset + len(data):
                    end += os.pwrite(descriptor, data[end - offset :], end)
                self._on_data(len(data))
                if self._count(max(len(data), _ENTRY_BYTES)):
                    # Starting writeback now shortens the final sync.
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            if end < entry.size:  # a sparse file that ends in a hole
                os.ftruncate(descriptor, entry.size)
            self._set_metadata(descriptor, entry)
        finally:
            os.close(descriptor)

    def _set_metadata(self, descriptor: int, entry: TarEntry) -> None:
        """Applies a tar entry's owner, mode, extended attributes and modification time to an open file or directory.

        The owner is set first, because chown clears setuid bits and file capabilities.
        """
        os.fchown(descriptor, entry.uid, entry.gid)
        os.fchmod(descriptor, entry.mode)
        for name, value in _attributes(entry).items():
            if keeps_xattr(name, exact=self._exact) and "\0" not in name:
                try:
                    os.setxattr(descriptor, name, value)
                except OSError as error:
                    why = f"cannot set the attribute {name[:100]!r} of {entry.name[:200]!r}: {error.strerror}"
                    raise VolumeError(why, "choose a node whose file system supports it") from error
        os.utime(descriptor, ns=(entry.mtime_ns, entry.mtime_ns))


def _attributes(entry: TarEntry) -> Mapping[str, bytes]:
    """Returns an entry's extended attributes, including the ACLs that ``tar --acls`` writes as text."""
    found = {unquote(name): value for name, value in entry.xattrs.items()}
    for kind, text in entry.acls.items():
        name = f"system.posix_acl_{kind}"
        if text.strip() and name not in found:
            found[name] = _encode_acl(entry, text.decode(errors="replace"))
    return found


def _encode_acl(entry: TarEntry, text: str) -> bytes:
    try:
        rules = sorted(_parse_acl_rule(line) for line in text.replace(",", "\n").splitlines())
        body = b"".join(struct.pack("<HHI", tag, bits, owner) for tag, owner, bits in rules)
        return struct.pack("<I", _ACL_VERSION) + body
    except ValueError, KeyError, struct.error:
        why = f"cannot unpack {entry.name[:200]!r}: its ACL has names instead of IDs, or is malformed"
        raise ArchiveRefused(why, "create the archive with tar --xattrs and without --acls") from None


def _parse_acl_rule(line: str) -> tuple[int, int, int]:
    """Parses one ACL rule, such as ``user:1000:rw-`` or ``user:name:rw-:1000``, into (tag, ID, permission bits)."""
    kind, who, access, *number = line.partition("#")[0].strip().split(":")
    bits = sum(bit for letter, bit in _ACL_BITS.items() if letter in access)
    owner = _ACL_NO_ID
    if who:
        owner = int(number[0] if number else who)
    return _ACL_TAGS[kind, bool(who)], owner, bits


def _split(name: str) -> _Parts:
    parts = tuple(part for part in name.split("/") if part not in ("", "."))
    if name.startswith("/") or ".." in parts:
        raise _refused(name, "the path leads out of the volume")
    if len(parts) > defaults.VOLUME_DEPTH:
        raise _refused(name, f"it is more than {defaults.VOLUME_DEPTH} directories deep")
    return parts


def _refused(name: str, reason: str) -> ArchiveRefused:
    return ArchiveRefused(
        f"the archive has the entry {name[:200]!r}, but {reason}", "create it again without that entry"
    )
