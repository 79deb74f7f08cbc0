"""The process that forks every helper, applies its limits, and reports its exit.

A fork takes a few milliseconds, whereas a new interpreter takes a hundred or more. The server imports a helper's module
when it is first needed, so a node only pays for the helpers that it uses.

Standard input is a socket on which the agent sends one `Fork` for each helper. Each helper also has a *control socket*.
On it, the server sends the helper's PID and later its exit status. When the agent closes its end, or dies, the helper
is stopped. The server exits when the agent has closed standard input and no helper is left.
"""

import fcntl
import gc
import importlib
import os
import resource
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from orch_kernel.descriptors import pidfd_open
from orch_kernel.process import PR_SET_PDEATHSIG, prctl
from orch_support.helper_protocol import STOP_GRACE_S, AgentChannel, Crashed, Fork, decode

_REQUEST_BYTES_MAX: Final = 65536
_DESCRIPTORS_MAX: Final = 16
_QUOTED_CHARACTERS_MAX: Final = 500


@dataclass(slots=True)
class _Helper:
    pid: int
    pidfd: int
    control: int
    #: When the helper gets SIGKILL, on the monotonic clock. None until it has been asked to stop.
    kill_at_s: float | None = None


class _Server:
    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._helpers: list[_Helper] = []
        self._poller = select.poll()
        self._poller.register(requests, select.POLLIN)

    def run(self) -> None:
        while self._requests.fileno() >= 0 or self._helpers:
            is_any_stopping = any(helper.kill_at_s is not None for helper in self._helpers)
            ready = dict(self._poller.poll(100 if is_any_stopping else None))
            for helper in list(self._helpers):
                if helper.pidfd in ready:
                    self._reap(helper)
                elif helper.control in ready:
                    self._poller.unregister(helper.control)
                    helper.kill_at_s = time.monotonic() + STOP_GRACE_S
                    os.kill(helper.pid, signal.SIGINT)
                elif helper.kill_at_s is not None and time.monotonic() >= helper.kill_at_s:
                    os.kill(helper.pid, signal.SIGKILL)
            if self._requests.fileno() in ready:
                self._accept()

    def _accept(self) -> None:
        data, descriptors, _, _ = socket.recv_fds(self._requests, _REQUEST_BYTES_MAX, _DESCRIPTORS_MAX)
        if not data:
            self._poller.unregister(self._requests)
            self._requests.close()
            return
        request: Fork = decode(data, Fork)
        if request.module not in sys.modules:
            with suppress(Exception):  # The helper repeats the import, and reports the error.
                importlib.import_module(request.module)
            gc.freeze()  # This stops the helpers' garbage collectors from copying shared pages.
        if not descriptors:
            return
        control, *inherited = descriptors
        try:
            self._fork(request, control, inherited)
        except OSError as error:  # The node is out of memory or PIDs. The other helpers can continue.
            sys.stderr.write(f"cannot start a helper: {error}\n")
            os.close(control)
        for descriptor in inherited:
            os.close(descriptor)

    def _fork(self, request: Fork, control: int, inherited: list[int]) -> None:
        pid = os.fork()
        if pid == 0:
            self._requests.close()
            os.close(control)
            for other in self._helpers:
                os.close(other.pidfd)
                os.close(other.control)
            _become_helper(request, inherited)
        helper = _Helper(pid, pidfd_open(pid), control)
        self._helpers.append(helper)
        self._poller.register(helper.pidfd, select.POLLIN)
        self._poller.register(control, select.POLLIN)
        _report(helper, pid)

    def _reap(self, helper: _Helper) -> None:
        # Until the helper is reaped, no other process can get its ID. So the group has only the programs that it ran.
        with suppress(ProcessLookupError):
            os.killpg(helper.pid, signal.SIGKILL)
        _report(helper, os.waitstatus_to_exitcode(os.waitpid(helper.pid, 0)[1]))
        self._helpers.remove(helper)
        if helper.kill_at_s is None:
            self._poller.unregister(helper.control)
        self._poller.unregister(helper.pidfd)
        os.close(helper.control)
        os.close(helper.pidfd)


def _report(helper: _Helper, number: int) -> None:
    with suppress(ConnectionError):
        os.write(helper.control, b"%d\n" % number)


def _become_helper(request: Fork, inherited: list[int]) -> NoReturn:
    status = 1
    try:
        agent = AgentChannel(socket.socket(fileno=_renumber(inherited, request.descriptors)))
        try:
            os.setsid()
            prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            Path("/proc/self/comm").write_text(request.module.rpartition(".")[2], encoding="ascii")
            _limit_memory(request)
            importlib.import_module(request.module).main(agent)
            status = 0
        except MemoryError:
            agent.send(Crashed(is_out_of_memory=True))
        except Exception as error:
            agent.send(Crashed(f"{type(error).__name__}: {error}"[:_QUOTED_CHARACTERS_MAX]))
            sys.excepthook(*sys.exc_info())
    finally:
        os._exit(status)  # The server's own clean-up must not run here.


def _renumber(inherited: list[int], numbers: tuple[int, ...]) -> int:
    """Moves all inherited descriptors but the first to `numbers`, and returns the first one's new number."""
    lowest_free = max(*inherited, *numbers) + 1
    first, *others = [fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, lowest_free) for descriptor in inherited]
    for descriptor in inherited:
        os.close(descriptor)
    for descriptor, number in zip(others, numbers, strict=True):
        os.dup2(descriptor, number, inheritable=number <= 2)
        os.close(descriptor)
    return first


def _limit_memory(request: Fork) -> None:
    # When memory runs out, in a quota or on the whole node, the kernel must kill a helper before any task.
    Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    is_limited = request.is_cgroup_limited
    for cgroup in request.cgroups:
        try:
            Path(cgroup, "cgroup.procs").write_text("0", encoding="ascii")
        except OSError:
            # A container has exited or has created child cgroups, or a rootless node may not move its processes.
            is_limited = False
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if not is_limited and not 0 <= hard <= request.memory_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (request.memory_bytes, hard))


def main() -> None:
    """Runs the fork server."""
    # SIGINT asks a helper to stop. It ends the helper at once, unless the helper has a handler that cleans up first.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    requests = socket.socket(fileno=os.dup(0))
    with Path(os.devnull).open("rb") as null:
        os.dup2(null.fileno(), 0)
    _Server(requests).run()


if __name__ == "__main__":
    main()
