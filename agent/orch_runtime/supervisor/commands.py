"""Tracks the commands that are exec'd in containers, from fork to exit.

A `RunningCommand` has its output captured for the response. It is a child of the supervisor and dies with it.

A `StreamingCommand` has its own streams and is a child of the keeper. Once detached, it outlives both its client and
the supervisor. A new supervisor finds it through the record CONTAINER/command-PID and sends it SIGHUP unless it was
detached.
"""

from __future__ import annotations

import json
import os
from signal import SIGHUP, SIGKILL

from orch_kernel.descriptors import P_PIDFD
from orch_kernel.loop import EDGE_READ
from orch_runtime.child.reaper import ABORT_SIGNAL
from orch_runtime.errors import EXHAUSTION_KEY
from orch_runtime.keeper import start_time
from orch_runtime.supervisor.files import replace_file
from orch_runtime.supervisor.output_pipe import OutputPipe

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Timer
    from orch_runtime.supervisor.core import Supervisor

    Done = Callable[[dict[str, object]], None]

HANG_UP_S = 2.0  # The grace period between SIGHUP and SIGKILL.
RECORD_PREFIX = "command-"
_READ_BYTES = 65536
_DISCARD_ROUNDS = 16


class RunningCommand:
    """A command that is running in a container, such as a health check, whose output the supervisor can capture.

    When the command exits, `done` is called with the fields of `protocol.ExecResult`.
    """

    def __init__(self, supervisor: Supervisor, pid: int, pidfd: int, status: int, done: Done) -> None:
        self.pid = pid
        #: The errno if the command could not start for lack of processes, descriptors or memory, and otherwise 0.
        self.exhaustion_errno = 0
        self._loop = supervisor.loop
        self._pidfd = pidfd
        self._status = status
        self._done = done
        self._report = b""
        self._pipes = supervisor.pipes
        self._collected = bytearray()
        self._limit = 0
        self._truncated = False
        self._timed_out = False
        self._exited = False
        self._timeout: Timer | None = None
        if status >= 0:
            os.set_blocking(status, False)

    def collect(self, output: int, limit: int) -> None:
        """Captures up to `limit` bytes of the command's output from the pipe `output`.

        The result is reported to the `done` callback when the command exits.
        """
        self._limit = limit
        reader = OutputPipe(self._loop, self._pipes, output, lambda data, _at_end: self._take(data))
        self._loop.watch(self._pidfd, lambda _events: self._on_exit(reader, output))

    def kill_after(self, timeout_ms: int, *, has_reaper: bool = False) -> None:
        """Starts a timer that kills the command after `timeout_ms`.

        With `has_reaper`, the command runs under a reaper process, which is first signalled to kill the command and its
        descendants. SIGKILL follows after a grace period.
        """

        def on_timeout() -> None:
            if self._exited:
                return
            self._timed_out = True
            if has_reaper:
                os.kill(self.pid, ABORT_SIGNAL)
                self._loop.after(HANG_UP_S, lambda: self.signal(SIGKILL))
            else:
                self.signal(SIGKILL)

        self._timeout = self._loop.after(timeout_ms / 1000, on_timeout)

    def _take(self, data: bytes) -> int:
        room = self._limit - len(self._collected)
        self._truncated = self._truncated or len(data) > room
        self._collected += data[:room]
        return len(data)

    def signal(self, number: int) -> None:
        """Sends a signal to the command's process group."""
        if self._exited:
            return
        targets = [-self.pid]
        if number == SIGKILL:
            targets.append(self.pid)  # The command has no process group of its own until it calls setsid.
        for target in targets:
            try:
                os.kill(target, number)
            except ProcessLookupError:
                continue

    def hang_up(self) -> None:
        """Terminates a command whose client has disconnected: sends SIGHUP, then SIGKILL after a grace period."""
        self.signal(SIGHUP)
        self._loop.after(HANG_UP_S, lambda: self.signal(SIGKILL))

    def _on_exit(self, reader: OutputPipe, output: int) -> None:
        self._loop.forget(self._pidfd)
        exited = os.waitid(P_PIDFD, self._pidfd, os.WEXITED)
        assert exited is not None
        self._exited = True
        code = exited.si_status if exited.si_code == os.CLD_EXITED else 128 + exited.si_status

        def done() -> None:
            self._pipes.close(output)
            self.finish(code)

        # All of the command's output is in the pipe now. Do not wait for end of file, because a background process may
        # keep the pipe open.
        reader.finish(done)

    def read_report(self) -> bytes:
        """Returns the JSON error report if the child failed to execute the command, and otherwise empty bytes."""
        if not self._report and self._status >= 0:
            try:
                self._report = os.read(self._status, 8192)
            except OSError:  # no data yet, or the child exited with unread data
                return b""
        return self._report

    def finish(self, code: int) -> None:
        """Closes the descriptors of a command that has exited, and passes its exit code and output to `done`."""
        self._exited = True
        if self._timeout is not None:
            self._timeout.cancel()  # The pending timer would keep the output in memory until it expires.
        output = self._collected.decode(errors="replace")
        if report := self.read_report():
            failure = json.loads(report)
            code, output = failure["exit_code"], failure["message"]
            self.exhaustion_errno = failure[EXHAUSTION_KEY]
        for fd in (self._pidfd, self._status):
            if fd >= 0:
                os.close(fd)
        self._done({"exit_code": code, "output": output, "timed_out": self._timed_out, "truncated": self._truncated})


class StreamingCommand(RunningCommand):
    """An exec'd command that uses its client's streams or a terminal, instead of having its output captured.

    It is a child of the keeper, so the supervisor learns of its exit from the keeper's exit journal.
    """

    def __init__(  # noqa: PLR0917 -- extends the base signature
        self, supervisor: Supervisor, pid: int, pidfd: int, status: int, done: Done, directory: str
    ) -> None:
        super().__init__(supervisor, pid, pidfd, status, done)
        self.start_time = start_time(pid)
        self.is_detached = False
        self.owner = ""
        self.ends_at_monotonic_ms = 0
        self._record = f"{directory}/{RECORD_PREFIX}{pid}"
        self._store = supervisor.store
        self._streams: list[int] = []
        self._readers: list[OutputPipe] = []

    def write_record(self) -> None:
        """Saves the command's owner, deadline and detached flag to a file, so that a new supervisor can adopt it."""
        record = {
            "start_time": self.start_time,
            "owner": self.owner,
            "detached": self.is_detached,
            "ends_at_monotonic_ms": self.ends_at_monotonic_ms,
        }
        replace_file(self._record, json.dumps(record).encode())

    def release(self, started: Callable[[], None]) -> None:
        """Tells the waiting child to execute its command, and calls `started` once execve has succeeded.

        Call `write_record` first.
        """

        def on_status(_events: int) -> None:
            """Calls `started` unless the child has reported an error. A successful execve closes the status socket."""
            self._loop.forget(self._status)
            if not self.read_report():
                started()

        self._loop.watch(self._status, on_status)
        os.write(self._status, b"G")

    def detach(self, streams: list[int]) -> None:
        """Detaches the command from its client, so that it keeps running when the client disconnects.

        The supervisor takes over the client's ends of the streams and discards the output. The streams are also stored
        in the keeper, so that they survive a restart of the supervisor.
        """
        self.is_detached = True
        self.write_record()
        if streams:
            self._store.put(self.store_name, streams)
        self.drain(streams)

    @property
    def store_name(self) -> str:
        """The name under which the keeper stores the streams of this command once it is detached."""
        return f"exec:{self.pid}:{self.start_time}"

    def drain(self, streams: list[int]) -> None:
        """Keeps reading and discarding a detached command's output, so that the command never blocks on a write."""
        self._streams = streams
        self._pipes.register(*streams)
        for fd in streams:
            if fd in self._pipes.channels:
                self._readers.append(OutputPipe(self._loop, self._pipes, fd, lambda data, _at_end: len(data)))
                continue
            os.set_blocking(fd, False)
            self._loop.watch(fd, lambda _events, fd=fd: self._discard(fd), EDGE_READ)  # type: ignore[misc]

    def _discard(self, fd: int) -> None:
        if self._exited:
            return
        try:
            for _ in range(_DISCARD_ROUNDS):
                if not os.read(fd, _READ_BYTES):
                    return
        except OSError:  # no more data, or the terminal's slave side is closed
            return
        # Continue in a later iteration, so that a flood of output does not starve the event loop.
        self._loop.after(0, lambda: self._discard(fd))

    def signal(self, number: int) -> None:
        """Sends a signal to the command's process group, unless it is gone and its PID may have been reused."""
        if start_time(self.pid) == self.start_time:
            super().signal(number)

    def finish(self, code: int) -> None:
        """Cleans up after a streaming command has exited, and reports its result.

        This deletes the command's record file and closes its streams, including the copies that the keeper stores.
        """
        if self._status >= 0:
            self._loop.forget(self._status)
        for reader in self._readers:
            reader.stop()
        for fd in self._streams:
            self._loop.forget(fd)
        self._pipes.drop_stored(self._store, self.store_name, self._streams)
        self._pipes.close(*self._streams)
        try:
            os.unlink(self._record)
        except FileNotFoundError:
            pass  # The record was already removed with the container's directory.
        super().finish(code)
