"""The final steps for an OCI container or exec process: identity, confinement and execve."""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import resource
import stat
import struct

from orch_kernel import KernelError, mounts
from orch_kernel import process as kernel
from orch_runtime.child import execute, identity
from orch_runtime.child.steps import disable_imports
from orch_runtime.errors import CANNOT_EXECUTE, NOT_FOUND, SetupFailed

TYPE_CHECKING = False
if TYPE_CHECKING:
    Filter = tuple[bytes, int]
    from orch_runtime.oci.config.process import ProcessSpec


def load_modules(spec: ProcessSpec, console_fd: int, seccomp: Filter | None) -> None:
    """Imports the optional modules that this process needs, then disables imports.

    Call this while the host's root is still visible.
    """
    if console_fd >= 0:
        __import__("orch_runtime.child.terminal")
    if seccomp is not None:
        __import__("orch_kernel.seccomp")
    if spec.io_priority is not None or spec.scheduler is not None:
        __import__("orch_runtime.oci.config.scheduling")
    disable_imports()


def set_rlimits(rlimits: list[list[int]]) -> None:
    """Sets resource limits.

    Raises:
        SetupFailed: A limit exceeds the runtime's hard limit and CAP_SYS_RESOURCE is missing.
    """
    for number, soft, hard in rlimits:
        try:
            resource.setrlimit(number, (soft, hard))
        except (PermissionError, ValueError) as error:
            ceiling = resource.getrlimit(number)[1]
            raise SetupFailed(
                f"process.rlimits: cannot set limit {number} to {soft}:{hard} ({error}); exceeding the "
                f"runtime's hard limit {ceiling} needs CAP_SYS_RESOURCE"
            ) from error


def find_program(args: list[str], env: dict[str, str]) -> str:
    """Returns the program's path in the current root, searching PATH like execvp.

    Raises:
        SetupFailed: The program does not exist (exit code 127) or is not executable (126).
    """
    name = args[0]
    path = env.get("PATH", execute.DEFAULT_PATH)
    candidates = [name] if "/" in name else [f"{directory or '.'}/{name}" for directory in path.split(":")]
    refused = ""
    for candidate in candidates:
        try:
            status = os.stat(candidate)
        except OSError as error:
            if isinstance(error, PermissionError):
                refused = candidate
            continue
        if stat.S_ISREG(status.st_mode) and status.st_mode & 0o111:
            return candidate
        refused = candidate
    if refused:
        raise SetupFailed(f"exec: {refused}: permission denied: not an executable file", CANNOT_EXECUTE)
    if "/" in name:
        raise SetupFailed(f"exec: {name}: no such file or directory in the container", NOT_FOUND)
    raise SetupFailed(f"exec: {name}: executable file not found in $PATH {path} of the container", NOT_FOUND)


def open_attributes(spec: ProcessSpec) -> int:
    """Opens /proc for writing security labels. Returns -1 if the process has no labels.

    Call this before entering the container, whose /proc cannot be trusted.
    """
    return mounts.open_proc(".") if spec.apparmor_profile or spec.selinux_label else -1


def _write_label(attributes_fd: int, files: tuple[str, ...], value: str, what: str) -> None:
    for file in files:
        try:
            mounts.write_proc(attributes_fd, f"self/attr/{file}", value)
        except KernelError:
            continue  # this kernel may use the other file
        except OSError as error:
            raise SetupFailed(
                f"{what}: {error.strerror}: the security module is disabled or the label is unknown"
            ) from error
        return
    raise SetupFailed(f"{what}: this kernel has no such security module")


def enter_working_directory(path: str, *, create: bool) -> None:
    """Changes the working directory and verifies that a leaked descriptor did not lead outside the root."""
    execute.enter_working_directory(path, create=create)
    try:
        inside = os.getcwd().startswith("/") and not os.getcwd().startswith("(unreachable)")
    except OSError:
        inside = False
    if not inside:
        raise SetupFailed(f"working directory {path} is outside of the container's root")


def drop_missing_capabilities(spec: ProcessSpec) -> list[str]:
    """Removes capabilities that the runtime itself lacks and returns warnings, as OCI config.md requires."""
    with open("/proc/self/status", encoding="ascii", errors="replace") as file:
        held = next((int(line.split()[1], 16) for line in file if line.startswith("CapPrm:")), 0)
    masks = spec.plan["capabilities"]
    missing = (masks["permitted"] | masks["effective"]) & ~held
    if not missing:
        return []
    masks["permitted"] &= held
    masks["effective"] &= held
    masks["inheritable"] &= held
    masks["ambient"] &= held
    from orch_runtime.capabilities import NUMBERS  # noqa: PLC0415 -- runs before the root changes

    names = ", ".join(name for name, number in NUMBERS.items() if missing >> number & 1)
    return [f"process.capabilities: this runtime does not hold {names} itself, so it cannot grant them"]


def set_scheduling(spec: ProcessSpec) -> None:
    """Applies the I/O priority and the CPU scheduling policy."""
    if spec.io_priority is None and spec.scheduler is None:
        return
    from orch_runtime.oci.config import scheduling  # noqa: PLC0415 -- see load_modules

    if spec.io_priority is not None:
        scheduling.set_io_priority(spec.io_priority)
    if spec.scheduler is not None:
        scheduling.set_scheduler(spec.scheduler)


def confine(
    spec: ProcessSpec, attributes_fd: int, seccomp: Filter | None, last_capability: int, channel: _socket.socket
) -> None:
    """Applies security labels, the user, capabilities and the seccomp filter.

    The filter is loaded last if no_new_privs is set. Otherwise it needs CAP_SYS_ADMIN and is loaded before capabilities
    are dropped. Its notification descriptor, if any, is sent over `channel`.
    """
    if spec.apparmor_profile:
        value, what = f"exec {spec.apparmor_profile}", f"process.apparmorProfile {spec.apparmor_profile}"
        _write_label(attributes_fd, ("apparmor/exec", "exec"), value, what)
    if spec.selinux_label:
        _write_label(attributes_fd, ("exec",), spec.selinux_label, f"process.selinuxLabel {spec.selinux_label}")
    if attributes_fd >= 0:
        os.close(attributes_fd)  # otherwise /proc/self/fd/N/... could name a program on the host
    set_scheduling(spec)
    plan = spec.plan
    if seccomp is not None and not plan["no_new_privileges"]:
        _load(seccomp, channel)
    user = plan["user"]
    try:
        identity.confine(plan, user["uid"], user["gid"], user["additional_gids"], last_capability)
    except OSError as error:
        raise SetupFailed(
            f"process.user {user['uid']}:{user['gid']}: {error.strerror}; check that these IDs are mapped"
        ) from error
    except KernelError as error:
        raise SetupFailed(f"process.capabilities: {error}") from error
    if seccomp is not None and plan["no_new_privileges"]:
        _load(seccomp, channel)


def _load(seccomp: Filter, channel: _socket.socket) -> None:
    from orch_kernel.seccomp import load_filter  # noqa: PLC0415 -- see load_modules

    listener = load_filter(*seccomp)
    if listener >= 0:
        # This must be the first call after loading the filter, because any other may block on the seccomp agent.
        channel.sendmsg([b"L"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", listener))])
        os.close(listener)


def keep_preserved(descriptors: tuple[int, ...]) -> None:
    """Marks all descriptors close-on-exec except the standard streams and the given ones."""
    kernel.close_range(3, kernel.FD_MAX, kernel.CLOSE_RANGE_CLOEXEC)
    for fd in descriptors:
        os.set_inheritable(fd, True)


def execute_program(path: str, args: list[str], env: dict[str, str]) -> None:
    """Executes the program.

    Raises:
        SetupFailed: execve failed.
    """
    try:
        os.execve(path, args, env)
    except OSError as error:
        raise SetupFailed(f"exec: {path}: {error.strerror}", CANNOT_EXECUTE) from error
