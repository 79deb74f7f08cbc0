"""Reads and writes a stack of layers with overlayfs semantics, without mounting it.

COPY between stages, user name lookups and volume initialisation all read an image's files. A mount would leak if the
process were killed. Links are resolved inside the stack, never on the host: a path component is entered only after it
has been confirmed to be a real directory. Content is read, and everything is written, through `SafeRoot`.

Source: overlayfs documentation, "Upper and Lower" and "whiteouts and opaque directories".
"""

import contextlib
import errno
import io
import os
import posixpath
import stat
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from orch_images.errors import ArchiveRefused, ImageError
from orch_images.layers import xattrs
from orch_images.layers.safe_path import (
    NEW_FILE,
    OPAQUE_XATTR,
    SafeRoot,
    is_plain_name,
    is_whiteout,
    name_on_disk,
    opened_entry,
)
from orch_kernel.mounts import RESOLVE_NO_SYMLINKS
from orch_kernel.untrusted_files import reopen_confined

_STAT_BLOCK_BYTES = 512  # the unit of st_blocks
_LINKS_MAX = 40  # the kernel's limit on links in one path
#: The limit on the total number of components in a path's link targets. Each one costs a lookup per archive entry.
_LINK_STEPS_MAX = 512


class PathProblem(ImageError):  # noqa: N818
    """Raised for a path that contains a link loop or passes through a non-directory."""


@dataclass(frozen=True, slots=True)
class Node:
    """A file, directory or symlink as it appears in a `MergedTree`, with its location on the host."""

    #: The absolute path in the merged view, with links resolved.
    path: str
    status: os.stat_result
    #: The host path of the topmost copy.
    source: str
    #: For a directory, the host directories that are merged into it, topmost first.
    sources: tuple[str, ...] = ()

    @property
    def is_directory(self) -> bool:
        """Whether this node is a directory."""
        return stat.S_ISDIR(self.status.st_mode)

    @property
    def is_symlink(self) -> bool:
        """Whether this node is a symbolic link."""
        return stat.S_ISLNK(self.status.st_mode)

    @property
    def is_special(self) -> bool:
        """Whether this node is a device or a socket, which are skipped when files are copied."""
        return stat.S_IFMT(self.status.st_mode) in (stat.S_IFCHR, stat.S_IFBLK, stat.S_IFSOCK)

    def layer(self) -> SafeRoot:
        """Opens the root directory of the topmost layer that has this file, as a `SafeRoot`."""
        return SafeRoot(self.source.removesuffix(self.path))

    def open(self) -> BinaryIO:
        """Opens this node for reading, provided that it is a regular file.

        Raises:
            PathProblem: the node is not a regular file. The check matters because a build step can create a device node
                for any device of the host.
        """
        if not stat.S_ISREG(self.status.st_mode):
            raise PathProblem(f"{self.path} is not a regular file; check the path")
        with self.layer() as root:
            top = root.directory((), create=False)
            return os.fdopen(reopen_confined(top, self.path, resolve=RESOLVE_NO_SYMLINKS), "rb", buffering=0)


class MergedTree:
    """A read-only view of layer directories, merged as overlayfs would merge them but without a mount."""

    def __init__(self, layers: Sequence[str]) -> None:
        """Creates the merged view of `layers`, which are absolute paths of host directories, topmost first."""
        self._layers = tuple(layers)

    def root(self) -> Node:
        """Returns the stack's root directory."""
        return Node("/", os.lstat(self._layers[0]), self._layers[0], self._layers)

    def lookup(self, path: str, *, follow: bool = True) -> Node | None:
        """Returns the node at `path`, or None. A link in the last component is followed only if `follow` is set.

        Raises:
            PathProblem: there are too many links, or a parent is not a directory.
        """
        node, missing = self._walk(path, follow=follow)
        return None if missing else node

    def resolve(self, path: str) -> str:
        """Returns a path with its symlinks resolved within the layers. Missing components are left unchanged.

        Raises:
            PathProblem: there are too many links, or a parent is not a directory.
        """
        node, missing = self._walk(path, follow=True)
        return "/".join((node.path.rstrip("/"), *missing)) or "/"

    def children(self, directory: Node) -> tuple[Node, ...]:
        """Returns the content of a directory, sorted by name."""
        names: set[str] = set()
        for layer_dir in directory.sources:
            with os.scandir(layer_dir) as entries:
                names.update(entry.name for entry in entries)
        found = (self.child(directory, name) for name in sorted(names))
        return tuple(node for node in found if node)

    def walk(self, top: Node) -> Iterator[Node]:
        """Yields the descendants of a directory, parents first and siblings sorted by name."""
        pending = list(reversed(self.children(top)))
        while pending:
            node = pending.pop()
            yield node
            if node.is_directory:
                pending += reversed(self.children(node))

    def _walk(self, path: str, *, follow: bool) -> tuple[Node, list[str]]:
        """Follows a path through the merged layers as far as it exists, resolving symlinks on the way.

        Returns the last node that exists, and the remaining components, which are empty if the whole path exists.
        """
        pending = _steps_reversed(path)
        trail = [self.root()]  # the nodes from the root to the current position
        links = link_steps = 0
        while pending:
            part = pending.pop()
            if part == "..":
                if len(trail) > 1:  # The root is its own parent, so no path leads out of the stack.
                    trail.pop()
                continue
            node = self.child(trail[-1], part)
            if node is None:
                missing = _take_missing(part, pending)
                if missing:
                    return trail[-1], missing
                continue
            if node.is_symlink and (pending or follow):
                links += 1
                if links > _LINKS_MAX:
                    raise PathProblem(f"{path} has too many links; one of them probably points to itself")
                target = str(os.readlink(node.source))  # noqa: PTH115 - a path within the stack, not of the host
                link_steps += target.count("/") + 1
                if link_steps > _LINK_STEPS_MAX:
                    raise PathProblem(f"the links in {path} have more than {_LINK_STEPS_MAX} components; shorten them")
                if target.startswith("/"):
                    trail = trail[:1]
                pending += _steps_reversed(target)
                continue
            if pending and not node.is_directory:
                raise PathProblem(f"{path} leads through {node.path}, which is a file; check the path")
            trail.append(node)
        return trail[-1], []

    @staticmethod
    def child(directory: Node, name: str) -> Node | None:
        """Returns a directory's child without following links, or None if it does not exist.

        Raises:
            PathProblem: no file can have this name.
        """
        on_disk = name_on_disk(name)
        if not is_plain_name(on_disk):
            raise PathProblem(f"{name[:200]!r} is not a valid file name; check the path")
        name = on_disk
        path = f"{directory.path.rstrip('/')}/{name}"
        top: os.stat_result | None = None
        merged: list[str] = []
        for layer_dir in directory.sources:
            candidate = f"{layer_dir}/{name}"
            try:
                status = os.lstat(candidate)
            except FileNotFoundError:
                continue
            if is_whiteout(status):
                break
            if not stat.S_ISDIR(status.st_mode):
                if top is None:
                    return Node(path, status, candidate)
                break  # A directory in a higher layer hides this file, and this file hides the layers below it.
            if top is None:
                top = status
            merged.append(candidate)
            if is_opaque(candidate):
                break
        return Node(path, top, merged[0], tuple(merged)) if top else None


def _steps_reversed(path: str) -> list[str]:
    """Returns the components of a path as a stack, with the first one on top."""
    return [part for part in reversed(path.split("/")) if part not in ("", ".")]


def _take_missing(first: str, pending: list[str]) -> list[str]:
    """Pops the rest of a path from the stack `pending`, once its component `first` has proved missing.

    Returns `first` and the components below it. If `..` leads back out of `first`, stops there and returns an empty
    list, because the rest of the path may contain symlinks that must be resolved.
    """
    missing = [first]
    while pending and missing:
        part = pending.pop()
        if part == "..":
            missing.pop()
        else:
            missing.append(part)
    return missing


@dataclass(frozen=True, slots=True)
class Attributes:
    """Overrides for the attributes of a copied file. None keeps the source's value."""

    uid: int | None = None
    gid: int | None = None
    #: The permission bits, or a function that derives them from the source's mode.
    mode: int | Callable[[int], int] | None = None

    def owner_of(self, status: os.stat_result) -> tuple[int, int]:
        """Returns the UID and GID of a copy, given the source's status."""
        uid = status.st_uid if self.uid is None else self.uid
        gid = status.st_gid if self.gid is None else self.gid
        return uid, gid

    def mode_of(self, mode: int) -> int:
        """Returns the permission bits of a copy, given the source's full mode."""
        if self.mode is None:
            return stat.S_IMODE(mode)
        return self.mode if isinstance(self.mode, int) else self.mode(mode)


class LayerWriter:
    """Writes files into an upper layer directory as overlayfs would for a container, but without a mount."""

    def __init__(self, upper: str, lower: Sequence[str]) -> None:
        """Writes into `upper`, an existing directory above `lower` (topmost first)."""
        self._upper = upper
        self.tree = MergedTree((upper, *lower))
        #: The last parent directory's path and node, cached because siblings are copied consecutively. The entry cannot
        #: go stale: replacing a link in its path means writing to another directory, which replaces the entry.
        self._last: tuple[str, Node] | None = None
        self._held_root: SafeRoot | None = None

    @contextlib.contextmanager
    def holding_directories(self) -> Iterator[None]:
        """Keeps directory descriptors open across this writer's calls within the block, to speed up many writes.

        Nothing else may change the upper directory during the block.
        """
        with SafeRoot(self._upper) as root:
            self._held_root = root
            try:
                yield
            finally:
                self._held_root = None

    def _root(self) -> contextlib.AbstractContextManager[SafeRoot]:
        return contextlib.nullcontext(self._held_root) if self._held_root else SafeRoot(self._upper)

    def forget_paths(self) -> None:
        """Drops cached paths. Call this after other code writes to the upper directory, as links may have changed."""
        self._last = None

    def make_directory(self, path: str, attributes: Attributes) -> str:
        """Creates a directory and its missing parents, with mode 0755 by default, and returns its resolved path.

        Raises:
            PathProblem: a component is not a directory.
        """
        resolved = self.tree.resolve(path)
        node = self.tree.lookup(resolved)
        if node and not node.is_directory:
            raise PathProblem(f"{path} is a file, but a directory is needed; choose another destination")
        missing = []
        directory = resolved
        while not (node and node.source == self._upper + node.path) and directory != "/":
            missing.append((directory, node))
            directory = posixpath.dirname(directory)
            node = self.tree.lookup(directory)
        for directory, lower in reversed(missing):
            self._materialise(directory, lower, attributes)
        return resolved

    def copy(self, node: Node, path: str, attributes: Attributes) -> None:
        """Copies a file, link or directory (without its children) to `path`. Directories are merged.

        Raises:
            PathProblem: a directory would replace a file, or vice versa.
        """
        if node.is_special:
            return
        path, present = self._place(path, attributes)
        if node.is_directory and not present:
            with self._root() as root:
                copy_attributes(root.directory(_parts(path), create=True), node, attributes)
            return
        if node.is_directory:
            present = self.tree.lookup(path)  # Unlike `_place`, this accepts a link to a directory.
            if present and not present.is_directory:
                raise PathProblem(f"{path} is a file and cannot be replaced by a directory; choose another destination")
            target = self.make_directory(path, Attributes())
            with self._root() as root:
                copy_attributes(root.directory(_parts(target), create=False), node, attributes)
            return
        if present and present.is_directory:
            raise PathProblem(f"{path} is a directory and cannot be replaced by a file; choose another destination")
        with self._cleared(path) as (parent, name):
            _create_copy(node, parent, name)
            if node.is_symlink:
                os.chown(name, *attributes.owner_of(node.status), dir_fd=parent, follow_symlinks=False)
                os.utime(name, ns=_times_ns(node), dir_fd=parent, follow_symlinks=False)
            else:
                with opened_entry(parent, name) as descriptor:
                    copy_attributes(descriptor, node, attributes)

    def hard_link(self, node: Node, path: str) -> None:
        """Creates `path` as a hard link to the file `node`, or as a copy if linking is impossible.

        Neither file may be modified afterwards.

        Raises:
            PathProblem: `path` is an existing directory.
        """
        path, present = self._place(path, Attributes())
        if node.source == self._upper + path:  # A symlink in the destination leads back to the file itself.
            return
        if not (present and present.is_directory):
            with contextlib.suppress(OSError), node.layer() as source, self._cleared(path) as (parent, name):
                source_parent, source_name = source.parent(node.path)
                os.link(source_name, name, src_dir_fd=source_parent, dst_dir_fd=parent, follow_symlinks=False)
                return
        self.copy(node, path, Attributes())  # The file is on another file system, or has too many links.

    def symlink(self, path: str, target: str) -> None:
        """Creates a symbolic link, or raises FileExistsError if the upper directory already has `path`."""
        with self._root() as root:
            parent, name = root.parent(self._place(path, Attributes())[0])
            os.symlink(target, name, dir_fd=parent)

    def write_file(self, path: str, content: bytes, attributes: Attributes) -> None:
        """Creates or replaces the file at `path`, with mode 0644 by default."""
        path, present = self._place(path, attributes)
        if present and present.is_directory:
            raise PathProblem(f"{path} is a directory and cannot be replaced by a file; choose another destination")
        with self._cleared(path) as (parent, name):
            descriptor = os.open(name, NEW_FILE, 0o600, dir_fd=parent)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            os.fchown(file.fileno(), attributes.uid or 0, attributes.gid or 0)
            os.fchmod(file.fileno(), attributes.mode_of(stat.S_IFREG | 0o644))

    def _place(self, path: str, attributes: Attributes) -> tuple[str, Node | None]:
        """Prepares to write `path` by creating its parent directories in the upper layer.

        Returns the path with the symlinks in its parent resolved, and the node that already exists there, or None.
        """
        directory, _, name = path.rpartition("/")
        if self._last is None or self._last[0] != directory:
            node = self.tree.lookup(directory)
            if not (node and node.is_directory and node.source == self._upper + node.path):
                parent = self.make_directory(directory or "/", Attributes(uid=attributes.uid, gid=attributes.gid))
                node = self.tree.lookup(parent)
            assert node is not None, "it was just created"
            self._last = (directory, node)
        parent_node = self._last[1]
        return f"{parent_node.path.rstrip('/')}/{name}", self.tree.child(parent_node, name)

    @contextlib.contextmanager
    def _cleared(self, path: str) -> Iterator[tuple[int, str]]:
        """Removes a file from the upper layer if it exists. Yields its directory's descriptor and its name."""
        with self._root() as root:
            yield root.clear(path)

    def _materialise(self, path: str, lower: Node | None, attributes: Attributes) -> None:
        """Creates the resolved directory `path` in the upper layer, with the attributes of its lower copy if any."""
        with self._root() as root:
            created = root.directory(_parts(path), create=True)
            if lower:
                copy_attributes(created, lower, Attributes())
            else:
                os.fchown(created, attributes.uid or 0, attributes.gid or 0)
                os.fchmod(created, attributes.mode_of(stat.S_IFDIR | 0o755))


def _parts(path: str) -> tuple[str, ...]:
    return tuple(part for part in path.split("/") if part)


def _times_ns(node: Node) -> tuple[int, int]:
    return node.status.st_atime_ns, node.status.st_mtime_ns


def copy_into_shared(tree: MergedTree, top: Node, target: str) -> None:
    """Copies the content of an image's directory `top` into a directory that containers may be changing.

    Unlike `LayerWriter`, this opens nothing that a container could replace with a device. Files that already exist in
    `target` are kept.

    Raises:
        PathProblem: something replaced an entry during the copy.
    """
    with SafeRoot(target) as root:
        for node in tree.walk(top):
            if node.is_special:
                continue
            replaced = PathProblem(f"the copy of {node.path} was replaced by another process; set volume.nocopy")
            try:
                parent, name = root.parent(node.path.removeprefix(top.path))
                _create_copy(node, parent, name)
                created = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
            except FileExistsError:
                continue
            except (ArchiveRefused, FileNotFoundError) as error:
                raise replaced from error
            try:
                if stat.S_IFMT(os.fstat(created).st_mode) != stat.S_IFMT(node.status.st_mode):
                    raise replaced
                # This path resolves to the descriptor's own inode, even if that is a symbolic link.
                copy_attributes(f"/proc/self/fd/{created}", node, Attributes())
            finally:
                os.close(created)


def _create_copy(node: Node, parent: int, name: str) -> None:
    """Creates a copy of `node` in a directory, without attributes or children. The name must be free."""
    if node.is_directory:
        os.mkdir(name, 0o755, dir_fd=parent)
    elif node.is_symlink:
        os.symlink(os.readlink(node.source), name, dir_fd=parent)  # noqa: PTH115
    elif stat.S_ISREG(node.status.st_mode):
        with node.open() as source, io.FileIO(os.open(name, NEW_FILE, 0o600, dir_fd=parent), "w") as target:
            _copy_content(source.fileno(), target.fileno(), node.status)
    else:
        os.mkfifo(name, dir_fd=parent)


def copy_attributes(target: int | str, node: Node, attributes: Attributes) -> None:
    """Gives a file the owner, mode, extended attributes and times of `node`, unless `attributes` overrides them.

    `target` is a descriptor, or the link to one in /proc/self/fd.
    """
    os.chown(target, *attributes.owner_of(node.status))
    if not node.is_symlink:
        os.chmod(target, attributes.mode_of(node.status.st_mode))  # noqa: PTH101
    for name, value in xattrs.kept(node.source).items():
        os.setxattr(target, name, value)
    os.utime(target, ns=_times_ns(node))


def is_opaque(directory: str) -> bool:
    """Returns whether a directory hides the content of the layers below it."""
    try:
        return os.getxattr(directory, OPAQUE_XATTR, follow_symlinks=False) == b"y"
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return False
        raise


def _copy_content(source: int, target: int, status: os.stat_result) -> None:
    has_holes = status.st_blocks * _STAT_BLOCK_BYTES < status.st_size
    ranges = _data_ranges(source) if has_holes else [(0, status.st_size)]
    for start, end in ranges:
        position = os.lseek(target, start, os.SEEK_SET)
        while position < end:
            sent = os.sendfile(target, source, position, end - position)
            if not sent:
                break
            position += sent
    if has_holes:
        os.ftruncate(target, status.st_size)


def _data_ranges(descriptor: int) -> Iterator[tuple[int, int]]:
    """Yields the start and end offsets of each part of a sparse file that is not a hole."""
    end = 0
    while True:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # Only a hole is left (lseek(2)).
                return
            raise
        end = os.lseek(descriptor, start, os.SEEK_HOLE)
        yield start, end


def copy_from_image(layers: Sequence[str], path: str, data: Path, on_start: Callable[[], None] = lambda: None) -> None:
    """Copies the directory `path` of an image into `data`, with owners and modes, to initialise a volume.

    `layers` are the image's layer directories, topmost first. Does nothing if the image has no such directory.
    `on_start` is called before the copy, unless the directory is empty.

    Raises:
        PathProblem: the image's content cannot be copied.
    """
    tree = MergedTree(layers)
    source = tree.lookup(path)
    if source is None or not source.is_directory:
        return
    if tree.children(source):
        on_start()
    copy_into_shared(tree, source, str(data))
    with SafeRoot(str(data)) as root:
        os.fchown(root.directory((), create=False), source.status.st_uid, source.status.st_gid)
        os.fchmod(root.directory((), create=False), stat.S_IMODE(source.status.st_mode))
