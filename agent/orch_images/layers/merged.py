"""Reads and writes a stack of layers with overlayfs semantics, without mounting it.

COPY between stages, user name lookups and volume initialisation all read an image's files. A mount would leak if the
process were killed. Links are resolved inside the stack, never on the host: a path component is entered only after it
has been confirmed to be a real directory.

Source: overlayfs documentation, "Upper and Lower" and "whiteouts and opaque directories".
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_images.errors import ArchiveRefused, ImageError
from orch_images.layers import xattrs
from orch_images.layers.safe_path import OPAQUE_XATTR, SafeRoot, is_whiteout

_LINKS_MAX = 40  # the kernel's limit on links in one path
#: The limit on the total number of components in a path's link targets. Each one costs a lookup per archive entry.
_LINK_STEPS_MAX = 512


class PathProblem(ImageError):  # noqa: N818
    """Raised for a path that contains a link loop or passes through a non-directory."""


@dataclass(frozen=True, slots=True)
class Node:
    """A file or directory in the merged view."""

    #: The absolute path in the merged view, with links resolved.
    path: str
    status: os.stat_result
    #: The host path of the topmost copy.
    source: str
    #: For a directory, the host directories that are merged into it, topmost first.
    sources: tuple[str, ...] = ()

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.status.st_mode)

    @property
    def is_symlink(self) -> bool:
        """Whether it is a symbolic link."""
        return stat.S_ISLNK(self.status.st_mode)

    @property
    def is_special(self) -> bool:
        """Whether it is a device node or a socket. Copies skip these."""
        return stat.S_IFMT(self.status.st_mode) in (stat.S_IFCHR, stat.S_IFBLK, stat.S_IFSOCK)


class MergedTree:
    """A stack of layer directories, topmost first."""

    def __init__(self, layers: Sequence[str]) -> None:
        """Stacks `layers`, which are absolute paths of host directories."""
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
        """Resolves the links in a path. Missing components are left unchanged.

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
        """Returns the last node that exists and the components beyond it."""
        pending = [part for part in reversed(path.split("/")) if part not in ("", ".")]
        trail = [self.root()]
        links = link_steps = 0
        while pending:
            part = pending.pop()
            if part == "..":
                trail = trail[:-1] or trail
                continue
            node = self.child(trail[-1], part)
            if node is None:
                missing = [part]
                while pending and missing:
                    rest = pending.pop()
                    missing = missing[:-1] if rest == ".." else [*missing, rest]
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
                trail = trail[:1] if target.startswith("/") else trail
                pending += [step for step in reversed(target.split("/")) if step not in ("", ".")]
                continue
            if pending and not node.is_directory:
                raise PathProblem(f"{path} leads through {node.path}, which is a file; check the path")
            trail.append(node)
        return trail[-1], []

    @staticmethod
    def child(directory: Node, name: str) -> Node | None:
        """Returns a directory's child without following links, or None if it does not exist."""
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
                break
            top = top or status
            merged.append(candidate)
            if is_opaque(candidate):
                break
        return Node(path, top, merged[0], tuple(merged)) if top else None


@dataclass(frozen=True, slots=True)
class Attributes:
    """Overrides for the attributes of a copied file. None keeps the source's value."""

    uid: int | None = None
    gid: int | None = None
    #: The permission bits, or a function that derives them from the source's mode.
    mode: int | Callable[[int], int] | None = None

    def mode_of(self, mode: int) -> int:
        """Returns the permission bits of a copy, given the source's full mode."""
        if self.mode is None:
            return stat.S_IMODE(mode)
        return self.mode if isinstance(self.mode, int) else self.mode(mode)


class LayerWriter:
    """A writer that changes an upper directory as overlayfs would for a process in the container."""

    def __init__(self, upper: str, lower: Sequence[str]) -> None:
        """Writes into `upper`, an existing directory above `lower` (topmost first)."""
        self._upper = upper
        self.tree = MergedTree((upper, *lower))
        #: Caches the last parent directory, because siblings are copied consecutively. It cannot go stale: replacing a
        #: link in its path means writing to another directory, which replaces this entry.
        self._last: tuple[str, Node] | None = None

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
        parts = [part for part in resolved.split("/") if part]
        for depth in range(1, len(parts) + 1):
            self._materialise("/" + "/".join(parts[:depth]), attributes)
        return resolved

    def copy(self, node: Node, path: str, attributes: Attributes) -> None:
        """Copies a file, link or directory (without its children) to `path`. Directories are merged.

        Raises:
            PathProblem: a directory would replace a file, or vice versa.
        """
        if node.is_special:
            return
        path, present = self._place(path, attributes)
        if node.is_directory:
            present = self.tree.lookup(path)
            if present and not present.is_directory:
                raise PathProblem(f"{path} is a file and cannot be replaced by a directory; choose another destination")
            target = self.make_directory(path, Attributes())
            copy_attributes(self._upper + target, node, attributes)
            return
        if present and present.is_directory:
            raise PathProblem(f"{path} is a directory and cannot be replaced by a file; choose another destination")
        target = self._upper + path
        self._clear(target)
        _create_copy(node, target)
        copy_attributes(target, node, attributes)

    def write_file(self, path: str, content: bytes, attributes: Attributes) -> None:
        """Creates or replaces the file at `path`, with mode 0644 by default."""
        path, present = self._place(path, attributes)
        if present and present.is_directory:
            raise PathProblem(f"{path} is a directory and cannot be replaced by a file; choose another destination")
        target = self._upper + path
        self._clear(target)
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            os.fchown(file.fileno(), attributes.uid or 0, attributes.gid or 0)
            os.fchmod(file.fileno(), attributes.mode_of(stat.S_IFREG | 0o644))

    def _place(self, path: str, attributes: Attributes) -> tuple[str, Node | None]:
        """Creates the parent of `path`. Returns the path with its parent resolved, and any existing node there."""
        directory, _, name = path.rpartition("/")
        if self._last is None or self._last[0] != directory:
            parent = self.make_directory(directory or "/", Attributes(uid=attributes.uid, gid=attributes.gid))
            node = self.tree.lookup(parent)
            assert node is not None, "it was just created"
            self._last = (directory, node)
        parent_node = self._last[1]
        return f"{parent_node.path.rstrip('/')}/{name}", self.tree.child(parent_node, name)

    @staticmethod
    def _clear(target: str) -> None:
        """Removes a file from the upper layer if it exists."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(target)  # noqa: PTH108 - this module uses string paths

    def _materialise(self, path: str, attributes: Attributes) -> None:
        """Creates the resolved directory `path` in the upper layer, with the attributes of its lower copy if any."""
        target = self._upper + path
        node = self.tree.lookup(path, follow=False)
        if node and node.source == target:
            return
        hides = os.path.lexists(target)  # a whiteout: the lower content must stay hidden
        if hides:
            os.unlink(target)  # noqa: PTH108
        os.mkdir(target, 0o755)  # noqa: PTH102
        if hides:
            os.setxattr(target, OPAQUE_XATTR, b"y")
        if node:
            copy_attributes(target, node, Attributes())
        else:
            os.chown(target, attributes.uid or 0, attributes.gid or 0)
            os.chmod(target, attributes.mode_of(stat.S_IFDIR | 0o755))  # noqa: PTH101


def copy_into_shared(tree: MergedTree, top: Node, target: str) -> None:
    """Copies the content of the directory `top` into a directory that containers may change at the same time.

    Unlike `LayerWriter`, this uses descriptors and never follows links in `target`. Existing files are kept.

    Raises:
        PathProblem: something replaced an entry during the copy.
    """
    with SafeRoot(target) as root:
        for node in tree.walk(top):
            if node.is_special:
                continue
            *parents, name = node.path.removeprefix(top.path).lstrip("/").split("/")
            replaced = PathProblem(f"the copy of {node.path} was replaced by another program; set volume.nocopy")
            try:
                location = f"/proc/self/fd/{root.directory(tuple(parents), create=False)}/{name}"
                _create_copy(node, location)
                created = os.open(location, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
            except FileExistsError:
                continue
            except (ArchiveRefused, FileNotFoundError) as error:
                raise replaced from error
            try:
                if stat.S_IFMT(os.fstat(created).st_mode) != stat.S_IFMT(node.status.st_mode):
                    raise replaced
                # This path resolves to the descriptor's own inode, even if that is a symbolic link.
                copy_attributes(f"/proc/self/fd/{created}", node, Attributes(), follow=True)
            finally:
                os.close(created)


def _create_copy(node: Node, target: str) -> None:
    """Creates `target` as a copy of `node`, without attributes or children. The target must not exist."""
    if node.is_directory:
        os.mkdir(target, 0o755)  # noqa: PTH102
    elif node.is_symlink:
        os.symlink(os.readlink(node.source), target)  # noqa: PTH115, PTH211
    elif stat.S_ISREG(node.status.st_mode):
        _copy_content(node.source, target)
    else:
        os.mkfifo(target)


def copy_attributes(target: str, node: Node, attributes: Attributes, *, follow: bool = False) -> None:
    """Gives `target` the owner, mode, extended attributes and times of `node`, unless `attributes` overrides them."""
    status = node.status
    uid = status.st_uid if attributes.uid is None else attributes.uid
    gid = status.st_gid if attributes.gid is None else attributes.gid
    os.chown(target, uid, gid, follow_symlinks=follow)
    if not node.is_symlink:
        os.chmod(target, attributes.mode_of(status.st_mode))  # noqa: PTH101
    for name in os.listxattr(node.source, follow_symlinks=False):
        if xattrs.is_kept(name):
            os.setxattr(target, name, os.getxattr(node.source, name, follow_symlinks=False), follow_symlinks=follow)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=follow)


def is_opaque(directory: str) -> bool:
    """Returns whether a directory hides the content of the layers below it."""
    try:
        return os.getxattr(directory, OPAQUE_XATTR, follow_symlinks=False) == b"y"
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return False
        raise


def _copy_content(source: str, target: str) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    reader = os.open(source, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    with os.fdopen(reader, "rb") as source_file, os.fdopen(os.open(target, flags, 0o600), "wb") as target_file:
        for start, end in _data_ranges(source_file.fileno()):
            position = os.lseek(target_file.fileno(), start, os.SEEK_SET)
            while position < end and (sent := os.sendfile(target_file.fileno(), reader, position, end - position)):
                position += sent
        os.ftruncate(target_file.fileno(), os.fstat(reader).st_size)


def _data_ranges(descriptor: int) -> Iterator[tuple[int, int]]:
    """Returns the start and end of each part of a file that is not a hole."""
    end = 0
    while True:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(descriptor, start, os.SEEK_HOLE)
        yield start, end


def copy_from_image(layers: Sequence[str], path: str, data: Path, on_start: Callable[[], None] = lambda: None) -> None:
    """Copies a directory of an image into `data`, with owners and modes, if the image has that directory.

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
    os.chown(data, source.status.st_uid, source.status.st_gid)
    data.chmod(source.status.st_mode & 0o7777)
