"""The reaper: the parent process of a health check, which kills and reaps any processes that the check leaves behind.

Without it, orphans go to the container's init process. Most applications never wait for them, and each zombie counts
against the process limit. A subreaper adopts only orphans of its own PID namespace (prctl(2)), so the reaper runs
inside the container, and the supervisor cannot do this from outside. Like orch's init process, the reaper is a fork of
the runtime's fork server that never calls execve.
"""

from __future__ import annotations

import os
import signal

from orch_kernel import process as kernel
from orch_runtime.capabilities import NUMBERS
from orch_runtime.errors import SetupFailed

#: The signal that tells the reaper to kill the health check. A fork server has no handler for this signal that a new
#: fork could inherit.
ABORT_SIGNAL: int = signal.SIGALRM
#: Indices into the fields of /proc/PID/stat, counted from the field after the name (proc_pid_stat(5)).
_PARENT, _ARGUMENTS_START, _ARGUMENTS_END = 1, 45, 46


def rename_process(title: bytes) -> None:
    """Replaces this process's name and command line, so that `ps` and `pgrep` do not show the inherited ones.

    Call this while the host's /proc is still visible.
    """
    fields = kernel.stat_fields("self")
    start, end = int(fields[_ARGUMENTS_START]), int(fields[_ARGUMENTS_END])
    command_line = title[: end - start - 1].ljust(end - start, b"\0")
    try:
        with open("/proc/self/comm", "wb", buffering=0) as name:
            name.write(title)
        with open("/proc/self/mem", "wb", buffering=0) as memory:
            os.pwrite(memory.fileno(), command_line, start)
    except OSError:
        return  # Hardened kernels deny these writes. The process still works under its inherited name.


def fork_below_reaper() -> None:
    """Forks, returns in the child, and turns the parent into a subreaper that cleans up after the child.

    The parent never returns. When the child exits, the parent kills all remaining descendants and exits with the
    child's exit code.

    Raises:
        SetupFailed: The container has reached its process limit.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    kernel.prctl(kernel.PR_SET_CHILD_SUBREAPER, 1)
    kernel.prctl(kernel.PR_SET_PDEATHSIG, ABORT_SIGNAL)
    try:
        command = os.fork()
    except OSError as error:
        raise SetupFailed(f"cannot fork: {error.strerror}; raise the container's process limit (pids)") from error
    if command == 0:
        return
    kernel.close_range(0)
    only_kill = 1 << NUMBERS["CAP_KILL"]
    kernel.set_capabilities(only_kill, only_kill, 0)
    kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
    code = _wait_for(command)
    _kill_descendants()
    os._exit(code if code >= 0 else 128 - code)


def _wait_for(command: int) -> int:
    """Reaps children until the PID `command` exits, and returns its exit code, or -N for signal N.

    The command is killed if `ABORT_SIGNAL` arrives in the meantime.
    """
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == command:
            return os.waitstatus_to_exitcode(status)
        if pid == 0 and signal.sigwait({signal.SIGCHLD, ABORT_SIGNAL}) == ABORT_SIGNAL:
            os.kill(command, signal.SIGKILL)


def _kill_descendants() -> None:
    """Kills and reaps all descendants, one generation at a time as they are reparented to this process."""
    try:
        while True:
            os.waitpid(-1, os.WNOHANG)
            children = [int(name) for name in os.listdir("/proc") if name.isdigit() and _is_child(name)]
            if not children:
                return
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            for pid in children:
                os.waitpid(pid, 0)
    except ChildProcessError:
        return  # No children are left. This is the usual case, and needs no scan of /proc.


def _is_child(pid: str) -> bool:
    fields = kernel.stat_fields(pid)
    return bool(fields) and int(fields[_PARENT]) == os.getpid()
