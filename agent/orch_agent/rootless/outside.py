"""The parent process of a rootless orchd. It creates the namespaces and stays outside them.

It holds no cluster state. It writes the ID maps, starts slirp4netns, forwards signals and exits with orchd. If it is
killed, the kernel kills orchd and every container.
"""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from orch_agent.rootless import RootlessError, id_maps, inside, slirp
from orch_kernel import KernelError, process
from orch_kernel.interpreter import python_module

NAMESPACES = (
    process.CLONE_NEWUSER
    | process.CLONE_NEWNS
    | process.CLONE_NEWNET
    | process.CLONE_NEWIPC
    | process.CLONE_NEWUTS
    | process.CLONE_NEWPID
)


def command(state_dir: Path, run_dir: Path, arguments: Sequence[str]) -> list[str]:
    """Returns the command line that starts a rootless orchd's parent process. `arguments` are passed on to orchd."""
    paths = ["--state-dir", str(state_dir.absolute()), "--run-dir", str(run_dir.absolute())]
    return python_module("orch_agent.rootless.outside", str(run_dir.absolute()), *arguments, *paths)


class RootlessParent:
    """Creates and owns the namespaces of a rootless orchd.

    Args:
        run_dir: orchd's run directory.
        arguments: orchd's command-line arguments.
    """

    def __init__(self, run_dir: Path, arguments: Sequence[str]) -> None:
        self._run_dir = run_dir
        self._api = run_dir / "slirp.sock"
        self._orchd = python_module("orch_agent.orchd", *arguments, "--slirp-socket", str(self._api))
        self._init_pid = 0

    def run(self) -> int:
        """Creates the namespaces, starts slirp4netns, runs orchd inside them, and returns orchd's exit status.

        Raises:
            RootlessError: a prerequisite is missing, or another orchd is running.
        """
        users, groups = id_maps.check()
        slirp.check()
        self._run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = self._lock()
        go_reader, go_writer = os.pipe2(os.O_CLOEXEC)
        signal.pthread_sigmask(signal.SIG_BLOCK, inside.STOP_SIGNALS)
        try:
            self._init_pid, pidfd = process.clone3(NAMESPACES)
        except KernelError as error:
            raise RootlessError(
                f"cannot create namespaces: {error}; the kernel may deny this to unprivileged users: check "
                "the sysctls kernel.unprivileged_userns_clone, user.max_user_namespaces and "
                "kernel.apparmor_restrict_unprivileged_userns"
            ) from error
        if self._init_pid == 0:
            os.close(go_writer)
            if os.read(go_reader, 1):
                inside.main(self._run_dir, self._orchd, go_reader)
            os._exit(1)
        for number in inside.STOP_SIGNALS:
            signal.signal(number, self._forward_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, inside.STOP_SIGNALS)
        os.close(go_reader)
        os.close(pidfd)
        network: subprocess.Popen[bytes] | None = None
        try:
            id_maps.write(self._init_pid, users, groups)
            network, network_end = slirp.start(self._init_pid, self._api)
            os.write(go_writer, b"1")
            return self._wait(network)
        finally:
            if self._init_pid:
                os.kill(self._init_pid, signal.SIGKILL)
            if network is not None:
                os.close(network_end)
                network.wait()
            for left in (self._api, self._run_dir / "resolv.conf"):
                left.unlink(missing_ok=True)
            os.close(lock)

    def _lock(self) -> int:
        lock = os.open(self._run_dir / "rootless.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RootlessError(
                f"another orchd uses {self._run_dir}; stop it first, or use a different --run-dir"
            ) from None
        return lock

    def _forward_signal(self, *_: object) -> None:
        if self._init_pid:
            os.kill(self._init_pid, signal.SIGTERM)

    def _wait(self, network: subprocess.Popen[bytes]) -> int:
        """Waits for orchd to exit, and returns its exit status.

        If slirp4netns exits first, orchd is stopped, because it cannot work without a network, and the status is 1.
        """
        result = 0
        while True:
            pid, status = os.wait()
            code = os.waitstatus_to_exitcode(status)
            if pid == network.pid:
                network.returncode = code
                sys.stderr.write(f"orchd: stopping because slirp4netns exited (status {code}); start orchd again\n")
                result = 1
                self._forward_signal()
            elif pid == self._init_pid:
                self._init_pid = 0
                return result or (code if code >= 0 else 128 - code)


def main() -> None:
    """Runs the parent process. The arguments are the run directory followed by orchd's arguments."""
    try:
        sys.exit(RootlessParent(Path(sys.argv[1]), sys.argv[2:]).run())
    except RootlessError as error:
        sys.exit(f"orchd: {error}")


if __name__ == "__main__":
    main()
