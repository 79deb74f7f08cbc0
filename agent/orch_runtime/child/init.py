"""A minimal init process (PID 1) for containers with `init: true`.

It starts the container's command, forwards signals, reaps orphans and exits with the command's exit code. It is a fork
of the runtime's fork server that never calls execve, so it uses little private memory. Its /proc/PID leads to the
host's Python interpreter, so the container must not be able to inspect it.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

from orch_kernel import KernelError, mounts
from orch_kernel import process as kernel
from orch_runtime.errors import CANNOT_EXECUTE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import Plan

# The signals that are not forwarded to the command, because they concern the init process itself.
_NOT_FORWARDED = (signal.SIGCHLD, signal.SIGTTIN, signal.SIGTTOU)
_DESCRIPTORS = "/proc/1/fd"


def cover_descriptors(plan: Plan, uid: int, warnings: list[str]) -> None:
    """Mounts a tmpfs over /proc/1/fd, so that writing to /proc/1/fd/1 works in a container with `init: true`.

    Some images log through that path, but the kernel denies it to processes that may not inspect PID 1, as is the case
    with orch's init process. `run_init` later fills the tmpfs with symlinks to the standard streams of the container's
    command. A failure is added to `warnings`.
    """
    if not plan["init"] or "pid" in plan["shared"]:
        return  # PID 1 is not orch's init process.
    # A privileged container can inspect its init process. To run nested containers, it also needs a /proc with nothing
    # mounted over it.
    if not any(stage["masked"] for stage in plan["stage"]):
        return
    options = [("size", "4k"), ("nr_inodes", "8"), ("mode", "755"), ("uid", str(uid))]
    try:
        root = os.open("/", os.O_PATH)
        target = mounts.open_in_root(root, _DESCRIPTORS, os.O_PATH)
        attributes = mounts.MOUNT_ATTR_NOSUID | mounts.MOUNT_ATTR_NODEV | mounts.MOUNT_ATTR_NOEXEC
        tree = mounts.detached_filesystem("tmpfs", options, attributes)
        mounts.move_mount_fd(tree, target, _DESCRIPTORS)
        for fd in (root, target, tree):
            os.close(fd)
    except KernelError as error:
        warnings.append(f"{_DESCRIPTORS}/1 is not available ({error}); write to /proc/2/fd/1 instead")


def _link_streams() -> None:
    try:
        for number in (0, 1, 2):
            os.symlink(f"../../{os.getpid()}/fd/{number}", f"{_DESCRIPTORS}/{number}")
    except OSError:
        return  # `cover_descriptors` has not mounted a tmpfs on the directory.


def run_init(start_program: Callable[[], None], status_fd: int) -> None:
    """Acts as the container's init process: runs `start_program` in a child, forwards signals and reaps orphans.

    When that child exits, this process exits with the same code. End of file on `status_fd` tells the supervisor that
    the container's command is running, so this process closes its copy.
    """
    everything = set(range(1, signal.NSIG)) - {32, 33}  # The C library reserves signals 32 and 33 (nptl(7)).
    signal.pthread_sigmask(signal.SIG_BLOCK, everything)
    program = os.fork()
    if program == 0:
        os.setsid()
        _link_streams()
        start_program()
        os._exit(CANNOT_EXECUTE)
    os.close(status_fd)
    os.close(0)  # Close this copy of stdin, so that a writer notices when the command closes its own.
    kernel.close_range(3)
    kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
    while True:
        number = signal.sigwaitinfo(everything).si_signo
        if number == signal.SIGCHLD:
            _reap_and_exit_with(program)
        elif number not in _NOT_FORWARDED:
            try:
                os.kill(program, number)
            except OSError:
                continue


def _reap_and_exit_with(program: int) -> None:
    """Reaps all children that have exited. If the PID `program` is among them, exits with its exit code."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        if pid == program:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
