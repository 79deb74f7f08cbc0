"""The `tmpcopyup` mount option of crun and Podman, which fills a new tmpfs with the files that it covers.

Files are opened relative to a directory descriptor and symlinks are never followed, so a concurrent change to the
rootfs cannot cause host files to be copied.
"""

from __future__ import annotations

import os
import stat

from orch_kernel import mounts
from orch_runtime.child.rootfs import open_existing

_CHUNK_BYTES = 1 << 20


def _copy_content(name: str, source_fd: int, target_fd: int) -> None:
    reader = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=source_fd)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    writer = os.open(name, flags, 0o600, dir_fd=target_fd)
    while os.sendfile(writer, reader, None, _CHUNK_BYTES):
        pass
    os.close(reader)
    os.close(writer)


def _copy(name: str, source_fd: int, target_fd: int) -> None:
    status = os.stat(name, dir_fd=source_fd, follow_symlinks=False)
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(name, dir_fd=source_fd), name, dir_fd=target_fd)
        os.chown(name, status.st_uid, status.st_gid, dir_fd=target_fd, follow_symlinks=False)
        return
    if stat.S_ISDIR(status.st_mode):
        os.mkdir(name, dir_fd=target_fd)
    elif stat.S_ISREG(status.st_mode):
        _copy_content(name, source_fd, target_fd)
    else:
        os.mknod(name, status.st_mode, status.st_rdev, dir_fd=target_fd)
    os.chown(name, status.st_uid, status.st_gid, dir_fd=target_fd)
    os.chmod(name, stat.S_IMODE(status.st_mode), dir_fd=target_fd)  # after chown, which clears the set-user-ID bit


def copy_up(root_fd: int, target: str, tree: int) -> None:
    """Copies the contents of `target` in the rootfs into the detached tmpfs `tree`.

    Raises:
        OSError: A file cannot be copied or changed during the copy.
    """
    source = open_existing(root_fd, target)
    if source < 0 or not mounts.is_directory(source):
        return
    for directory, directories, files, directory_fd in os.fwalk(".", dir_fd=source):
        target_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=tree)
        for name in (*directories, *files):
            _copy(name, directory_fd, target_fd)
        os.close(target_fd)
    status = os.fstat(source)
    os.chown(".", status.st_uid, status.st_gid, dir_fd=tree)
    os.close(source)
