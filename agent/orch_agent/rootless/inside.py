"""The init process of the rootless namespaces: sets up mounts, starts orchd and reaps orphans.

When it exits, the kernel destroys the PID namespace and kills everything that orchd started.
"""

import os
import select
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from orch_agent.rootless import slirp
from orch_kernel import mounts, process

#: Subdirectories of the run directory that hold secrets or process state and must not outlive this process. The run
#: directory itself is not mounted over, because its sockets must be visible outside the namespace.
TMPFS_DIRECTORIES = ("tasks", "runtime", "network")
#: These signals stay blocked until handlers are installed, because the kernel drops unhandled signals to PID 1.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_RESTRICTED = mounts.MS_NOSUID | mounts.MS_NODEV


def become_root(outside: int) -> None:
    """Becomes root in the namespace and arranges to be killed when the parent exits.

    Args:
        outside: the read end of a pipe that the parent holds open.
    """
    os.setresgid(0, 0, 0)
    os.setgroups([])
    os.setresuid(0, 0, 0)
    process.prctl(process.PR_SET_PDEATHSIG, signal.SIGKILL)
    poller = select.poll()
    poller.register(outside, select.POLLIN)
    if any(events & select.POLLHUP for _, events in poller.poll(0)):
        raise OSError("the parent process has exited")


def set_up_mounts(run_dir: Path) -> None:
    """Mounts a private /proc, the tmpfs directories and a resolv.conf that points to slirp4netns.

    Raises:
        KernelError, OSError: a mount failed.
    """
    mounts.mount("", "/", "", mounts.MS_REC | mounts.MS_PRIVATE)
    mounts.mount("proc", "/proc", "proc", _RESTRICTED | mounts.MS_NOEXEC)
    for name in TMPFS_DIRECTORIES:
        directory = run_dir / name
        directory.mkdir(mode=0o700, exist_ok=True)
        mounts.mount("tmpfs", str(directory), "tmpfs", _RESTRICTED, "mode=0700")
    resolver = run_dir / "resolv.conf"
    resolver.write_text(f"nameserver {slirp.NAME_SERVER}\n")
    host_resolver = Path("/etc/resolv.conf").resolve()
    if host_resolver.is_file():
        mounts.mount(str(resolver), str(host_resolver), "", mounts.MS_BIND)


def run(run_dir: Path, command: Sequence[str], outside: int) -> int:
    """Sets up the namespaces from inside, runs orchd as a child, and returns its exit status.

    Meanwhile, it acts as their init process: it forwards stop signals to orchd and reaps zombies.
    """
    become_root(outside)
    set_up_mounts(run_dir)
    child = os.fork()
    if child == 0:
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            os.execv(command[0], list(command))  # noqa: S606 -- runs orch's own code
        finally:
            os._exit(127)

    def forward_signal(*_: object) -> None:
        os.kill(child, signal.SIGTERM)

    for number in STOP_SIGNALS:
        signal.signal(number, forward_signal)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    while True:
        pid, status = os.waitpid(-1, 0)
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


def main(run_dir: Path, command: Sequence[str], outside: int) -> None:
    """The entry point of the init process in the rootless namespaces. Runs orchd, and exits with its status."""
    code = 1
    try:
        code = run(run_dir, command, outside)
    except BaseException as error:
        # Ubuntu lets every user create the namespaces, and then denies all capabilities in them.
        advice = "on Ubuntu, set the sysctl kernel.apparmor_restrict_unprivileged_userns to 0"
        sys.stderr.write(f"orchd: cannot set up the namespaces: {error}; {advice}\n")
    finally:
        sys.stderr.flush()
        os._exit(code)
