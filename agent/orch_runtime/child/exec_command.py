"""The child side of `exec`, which joins a running container's namespaces and cgroup and applies its confinement."""

from __future__ import annotations

import errno
import json
import os
import select
import signal

from orch_kernel import KernelError
from orch_kernel import process as kernel
from orch_runtime.capabilities import last_capability
from orch_runtime.child import apparmor, execute, identity, reaper, terminal, userns
from orch_runtime.child.steps import join_cgroups, set_oom_score
from orch_runtime.errors import CANNOT_EXECUTE, EXHAUSTION_ERRNOS, EXHAUSTION_KEY, SetupFailed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import ProcessPlan

_KILLED = 128 + signal.SIGKILL
_NAMESPACES = (
    kernel.CLONE_NEWNS | kernel.CLONE_NEWUTS | kernel.CLONE_NEWIPC | kernel.CLONE_NEWNET | kernel.CLONE_NEWCGROUP
)


def run_exec_child(
    *,
    pidfd: int,
    status: int,
    stdin: int = -1,
    stdout: int = -1,
    stderr: int = -1,
    console: int = -1,
    terminal_size: tuple[int, int],
    join: list[str],
    process: ProcessPlan,
    is_streaming: bool,
    reap: bool,
) -> None:
    """Enters a running container and executes an exec command there. It runs in a forked child, and never returns.

    The command gets `stdin`, `stdout` and `stderr`, or a new terminal whose master is sent over the socket `console`. A
    failure is written to the descriptor `status` as JSON. End of file without data means success.

    With `is_streaming`, the command may outlive the supervisor. `status` is then a socket, and the child waits on it
    until the supervisor has recorded the command. With `reap`, this process runs the command as its child, and
    afterwards kills any processes that the command has left behind.
    """
    exit_code = CANNOT_EXECUTE
    exhaustion_errnos = EXHAUSTION_ERRNOS
    try:
        standard = [stdin, stdout, stderr]
        if reap:
            reaper.rename_process(b"orch-reaper")
        join_cgroups(join)
        set_oom_score(process.get("oom_score_adj", 0), [])
        apparmor.request_profile(process.get("apparmor"))
        kernel.setns(pidfd, _NAMESPACES, "container")
        os.umask(0)
        os.setsid()
        if reap:
            reaper.fork_below_reaper()
            os.setsid()
        # From here on, the container's own files and limits can cause the other errors, so they no longer show that the
        # node is out of resources.
        exhaustion_errnos = frozenset({errno.ENFILE})
        uid, gid, groups, home = identity.resolve_user(process["user"])
        host_uid, host_gid = userns.host_owner(process, uid, gid)
        execute.enter_working_directory(process["cwd"], create=False)
        identity.set_rlimits(process["rlimits"], [])
        env = execute.environment(process["env"], home, has_terminal=console >= 0)
        if console >= 0:
            master, slave = terminal.open_terminal(*terminal_size)
            terminal.take_control(slave, host_uid)
            terminal.send_master(console, master)
            standard = [slave, slave, slave]
        execute.set_standard_descriptors(standard, host_uid, host_gid)
        userns.enter(pidfd, process.get("userns"), groups)
        identity.confine(process, uid, gid, groups, last_capability())
        if is_streaming:
            if not os.read(status, 1):
                os._exit(_KILLED)
        else:
            _die_with_supervisor(status)
        identity.load_deferred_filter(process)
        execute.reset_signals()
        # EAGAIN from execve is not the container's fault, because RLIMIT_NPROC counts the user's processes in all
        # containers.
        exhaustion_errnos |= {errno.EAGAIN}
        execute.execute(process["args"], env)
    except BaseException as error:
        if isinstance(error, SetupFailed):
            exit_code = error.exit_code
        message = str(error) if isinstance(error, (SetupFailed, KernelError)) else f"{type(error).__name__}: {error}"
        number = _error_number(error)
        report = {
            "exit_code": exit_code,
            "message": message[:4000],
            EXHAUSTION_KEY: number if number in exhaustion_errnos else 0,
        }
        os.write(status, json.dumps(report).encode())
    finally:
        os._exit(exit_code)


def _die_with_supervisor(status: int) -> None:
    """Arranges for this command to be killed when the supervisor dies.

    The supervisor enforces the command's timeout and delivers its result, so the command must not outlive it.
    """
    kernel.prctl(kernel.PR_SET_PDEATHSIG, signal.SIGKILL)
    # No signal is sent if the supervisor has already died. In that case, its end of the status pipe is closed.
    watcher = select.poll()
    watcher.register(status, 0)
    if watcher.poll(0):
        os._exit(_KILLED)


def _error_number(error: BaseException) -> int | None:
    cause = error.__cause__ if isinstance(error, SetupFailed) else error
    if isinstance(cause, KernelError):
        return cause.number
    return cause.errno if isinstance(cause, OSError) else None
