"""A helper process that stats a path in a container, or lists the files that differ from its image (`docker diff`).

The container may modify its files at any time while they are inspected.
"""

import errno
import os
import posixpath
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from orch_agent.containers.messages import ChangeKind, Changes, ListChanges, PathStatus, StatPath
from orch_images.layers.merged import MergedTree, Node, is_opaque
from orch_images.layers.safe_path import is_whiteout
from orch_kernel import KernelError
from orch_kernel.mounts import open_in_root
from orch_support.helper_protocol import AgentChannel, FailureKind, HelperError, serve

_MAX_DEPTH: Final = 200
_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def stat_path(root: int, path: str) -> PathStatus:
    """Returns the mode, size, modification time and symlink target of a path in a container.

    `root` is a descriptor of the container's root directory. If the path is a symlink, the link itself is described.

    Raises:
        HelperError: the path cannot be resolved.
    """
    try:
        descriptor = open_in_root(root, path, os.O_PATH | os.O_NOFOLLOW)
        try:
            status = os.fstat(descriptor)
            target = _link_target(root, path, descriptor) if stat.S_ISLNK(status.st_mode) else ""
        finally:
            os.close(descriptor)
    except KernelError as error:
        code: FailureKind = "NOT_FOUND" if error.number == errno.ENOENT else "FAILED_PRECONDITION"
        raise HelperError(code, f"{path} in the container: {os.strerror(error.number)}") from error
    modified_ms = status.st_mtime_ns // 10**6
    return PathStatus(
        mode=status.st_mode, size_bytes=status.st_size, modified_at_unix_ms=modified_ms, link_target=_printable(target)
    )


def _link_target(root: int, path: str, link: int) -> str:
    try:
        target = open_in_root(root, path, os.O_PATH)
    except KernelError:  # This is a dangling link.
        return posixpath.normpath(posixpath.join(posixpath.dirname(path), os.readlink("", dir_fd=link)))
    try:
        outer = Path(f"/proc/self/fd/{root}").readlink()
        inner = Path(f"/proc/self/fd/{target}").readlink()
        return str("/" / inner.relative_to(outer))
    finally:
        os.close(target)


def list_changes(request: ListChanges) -> Changes:
    """Returns the files that a container has added, modified or deleted relative to its image."""
    original = MergedTree(request.lower).root() if request.lower else None
    return Changes(sorted(_compare(request.upper, "", original, set(request.omitted), is_replaced=False)))


def _compare(
    location: str, path: str, original: Node | None, omitted: set[str], *, is_replaced: bool
) -> Iterator[tuple[str, ChangeKind]]:
    """Yields the differences from the image under one directory of a container's writable layer.

    `location` is the directory on the host, `path` its path in the container, and `original` its counterpart in the
    image, if any. Walks the tree by file descriptor and never follows symlinks.
    """
    try:
        descriptor = os.open(location, _DIRECTORY_FLAGS)
    except FileNotFoundError, NotADirectoryError:
        return
    try:
        here = f"/proc/self/fd/{descriptor}"
        is_replaced = is_replaced or is_opaque(f"{here}/.")
        # A directory that was removed and created again hides the image's files without a whiteout for each.
        if is_replaced and original is not None:
            for old in MergedTree(original.sources).children(original):
                if not os.path.lexists(f"{here}/{posixpath.basename(old.path)}"):
                    yield _printable(old.path), "KIND_DELETED"
        for entry in Path(here).iterdir():
            child = f"{path}/{entry.name}"
            if child not in omitted:
                before = MergedTree.child(original, entry.name) if original else None
                yield from _compare_entry(entry, child, before, omitted, is_replaced=is_replaced)
    finally:
        os.close(descriptor)


def _compare_entry(
    entry: Path, path: str, original: Node | None, omitted: set[str], *, is_replaced: bool
) -> Iterator[tuple[str, ChangeKind]]:
    try:
        status = entry.lstat()
    except FileNotFoundError:
        return
    # The layer contains the parent directories of the files that the node created. Such a directory is listed only if
    # something else in it has changed.
    is_listed = not any(omitted_path.startswith(f"{path}/") for omitted_path in omitted)
    if stat.S_ISDIR(status.st_mode) and path.count("/") < _MAX_DEPTH:
        for change in _compare(str(entry), path, original, omitted, is_replaced=is_replaced):
            is_listed = True
            yield change
    if is_listed:
        yield _printable(path), _change_kind(status, original)


def _change_kind(status: os.stat_result, original: Node | None) -> ChangeKind:
    if is_whiteout(status):
        return "KIND_DELETED"
    return "KIND_MODIFIED" if original else "KIND_ADDED"


def _printable(path: str) -> str:
    return os.fsencode(path).decode(errors="replace")


def _work(request: StatPath | ListChanges, _agent: AgentChannel) -> PathStatus | Changes:
    return stat_path(request.root, request.path) if isinstance(request, StatPath) else list_changes(request)


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, StatPath | ListChanges, _work)
