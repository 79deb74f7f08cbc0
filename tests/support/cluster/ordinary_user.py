"""Runs a command as a temporary unprivileged user: ``python ordinary_user.py DIRECTORY COMMAND...``. Needs root.

The account and its subordinate IDs exist only in a private mount namespace, so the host is not modified.
"""

import os
import stat
import sys
from pathlib import Path

from orch_kernel import mounts, process

UID = 64242
NAME = "orch-ordinary"
SUBORDINATE_FIRST = 500_000
_SUBORDINATE = f"{NAME}:{SUBORDINATE_FIRST}:65536\n"


def make_directory(directory: Path) -> None:
    """Creates the user's home, runtime directory and account files in an empty directory."""
    directory.chmod(0o755)
    for name in ("home", "run"):
        (directory / name).mkdir(mode=0o700)
        os.chown(directory / name, UID, UID)
    passwd = f"{NAME}:x:{UID}:{UID}::{directory}/home:/bin/sh\n"
    (directory / "passwd").write_text(Path("/etc/passwd").read_text() + passwd)
    (directory / "group").write_text(Path("/etc/group").read_text() + f"{NAME}:x:{UID}:\n")
    for name in ("subuid", "subgid"):
        (directory / name).write_text(_SUBORDINATE)
    os.mknod(directory / "tun", stat.S_IFCHR | 0o666, os.makedev(10, 200))
    (directory / "tun").chmod(0o666)


def _enter_host(directory: Path) -> None:
    process.unshare(process.CLONE_NEWNS)
    mounts.mount("", "/", "", mounts.MS_REC | mounts.MS_PRIVATE)
    for name in ("passwd", "group", "subuid", "subgid"):
        target = Path("/etc") / name
        if target.exists():
            mounts.mount(str(directory / name), str(target), "", mounts.MS_BIND)
    mounts.mount(str(directory / "tun"), "/dev/net/tun", "", mounts.MS_BIND)
    expose_checkout()


def expose_checkout() -> None:
    """Makes this checkout and its interpreter accessible to all users. Call this in a private mount namespace."""
    expose([Path(sys.base_prefix), Path(sys.prefix), Path(__file__).resolve().parents[3]])


def expose(directories: list[Path]) -> None:
    """Makes directories below private ones, such as root's home, accessible to all users, and hides their siblings.

    Call this in a private mount namespace.
    """
    # Clone all first, because the tmpfs that covers a private directory hides everything below it.
    trees = {
        directory: mounts.open_tree(mounts.AT_FDCWD, str(directory), mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)
        for directory in sorted({directory.resolve() for directory in directories})
    }
    umask = os.umask(0o022)
    for directory, tree in trees.items():
        for parent in reversed(directory.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                mounts.mount("tmpfs", str(parent), "tmpfs", 0, "mode=755")
        if not directory.exists():
            directory.mkdir(parents=True)
            target = os.open(directory, os.O_PATH)
            mounts.move_mount_fd(tree, target, str(directory))
            os.close(target)
        os.close(tree)
    os.umask(umask)


def main() -> None:
    """Switches to the user and executes the command."""
    directory, command = Path(sys.argv[1]), sys.argv[2:]
    _enter_host(directory)
    os.setgroups([])
    os.setresgid(UID, UID, UID)
    os.setresuid(UID, UID, UID)
    os.chdir(directory / "home")
    environment = {
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin:/sbin",
        "HOME": str(directory / "home"),
        "XDG_RUNTIME_DIR": str(directory / "run"),
    }
    os.execvpe(command[0], command, environment)


if __name__ == "__main__":
    main()
