"""Commands that run in containers, from their fork to their end.

Two kinds. What a `RunningCommand` writes is collected for the answer: it is this process's child and dies with it. A
`KeptCommand` has streams of its own and is the keeper's child, so that it can be left alone: then it outlives its
caller and this process. A successor finds it by its record, CONTAINER/command-PID, and hangs up what was not left.
"""

from __future__ import annotations

import json
import os
import select

from orch_kernel.descriptors import P_PIDFD
from orch_runtime.child.reaper import ABORT_SIGNAL
from orch_runtime.keeper import start_time
from orch_runtime.supervisor.files import replace_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_runtime.supervisor.engine import Supervisor

    Done = Callable[[dict[str, object]], None]

HANG_UP_S = 2.0  # between SIGHUP and SIGKILL
RECORD_PREFIX = "command-"
_EDGE_READ = 1 | (1 << 31)


class RunningCommand:
    """One running command; `done` gets what protocol.ExecResult carries."""

    def __init__(self, engine: Supervisor, pid: int, pidfd: int, status: int, done: Done) -> None:
        self.pid = pid
        self._loop = engine.loop
        self._pidfd, self._status = pidfd, status
        self._done = done
        self._report = b""
        self._output = -1
        self._collected = bytearray()
        self._limit = 0
        self._truncated = False
        self._timed_out = False
        self._ended = False
        if status >= 0:
            os.set_blocking(status, False)

    def collect(self, output: int, limit: int) -> None:
        """Gather what comes by the pipe `output`, `limit` bytes at most, and answer when the command has ended."""
        os.set_blocking(output, False)
        self._output, self._limit = output, limit
        self._loop.watch(output, self._on_output)
        self._loop.watch(self._pidfd, self._on_end)

    def end_after(self, timeout_ms: int, *, has_reaper: bool = False) -> None:
        """Kill it when it runs for longer. A reaper gets the chance to do that itself, and to clean up."""

        def on_timeout() -> None:
            if self._ended:
                return
            self._timed_out = True
            if has_reaper:
                os.kill(self.pid, ABORT_SIGNAL)
                self._loop.after(HANG_UP_S, lambda: self.signal(9))
            else:
                self.signal(9)

        self._loop.after(timeout_ms / 1000, on_timeout)

    def _on_output(self, _events: int) -> None:
        while self._output >= 0:
            try:
                data = os.read(self._output, 65536)
            except BlockingIOError:
                return
            if not data:
                self._close_output()
                return
            room = self._limit - len(self._collected)
            self._truncated = self._truncated or len(data) > room
            self._collected += data[:room]

    def _close_output(self) -> None:
        if self._output >= 0:
            self._loop.forget(self._output)
            os.close(self._output)
            self._output = -1

    def signal(self, number: int) -> None:
        """Send a signal to the command and what it started in its process group."""
        if self._ended:
            return
        for target in (-self.pid, self.pid) if number == 9 else (-self.pid,):
            try:
                os.kill(target, number)
            except ProcessLookupError:
                continue

    def hang_up(self) -> None:
        """Whoever ran the command is gone: it is told, and killed if it does not end."""
        self.signal(1)
        self._loop.after(HANG_UP_S, lambda: self.signal(9))

    def _on_end(self, _events: int) -> None:
        self._loop.forget(self._pidfd)
        ended = os.waitid(P_PIDFD, self._pidfd, os.WEXITED)
        assert ended is not None
        # What the command has written is in the pipe by now; a process it left behind may hold the pipe for ever.
        self._on_output(select.EPOLLIN)
        self._close_output()
        self.finish(ended.si_status if ended.si_code == os.CLD_EXITED else 128 + ended.si_status)

    def read_report(self) -> bytes:
        """Return why the command could not be executed, as far as is known."""
        if not self._report and self._status >= 0:
            try:
                self._report = os.read(self._status, 8192)
            except OSError:  # nothing yet; or it died with something of ours unread
                return b""
        return self._report

    def finish(self, code: int) -> None:
        """Answer, and let go of what is left."""
        self._ended = True
        output = self._collected.decode(errors="replace")
        if report := self.read_report():
            failure = json.loads(report)
            code, output = failure["exit_code"], failure["message"]
        for fd in (self._pidfd, self._status):
            if fd >= 0:
                os.close(fd)
        self._done({"exit_code": code, "output": output, "timed_out": self._timed_out, "truncated": self._truncated})


class KeptCommand(RunningCommand):
    """A command with streams of its own; the exit journal tells its end."""

    def __init__(  # noqa: PLR0917 -- as its parent
        self, engine: Supervisor, pid: int, pidfd: int, status: int, done: Done, directory: str
    ) -> None:
        super().__init__(engine, pid, pidfd, status, done)
        self.start_time = start_time(pid)
        self.is_left = False
        self.ends_at_monotonic_ms = 0
        self._record = f"{directory}/{RECORD_PREFIX}{pid}"
        self._store = engine.store
        self._streams: list[int] = []

    def write_record(self) -> None:
        """Say how it is to be treated by whoever comes after this process."""
        record = {
            "start_time": self.start_time,
            "left": self.is_left,
            "ends_at_monotonic_ms": self.ends_at_monotonic_ms,
        }
        replace_file(self._record, json.dumps(record).encode())

    def let_go(self, started: Callable[[], None]) -> None:
        """Let it execute its program, now that it would be found again; `started` is called when it does."""

        def on_status(_events: int) -> None:
            """Executed, or failed: the program's end closes on execve."""
            self._loop.forget(self._status)
            if not self.read_report():
                started()

        self._loop.watch(self._status, on_status)
        os.write(self._status, b"G")

    def leave(self, streams: list[int]) -> None:
        """Let it run on without its caller, who gives its ends of the streams: what comes there is dropped."""
        self.is_left = True
        self.write_record()
        if streams:
            self._store.put(self.store_name, streams)
        self.drain(streams)

    @property
    def store_name(self) -> str:
        """What the keeper has its streams under."""
        return f"exec:{self.pid}:{self.start_time}"

    def drain(self, streams: list[int]) -> None:
        """Read and drop, so that the command never waits."""
        self._streams = streams
        for fd in streams:
            os.set_blocking(fd, False)
            self._loop.watch(fd, lambda _events, fd=fd: _drop(fd), _EDGE_READ)  # type: ignore[misc]

    def signal(self, number: int) -> None:
        """As for others; but the keeper reaps this one, and its number may be somebody else's by now."""
        if start_time(self.pid) == self.start_time:
            super().signal(number)

    def finish(self, code: int) -> None:
        """As for others, and nothing stays that a successor would look for."""
        if self._status >= 0:
            self._loop.forget(self._status)
        for fd in self._streams:
            self._loop.forget(fd)
            os.close(fd)
        if self._streams:
            self._store.drop(self.store_name)
        try:
            os.unlink(self._record)
        except FileNotFoundError:
            pass  # it went with its container
        super().finish(code)


def _drop(fd: int) -> None:
    try:
        while os.read(fd, 65536):
            pass
    except OSError:  # nothing more for now, or a terminal that nobody has open
        return
