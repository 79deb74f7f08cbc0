"""Runs host tools such as ip, nft and nsenter. Their output is never parsed."""

import os
import shutil
import site
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Final

from orch import FailedPrecondition, Internal

_TIMEOUT_S: Final = 20
#: The search path for tools. The sbin directories are added because an ordinary user's PATH lacks them.
_PATH: Final = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
_PACKAGES: Final = {
    "etcd": "etcd-server",
    "fsfreeze": "util-linux",
    "ip": "iproute2",
    "mkfs.ext4": "e2fsprogs",
    "nft": "nftables",
    "nsenter": "util-linux",
    "unshare": "util-linux",
    "umount": "mount",
}


def find(tool: str) -> str:
    """Returns the full path of a tool.

    Raises:
        FailedPrecondition: The tool is not installed.
    """
    path = shutil.which(tool, path=_PATH)
    if path is None:
        raise FailedPrecondition(
            f"cannot run {tool}",
            "it is not installed",
            f"install it with: apt-get install {_PACKAGES.get(tool, tool)}",
        )
    return path


def is_installed(tool: str) -> bool:
    """Returns whether the host has a tool."""
    return shutil.which(tool, path=_PATH) is not None


def scripts_directory() -> Path:
    """Returns the directory that holds `orch` and `orchd` of this installation."""
    user = [sysconfig.get_path("scripts", "posix_user")] if site.ENABLE_USER_SITE else []
    for directory in map(Path, [*user, sysconfig.get_path("scripts")]):
        if (directory / "orchd").exists():
            return directory
    return Path(sys.executable).parent


def run(*command: str, stdin: str = "") -> None:
    """Runs a tool and waits for it to exit.

    Raises:
        FailedPrecondition: The tool is not installed.
        Internal: The tool failed. The message includes its error output.
    """
    result = _finish(command, stdin)
    if result.returncode != 0:
        raise Internal(f"'{' '.join(command)}' failed", result.stderr.strip() or f"exit status {result.returncode}")


def attempt(*command: str) -> bool:
    """Runs a tool whose failure is harmless, and returns whether it succeeded.

    Raises:
        FailedPrecondition: The tool is not installed.
    """
    return _finish(command, "").returncode == 0


def _finish(command: tuple[str, ...], stdin: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [find(command[0]), *command[1:]],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )


def inside(namespace: Path, *command: str, stdin: str = "") -> None:
    """Runs a tool in a network namespace.

    Raises:
        FailedPrecondition: The tool is not installed.
        Internal: The tool failed. The message includes its error output.
    """
    run("nsenter", f"--net={namespace}", "--", find(command[0]), *command[1:], stdin=stdin)
