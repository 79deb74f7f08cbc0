"""Protects the host's Python interpreter from containers (CVE-2019-5736).

A container can reach the interpreter through /proc/PID/exe of a process that enters it, or by making its program a link
to /proc/self/exe. To prevent it from being overwritten, commands that enter containers run from a detached read-only
mount of the interpreter.
"""

from __future__ import annotations

import os
import sys

from orch_kernel import mounts

_OWN = "/proc/self/exe"
_REEXEC_SCRIPT = "import sys; sys.path.insert(0, sys.argv.pop(1)); from orch_runtime.command import run; run()"


def run_from_readonly_mount(arguments: list[str]) -> None:
    """Re-executes `orch-runtime` from a detached read-only mount, unless the interpreter is already read-only.

    Raises:
        KernelError: The mount cannot be created.
    """
    if os.geteuid() != 0 or os.statvfs(_OWN).f_flag & os.ST_RDONLY:
        return
    tree = mounts.open_tree(mounts.AT_FDCWD, _OWN, mounts.OPEN_TREE_CLONE)
    mounts.set_mount_attributes(tree, mounts.MOUNT_ATTR_RDONLY, name=_OWN)
    package_directory = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    # Skip `site`, which is slow. The runtime needs no third-party packages.
    argv = [sys.executable, "-I", "-S", "-c", _REEXEC_SCRIPT, package_directory, *arguments]
    os.execve(f"/proc/self/fd/{tree}", argv, os.environ)
