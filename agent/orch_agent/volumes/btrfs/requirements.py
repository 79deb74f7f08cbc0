"""Checks whether a host meets the requirements for a btrfs pool, without loading a module or running a command."""

import os
import platform
import shutil
from pathlib import Path
from typing import Final

from orch_agent.volumes.errors import VolumeError
from orch_kernel.user_namespace import in_user_namespace
from orch_support import loop_devices

PROGRAM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def require_btrfs(*, needs_file: bool) -> None:
    """Checks that the host can have a btrfs pool: it needs real root, btrfs in the kernel, and btrfs-progs.

    With `needs_file`, the pool will be a loopback image, so the host also needs loop devices.

    Raises:
        VolumeError: something is missing. The error's reason refers to the node as "it".
    """
    if os.geteuid() != 0 or in_user_namespace():
        raise VolumeError("it runs without root", "use a node whose orchd runs as root")
    if not _kernel_has_btrfs():
        raise VolumeError("its kernel has no btrfs", "install the kernel's btrfs module there, or use another node")
    if not all(shutil.which(program, path=PROGRAM_PATH) for program in ("btrfs", "mkfs.btrfs")):
        raise VolumeError("btrfs-progs is not installed", "install it there: apt-get install btrfs-progs")
    if needs_file and not os.access(loop_devices.CONTROL, os.W_OK):
        raise VolumeError("it has no loop devices", "run `modprobe loop` there, or give its orchd --btrfs-dir")


def _kernel_has_btrfs() -> bool:
    if "btrfs" in Path("/proc/filesystems").read_text(encoding="ascii").split():
        return True
    return any(Path("/lib/modules", platform.release(), "kernel/fs/btrfs").glob("btrfs.ko*"))
