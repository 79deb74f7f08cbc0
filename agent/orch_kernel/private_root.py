"""Sandboxes a process in a root directory with only chosen paths, so that it cannot reach the node's other files.

A mount namespace belongs to a thread. One thread stays in the node's namespace and runs the functions that are passed
to `outside`. The new root has no /proc, whose links would lead back to the node's files.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from orch_kernel import mounts
from orch_kernel.process import CLONE_NEWNS, unshare

_READ_ONLY: Final = mounts.MOUNT_ATTR_RDONLY | mounts.MOUNT_ATTR_NOSUID
#: The mount attributes of writable directories. An image layer can contain any executables and device nodes that a user
#: has put there, so neither may be usable.
_DATA_ONLY: Final = mounts.MOUNT_ATTR_NOSUID | mounts.MOUNT_ATTR_NODEV | mounts.MOUNT_ATTR_NOEXEC
_TEMPORARY: Final = Path("/tmp")  # noqa: S108 -- a private tmpfs
_OPEN_FILES: Final = 8192
_outside: list[ThreadPoolExecutor] = []


def outside[Result](function: Callable[[], Result]) -> Result:
    """Runs `function` outside the private root, where the node's files are visible, and returns its result.

    The function runs in the one thread that stayed in the node's mount namespace, or directly if the process has no
    private root. It must not use a path that a user chose, nor call `outside` itself.
    """
    return _outside[0].submit(function).result() if _outside else function()


def enter(
    *,
    writable: Collection[Path],
    readable: Collection[Path],
    hidden: Collection[Path],
    sources: Mapping[Path, Path] = frozendict(),
    files: Mapping[Path, bytes] = frozendict(),
) -> None:
    """Moves this thread into a private root directory that contains only the given paths and an empty /tmp.

    The threads and processes that it starts later are confined too.

    Args:
        writable: The directories that can be changed.
        readable: The directories, files and devices that can be read. Missing ones are skipped.
        hidden: Directories that appear empty even if a readable directory contains them.
        sources: Maps a writable or readable path to the node's directory that is mounted there, if that has another
            path.
        files: Additional read-only files to create, as their content by path.

    Raises:
        KernelError, OSError: The root cannot be created. The process must then exit.
    """
    # Without /proc, a Python that was built without close_range(2) closes every possible descriptor, one at a time,
    # whenever it starts a program. With orchd's limit that takes a third of a second, even while a volume is frozen.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, _OPEN_FILES), hard))
    pool = ThreadPoolExecutor(1, thread_name_prefix="outside")
    pool.submit(int).result()  # Start the thread now, so that it stays in the node's mount namespace.
    _outside.append(pool)
    unshare(CLONE_NEWNS)
    mounts.mount("", "/", "", mounts.MS_REC | mounts.MS_PRIVATE)
    # Files are copied instead of bind-mounted, because the node replaces some of them, and nothing can be mounted on a
    # deleted file.
    origin = {path: sources.get(path, path) for path in (*readable, *writable)}
    copies = {path: origin[path].read_bytes() for path in readable if origin[path].is_file()} | dict(files)
    shown = {
        path: _clone(origin[path], _READ_ONLY) for path in readable if path not in copies and origin[path].exists()
    }
    changeable = {_TEMPORARY: _tmpfs()} | {path: _clone(origin[path], _DATA_ONLY) for path in writable}
    root = _tmpfs()
    _attach(root, Path("/proc"))  # The new root must be attached somewhere, and any directory will do.
    os.fchdir(root)
    mounts.pivot_root_here()
    sealed = [root]
    for path in sorted({*copies, *shown, *changeable, *hidden}):  # Sorting puts parents before their children.
        if path in changeable:
            _attach(changeable[path], path)
        elif path in hidden:
            if path.exists():
                sealed.append(_tmpfs())
                _attach(sealed[-1], path)
        elif not os.path.lexists(path):  # A path that already exists is part of a readable directory.
            path.parent.mkdir(parents=True, exist_ok=True)
            if path in copies:
                path.write_bytes(copies[path])
            else:
                _attach(shown[path], path)
    for tree in sealed:
        mounts.set_mount_attributes(tree, _READ_ONLY)
    for tree in (*sealed, *shown.values(), *changeable.values()):
        os.close(tree)


def _tmpfs() -> int:
    return mounts.detached_filesystem("tmpfs", [("size", "16m"), ("mode", "755")], _DATA_ONLY)


def _clone(path: Path, attributes: int) -> int:
    tree = mounts.open_tree(mounts.AT_FDCWD, str(path), mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)
    mounts.set_mount_attributes(tree, attributes, recursive=True, name=str(path))
    return tree


def _attach(tree: int, path: Path) -> None:
    root = os.open("/", os.O_PATH | os.O_CLOEXEC)
    target = mounts.open_target(root, str(path), directory=mounts.is_directory(tree))
    mounts.move_mount_fd(tree, target, str(path))
    os.close(target)
    os.close(root)
