"""Unpacks a tar stream into a directory, without letting any entry escape it.

An archive is untrusted. It can create a link to `/etc`, and then write a file below that link. Symbolic links and `..`
are therefore resolved as if the directory were the root. Confinement does not depend on that resolution: the resolved
path is opened component by component without following links (`SafeRoot`), and files are created exclusively.

The rules are containerd's.

With `whiteouts`, OCI whiteouts (image specification, layer.md) are converted to overlayfs whiteouts. Device nodes are
skipped, because a task gets its devices from the runtime.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Sequence
from dataclasses import dataclass

from orch_images import files
from orch_images.digests import CHUNK_BYTES
from orch_images.errors import ArchiveRefused
from orch_images.layers import xattrs
from orch_images.layers.merged import Attributes, LayerWriter, MergedTree, Node, PathProblem, copy_attributes
from orch_images.layers.safe_path import NEW_FILE, OPAQUE_XATTR, SafeRoot, is_whiteout, opened_entry, split_path
from orch_images.layers.tar_record import TarRecorder
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarEntry, TarEntryKind, TarStream

WHITEOUT_PREFIX = ".wh."
OPAQUE_NAME = ".wh..wh..opq"
_AUFS_PREFIX = ".wh..wh."
_LINK_BYTES_MAX = 4095  # PATH_MAX without its NUL
#: The errno values that blame the archive's entry rather than the node.
_INVALID_ENTRY = (errno.ENAMETOOLONG, errno.EINVAL, errno.ERANGE, errno.E2BIG, errno.EMLINK)
_ZEROS = bytes(CHUNK_BYTES)
_HOLE_BYTES_MIN = 4096

type _Parts = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class UnpackResult:
    """The entry count and size of an unpacked archive."""

    entries: int
    size_bytes: int


class Extractor:
    """Unpacks one untrusted tar archive into a directory, without letting any entry escape it.

    Args:
        target: an existing directory that nothing else writes to.
        limits: the limits for paths.
        whiteouts: whether the archive is a layer, whose OCI whiteouts are converted to overlayfs whiteouts.
        lower: the directories that overlayfs will stack below `target`, topmost first. They are only read.
        recorder: records where the content of each file is in the archive.
    """

    def __init__(
        self,
        target: str,
        limits: UnpackLimits,
        *,
        whiteouts: bool,
        lower: Sequence[str] = (),
        recorder: TarRecorder | None = None,
    ) -> None:
        self._target = target
        self._limits = limits
        self._whiteouts = whiteouts
        self._lower = lower
        self._tree = MergedTree((target, *lower))
        self._recorder = recorder
        self._size_bytes = 0
        self._unchecked_bytes = 0
        #: Real directories in the target, with their modification times. These are set last, as writing changes them.
        self._directories: dict[_Parts, int | None] = {(): None}
        self._skipped_devices: set[_Parts] = set()

    def extract(self, entries: TarStream) -> UnpackResult:
        """Unpacks all entries of the archive into the target directory, and returns their count and size.

        Raises:
            ArchiveRefused: an entry is malformed or cannot exist in a file system.
            OSError: the file system fails, for example because it is full.
        """
        with SafeRoot(self._target) as root:
            for entry in entries:
                try:
                    self._place(root, entry, entries)
                except PathProblem as error:
                    raise ArchiveRefused(f"cannot unpack {entry.name[:200]!r}: {error}") from error
                except OSError as error:
                    if error.errno not in _INVALID_ENTRY:
                        raise
                    raise _refused(entry, os.strerror(error.errno)) from error
            if self._whiteouts:
                self._remove_aufs_directories(root)
            for parts, mtime_ns in self._directories.items():
                if mtime_ns is not None:
                    os.utime(root.directory(parts, create=False), ns=(mtime_ns, mtime_ns))
        return UnpackResult(entries.entries, self._size_bytes)

    def _place(self, root: SafeRoot, entry: TarEntry, content: TarStream) -> None:
        if self._whiteouts and self._is_redundant_whiteout(entry.name):
            return
        parts = self._resolve(entry.name)
        if not parts:
            return  # an archive cannot change the root itself
        self._make_parents(root, parts[:-1])
        if self._whiteouts and parts[-1].startswith(WHITEOUT_PREFIX):
            self._whiteout(root, parts)
        elif entry.kind is TarEntryKind.DIRECTORY:
            self._directory(root, entry, parts)
        elif entry.kind is TarEntryKind.HARD_LINK:
            self._hard_link(root, entry, parts, content)
        elif entry.kind in (TarEntryKind.CHARACTER_DEVICE, TarEntryKind.BLOCK_DEVICE):
            self._skip_device(root, entry, parts)
        elif entry.kind is TarEntryKind.FILE:
            self._file(self._clear(root, parts), entry, parts, content)
        else:
            _make_link_or_fifo(self._clear(root, parts), parts[-1], entry)

    # ---- paths ----------------------------------------------------------------------------------

    def _resolve(self, path: str) -> _Parts:
        """Splits an entry's path into components, resolving the symlinks in all but the last component."""
        parts = split_path(path, depth_max=self._limits.path_depth)
        if parts[:-1] in self._directories:
            return parts  # The parent is known to be a real directory, so there is no link to follow.
        parent = "/".join(parts[:-1])
        # If a lower layer has a file, a link to a file or a link loop at the parent's path, ignore the lower layers:
        # the new directory hides that entry.
        tree = self._tree if self._can_be_directory(parent) else MergedTree((self._target,))
        return split_path(f"{tree.resolve(parent)}/{parts[-1]}", depth_max=self._limits.path_depth)

    def _can_be_directory(self, path: str) -> bool:
        try:
            node = self._tree.lookup(path)
        except PathProblem:
            return False
        return node is None or node.is_directory

    def _is_redundant_whiteout(self, path: str) -> bool:
        """Returns whether an entry is a whiteout below a path that this layer has replaced with a file.

        Such a whiteout is redundant, because the file already hides everything that was below that path.
        """
        parent, _, name = path.rpartition("/")
        if not name.startswith(WHITEOUT_PREFIX):
            return False
        parts = split_path(parent, depth_max=self._limits.path_depth)
        for depth in range(1, len(parts) + 1):
            if parts[:depth] not in self._directories:
                node = MergedTree((self._target,)).lookup("/".join(parts[:depth]))
                if node and not node.is_directory:
                    return True
        return False

    def _visible(self, parts: _Parts) -> Node | None:
        return self._tree.lookup("/".join(parts), follow=False)

    def _make_parents(self, root: SafeRoot, parts: _Parts) -> None:
        """Creates the directory `parts` and its parents, for archives that have no entries for them.

        A directory that exists in a lower layer keeps its owner and mode from there.
        """
        if parts in self._directories:
            return
        self._make_parents(root, parts[:-1])
        below = self._visible(parts)
        created = root.directory(parts, create=True)
        self._directories[parts] = None
        if below and below.is_directory:
            copy_attributes(created, below, Attributes())
            self._directories[parts] = below.status.st_mtime_ns

    def _clear(self, root: SafeRoot, parts: _Parts) -> int:
        """Removes whatever the target directory already has at the path `parts`, recursively.

        Returns a file descriptor of the path's parent directory.
        """
        name = parts[-1]
        parent = root.directory(parts[:-1], create=False)
        present = _status(parent, name)
        if present is None:
            return parent
        if stat.S_ISDIR(present.st_mode):
            for child in os.listdir(root.directory(parts, create=False)):  # noqa: PTH208 - a descriptor
                self._clear(root, (*parts, child))
            root.forget(parts)
            self._directories.pop(parts, None)
            parent = root.directory(parts[:-1], create=False)
            os.rmdir(name, dir_fd=parent)
        elif self._recorder and stat.S_ISREG(present.st_mode):
            self._recorder.keep_replaced(parent, name, parts)
        else:
            os.unlink(name, dir_fd=parent)
        return parent

    # ---- entries --------------------------------------------------------------------------------

    def _file(self, parent: int, entry: TarEntry, parts: _Parts, content: TarStream) -> None:
        if self._recorder:
            for extent in entry.extents:
                self._recorder.content(parts, extent.size, extent.offset)
        descriptor = os.open(parts[-1], NEW_FILE, 0o600, dir_fd=parent)
        try:
            end = 0
            for offset, data in content.chunks(entry):
                self._unchecked_bytes += len(data)
                if self._unchecked_bytes >= files.SPACE_CHECK_BYTES:
                    files.require_space(descriptor)
                    self._unchecked_bytes = 0
                if len(data) >= _HOLE_BYTES_MIN and _ZEROS.startswith(data):
                    # Leave a hole for a run of zeros, because packing a layer has turned its holes into zeros.
                    continue
                end = offset
                while end < offset + len(data):
                    end += os.pwrite(descriptor, data[end - offset :], end)
            if end < entry.size:  # The file ends with a hole.
                os.ftruncate(descriptor, entry.size)
            _set_metadata(descriptor, entry)
            os.utime(descriptor, ns=(entry.mtime_ns, entry.mtime_ns))
        finally:
            os.close(descriptor)
        self._size_bytes += entry.size

    def _directory(self, root: SafeRoot, entry: TarEntry, parts: _Parts) -> None:
        present = _status(root.directory(parts[:-1], create=False), parts[-1])
        is_added = present is None and not self._whiteouts
        if is_added and self._links_to_directory(parts):
            return  # ADD of an archive with bin/ must not break the image's link /bin
        replaces_file = present and not stat.S_ISDIR(present.st_mode) and not is_whiteout(present)
        if replaces_file:
            self._delete(root, parts)
        _set_metadata(root.directory(parts, create=True), entry)
        self._directories[parts] = entry.mtime_ns

    def _links_to_directory(self, parts: _Parts) -> bool:
        with contextlib.suppress(PathProblem):
            link = self._visible(parts) if self._lower else None
            if link and link.is_symlink:
                node = self._tree.lookup(link.path)
                return node is not None and node.is_directory
        return False

    def _hard_link(self, root: SafeRoot, entry: TarEntry, parts: _Parts, content: TarStream) -> None:
        source = self._resolve(entry.target)
        node = self._visible(source)
        links_to_device = node.is_special if node else source in self._skipped_devices
        if links_to_device:
            self._skip_device(root, entry, parts)
            return
        if node and source == parts:
            return  # GNU tar writes this for a file that is listed twice
        would_remove_source = source[: len(parts)] == parts
        if node is None or node.is_directory or would_remove_source:
            raise _refused(entry, f"it is a hard link to {entry.target[:200]!r}, which is not a file of the image")
        self._make_parents(root, source[:-1])
        if node.source != self._target + node.path:
            # Copy up, as overlayfs does: layers never share an inode.
            content.count_unpacked(node.status.st_size)
            files.require_space(root.directory((), create=False), node.status.st_size)
            LayerWriter(self._target, self._lower).copy(node, node.path, Attributes())
            self._size_bytes += node.status.st_size
        # The next call of `directory` may close this descriptor.
        source_fd = os.dup(root.directory(source[:-1], create=False))
        try:
            parent = self._clear(root, parts)
            os.link(source[-1], parts[-1], src_dir_fd=source_fd, dst_dir_fd=parent, follow_symlinks=False)
        finally:
            os.close(source_fd)

    def _skip_device(self, root: SafeRoot, entry: TarEntry, parts: _Parts) -> None:
        self._skipped_devices.add(parts)
        is_overlay_whiteout = entry.kind is TarEntryKind.CHARACTER_DEVICE and entry.device == (0, 0)
        if self._whiteouts and is_overlay_whiteout:
            _make_whiteout(self._clear(root, parts), parts[-1])
        else:
            self._delete(root, parts)

    def _delete(self, root: SafeRoot, parts: _Parts) -> None:
        """Removes a path from this layer and hides it in lower layers."""
        parent = self._clear(root, parts)
        if self._visible(parts):
            _make_whiteout(parent, parts[-1])

    def _whiteout(self, root: SafeRoot, parts: _Parts) -> None:
        name = parts[-1]
        parent = root.directory(parts[:-1], create=False)
        if name == OPAQUE_NAME:
            os.setxattr(parent, OPAQUE_XATTR, b"y")
        if name.startswith(_AUFS_PREFIX):
            return  # These names are AUFS's own metadata, and do not mark a deleted file.
        hidden = name.removeprefix(WHITEOUT_PREFIX)
        if hidden in ("", ".", ".."):
            raise ArchiveRefused(f"the layer has the malformed whiteout {name[:200]!r}; rebuild the image")
        present = _status(parent, hidden)
        if present is None:
            _make_whiteout(parent, hidden)
        elif stat.S_ISDIR(present.st_mode):
            # A whiteout applies to lower layers only: this layer's own directory stays and hides them.
            os.setxattr(root.directory((*parts[:-1], hidden), create=False), OPAQUE_XATTR, b"y")

    def _remove_aufs_directories(self, root: SafeRoot) -> None:
        """Removes AUFS metadata directories, such as `.wh..wh.plnk`, once a layer has been unpacked.

        They were unpacked only because hard links can point into them.
        """
        found = [parts for parts in self._directories if parts and parts[-1].startswith(_AUFS_PREFIX)]
        for parts in found:
            if parts in self._directories:  # The directory may have been removed together with its parent.
                self._clear(root, parts)


def _status(parent: int, name: str) -> os.stat_result | None:
    try:
        return os.stat(name, dir_fd=parent, follow_symlinks=False)
    except FileNotFoundError:
        return None


def _set_metadata(descriptor: int, entry: TarEntry) -> None:
    """Gives an unpacked file the owner, mode and extended attributes of its tar entry.

    The owner is set first, because chown clears setuid bits and capabilities.
    """
    try:
        os.fchown(descriptor, entry.uid, entry.gid)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        raise ArchiveRefused(
            f"cannot unpack {entry.name[:200]!r}: its owner {entry.uid}:{entry.gid} is outside the ID range of this "
            "rootless node; enlarge the user's ranges in /etc/subuid and /etc/subgid, and restart the node"
        ) from error
    os.fchmod(descriptor, entry.mode)
    xattrs.apply(descriptor, entry.xattrs)


def _make_link_or_fifo(parent: int, name: str, entry: TarEntry) -> None:
    if entry.kind is TarEntryKind.SYMLINK:
        _check_link(entry)
        os.symlink(entry.target, name, dir_fd=parent)
    else:
        os.mkfifo(name, 0o600, dir_fd=parent)
    os.chown(name, entry.uid, entry.gid, dir_fd=parent, follow_symlinks=False)
    if entry.kind is TarEntryKind.FIFO:
        with opened_entry(parent, name) as descriptor:
            os.fchmod(descriptor, entry.mode)
    os.utime(name, ns=(entry.mtime_ns, entry.mtime_ns), dir_fd=parent, follow_symlinks=False)


def _check_link(entry: TarEntry) -> None:
    """Rejects links that symlink(2) cannot create."""
    length = len(os.fsencode(entry.target))
    if not length or length > _LINK_BYTES_MAX or "\0" in entry.target:
        reason = "has an empty target" if not length else f"has a target of {length} bytes, or a NUL in it"
        raise ArchiveRefused(f"the archive's link {entry.name[:200]!r} {reason}; create the archive again")


def _make_whiteout(parent: int, name: str) -> None:
    os.mknod(name, stat.S_IFCHR, os.makedev(0, 0), dir_fd=parent)


def _refused(entry: TarEntry, reason: str) -> ArchiveRefused:
    return ArchiveRefused(f"cannot unpack {entry.name[:200]!r}: {reason}; create the archive again")
