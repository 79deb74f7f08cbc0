"""Applies an AppArmor profile, which takes effect at the next execve."""

from __future__ import annotations

import os

from orch_kernel import KernelError, mounts
from orch_runtime.errors import SetupFailed


def request_profile(name: str | None) -> None:
    """Requests an AppArmor profile for the next program that this process, or a fork of it, executes.

    Does nothing if `name` is empty. The host's /proc must be visible.

    Call this before dropping capabilities. Otherwise newer kernels stack the profile on `unconfined`, and its rules
    about peers no longer match.

    Raises:
        SetupFailed: The kernel has no AppArmor, or no such profile.
    """
    if not name:
        return
    proc_fd = os.open("/proc", os.O_PATH | os.O_DIRECTORY)
    try:
        mounts.write_proc(proc_fd, "self/attr/apparmor/exec", f"exec {name}")
    except (KernelError, OSError) as error:
        raise SetupFailed(
            f"cannot apply the AppArmor profile {name}: it is not loaded, or AppArmor is disabled; "
            "load it on this node with `apparmor_parser --replace FILE`"
        ) from error
    finally:
        os.close(proc_fd)
