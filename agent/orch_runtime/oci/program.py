"""The last steps to a program, of a container's own or of `exec`: who it is, what it may do, execve."""

from __future__ import annotations

import _socket  # the C module: see child.steps
import os
import resource
import stat
import struct

from orch_kernel import KernelError, mounts
from orch_kernel import process as kernel
from orch_runtime.child import execute, identity
from orch_runtime.child.failure import CANNOT_EXECUTE, NOT_FOUND, SetupFailed
from orch_runtime.child.steps import load_no_more_modules

TYPE_CHECKING = False
if TYPE_CHECKING:
    Filter = tuple[bytes, int]
    from orch_runtime.oci.config.process import ProcessSpec


def load_modules(spec: ProcessSpec, console_fd: int, seccomp: Filter | None) -> None:
    """Load what this program needs of modules that others do not, and then nothing any more.

    To be called while the host's root is still ours.
    """
    if console_fd >= 0:
        __import__("orch_runtime.child.terminal")
    if seccomp is not None:
        __import__("orch_kernel.seccomp")
    if spec.io_priority is not None or spec.scheduler is not None:
        __import__("orch_runtime.oci.config.scheduling")
    load_no_more_modules()


def set_rlimits(rlimits: list[list[int]]) -> None:
    """Set resource limits as given.

    Raises:
        SetupFailed: one is above our own hard limit and CAP_SYS_RESOURCE is missing.
    """
    for number, soft, hard in rlimits:
        try:
            resource.setrlimit(number, (soft, hard))
        except (PermissionError, ValueError) as error:
            ceiling = resource.getrlimit(number)[1]
            raise SetupFailed(
                f"process.rlimits: limit {number} = {soft}:{hard} refused ({error}): above the hard limit {ceiling} of "
                "this runtime it needs CAP_SYS_RESOURCE"
            ) from error


def find_program(args: list[str], env: dict[str, str]) -> str:
    """Return the path of the program in this root; as execve would find it.

    Raises:
        SetupFailed: 127 when there is none, 126 when it is a folder or not executable.
    """
    name = args[0]
    path = env.get("PATH", execute.DEFAULT_PATH)
    candidates = [name] if "/" in name else [f"{folder or '.'}/{name}" for folder in path.split(":")]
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
    """Open the /proc by which a process writes its own security labels, -1 if there are none to write.

    To be called before the container's root or namespaces are entered: what lies on /proc there may be anything.
    """
    return mounts.open_proc(".") if spec.apparmor_profile or spec.selinux_label else -1


def _write_label(attributes_fd: int, files: tuple[str, ...], value: str, what: str) -> None:
    for file in files:
        try:
            mounts.write_proc(attributes_fd, f"self/attr/{file}", value)
        except KernelError:
            continue  # no such file: the kernel may have the other one
        except OSError as error:
            raise SetupFailed(f"{what}: {error.strerror}: this kernel runs without it, or does not know it") from error
        return
    raise SetupFailed(f"{what}: this kernel has no such security module")


def enter_working_directory(path: str, *, make: bool) -> None:
    """Enter the working directory, and see that it lies below the root: a leaked descriptor may lead out of it."""
    execute.enter_working_directory(path, make=make)
    try:
        inside = os.getcwd().startswith("/") and not os.getcwd().startswith("(unreachable)")
    except OSError:
        inside = False
    if not inside:
        raise SetupFailed(f"working directory {path} is outside of the container's root")


def drop_missing_capabilities(spec: ProcessSpec) -> list[str]:
    """Take out of the sets what this runtime does not hold itself (OCI config.md: log it); returns warnings."""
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
    from orch_runtime.capabilities import NUMBERS  # noqa: PLC0415 -- for the message only; the host's files are there

    names = ", ".join(name for name, number in NUMBERS.items() if missing >> number & 1)
    return [f"process.capabilities: this runtime does not hold {names} itself, so it cannot give them"]


def set_scheduling(spec: ProcessSpec) -> None:
    """Set how the program gets its turns at processors and disks."""
    if spec.io_priority is None and spec.scheduler is None:
        return
    from orch_runtime.oci.config import scheduling  # noqa: PLC0415 -- see load_modules

    if spec.io_priority is not None:
        scheduling.set_io_priority(spec.io_priority)
    if spec.scheduler is not None:
        scheduling.set_scheduler(spec.scheduler)


def become(
    spec: ProcessSpec, attributes_fd: int, seccomp: Filter | None, last_capability: int, channel: _socket.socket
) -> None:
    """Take on labels, user, capabilities and the filter of system calls.

    The filter comes last, but without no_new_privileges it needs CAP_SYS_ADMIN, which is then about to go. Over
    `channel` its listener goes to the other side, if it wants one.
    """
    if spec.apparmor_profile:
        value, what = f"exec {spec.apparmor_profile}", f"process.apparmorProfile {spec.apparmor_profile}"
        _write_label(attributes_fd, ("apparmor/exec", "exec"), value, what)
    if spec.selinux_label:
        _write_label(attributes_fd, ("exec",), spec.selinux_label, f"process.selinuxLabel {spec.selinux_label}")
    if attributes_fd >= 0:
        os.close(attributes_fd)  # a program named as /proc/self/fd/N/... would be one of the host's
    set_scheduling(spec)
    plan = spec.plan
    if seccomp is not None and not plan["no_new_privileges"]:
        _load(seccomp, channel)
    user = plan["user"]
    try:
        identity.become(plan, user["uid"], user["gid"], user["additional_gids"], last_capability)
    except OSError as error:
        raise SetupFailed(f"process.user {user['uid']}:{user['gid']}: {error.strerror}: not mapped here?") from error
    except KernelError as error:
        raise SetupFailed(f"process.capabilities: {error}") from error
    if seccomp is not None and plan["no_new_privileges"]:
        _load(seccomp, channel)


def _load(seccomp: Filter, channel: _socket.socket) -> None:
    from orch_kernel.seccomp import load_filter  # noqa: PLC0415 -- see load_modules

    listener = load_filter(*seccomp)
    if listener >= 0:
        # The first call after the filter: whatever follows may wait for the answer of who listens.
        channel.sendmsg([b"L"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", listener))])
        os.close(listener)


def keep_preserved(descriptors: tuple[int, ...]) -> None:
    """Let the given descriptors survive execve, and nothing else above the standard streams."""
    kernel.close_range(3, kernel.FD_MAX, kernel.CLOSE_RANGE_CLOEXEC)
    for fd in descriptors:
        os.set_inheritable(fd, True)


def execute_program(path: str, args: list[str], env: dict[str, str]) -> None:
    """Replace this process.

    Raises:
        SetupFailed: the kernel refuses.
    """
    try:
        os.execve(path, args, env)
    except OSError as error:
        raise SetupFailed(f"exec: {path}: {error.strerror}", CANNOT_EXECUTE) from error
