"""Writes container output to rotated files in Docker's json-file format.

Each line is copied from the pipe with tee(2), written to the file and only then consumed. Killing the supervisor can
therefore duplicate a line but never lose one. An incomplete line stays in the pipe until it is terminated, reaches 16
KiB or has waited for `UNFINISHED_LINE_WAIT_S`, or the container exits.

A record that does not end its line has a tab after its text, where JSON allows white space. No other record contains a
raw tab, so a search can find the parts of split lines without parsing every record.

Bytes that are not valid UTF-8 are stored as the escapes U+DC80 to U+DCFF (PEP 383), so the reader can restore them.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import time

from orch_kernel.loop import EDGE_READ
from orch_runtime.log_expiry import mark_expired
from orch_runtime.pipe_server import peek, unread_bytes
from orch_runtime.supervisor.journald import JournalStream
from orch_runtime.supervisor.output_pipe import CONGESTION_RETRY_S, OutputPipe

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop, Timer
    from orch_runtime.pipe_server import PipeServer

LINE_BYTES = 16384
#: How long the start of a line waits for its end. After that it is logged as it is, because a prompt, a progress bar or
#: the last words of a program that hangs may never get a newline.
UNFINISHED_LINE_WAIT_S = 2.0
#: Matches an incomplete UTF-8 character, or the CR of a CR LF, at the end of a chunk. A long line is split before it.
_UNFINISHED = re.compile(rb"(\r|[\xc2-\xf4]|[\xe0-\xf4][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{2})\Z")
_ROUNDS = 16
_TERMINAL_BYTES = 4096  # PIPE_BUF: writes up to this size are atomic
_LAST_ROUNDS = 1024
#: A disk counts as nearly full when its free space is below both this fraction of its size and _RESERVE_BYTES.
_RESERVE_SHARE = 0.05
_RESERVE_BYTES = 1 << 30
#: On a nearly full disk, a log stops growing once it exceeds this fraction of the free space. A small log therefore
#: keeps its lines, which may explain what has filled the disk.
_LOG_SHARE = 1 / 32
_DISK_CHECK_BYTES = 1 << 20


class LogFile:
    """A container's log file, which is only appended to and is rotated by size.

    On a nearly full disk, a large log stops growing: it is rotated early, and overwrites its oldest file. This works
    even while the agent is not running.
    """

    def __init__(self, path: str, max_bytes: int, max_files: int) -> None:
        self._path = path
        self._max_bytes = max(max_bytes, 4096)
        self._max_files = max(max_files, 1)
        self._fd = -1
        self._size = 0
        self._unchecked_bytes = 0
        # Whether a full disk truncated the last line. It needs a newline before the next record so that readers can
        # skip it.
        self._is_torn = False
        self.dropped = self._reported = 0

    def _open(self) -> None:
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, 0o640)
        self._size = os.fstat(self._fd).st_size
        self._is_torn = self._size > 0 and os.pread(self._fd, 1, self._size - 1) != b"\n"

    def _older_sizes(self) -> list[int]:
        sizes: list[int] = []
        while True:
            try:
                sizes.append(os.stat(f"{self._path}.{len(sizes) + 1}").st_size)
            except FileNotFoundError:
                return sizes

    def _must_not_grow(self) -> bool:
        disk = os.fstatvfs(self._fd)
        free_bytes = disk.f_bavail * disk.f_frsize
        if disk.f_bavail >= disk.f_blocks * _RESERVE_SHARE or free_bytes >= _RESERVE_BYTES:
            return False
        return self._size + sum(self._older_sizes()) > free_bytes * _LOG_SHARE

    def _files_to_keep(self) -> int:
        if not self._must_not_grow():
            return self._max_files
        count = max(2, 1 + len(self._older_sizes()))  # With only one file, each rotation would lose the newest lines.
        return min(count, self._max_files)

    def _rotate(self) -> None:
        count = self._files_to_keep()
        self.close()
        self._unchecked_bytes = 0
        mark_expired(self._path if count == 1 else f"{self._path}.{count - 1}")
        for number in range(count - 1, 0, -1):
            older = f"{self._path}.{number}"
            newer = self._path if number == 1 else f"{self._path}.{number - 1}"
            try:
                os.rename(newer, older)
            except FileNotFoundError:
                continue
        if count == 1:
            os.truncate(self._path, 0)
        self._open()

    def write(self, lines: list[bytes]) -> None:
        """Appends encoded lines to the log. If writing fails, for example on a full disk, they are dropped and counted.

        A notice with the number of dropped lines is logged as soon as writing works again.
        """
        if missing := self.dropped - self._reported:
            text = f"orch: {missing} lines were dropped because the log could not be written"
            notice = _encode([f"{text}; check the disk space of the node\n".encode()], "stderr", timestamp())
            if self._append(notice) == 0:
                self._reported = self.dropped
        self.dropped += self._append(lines)

    def _end_of_fitting(self, lines: list[bytes], start: int) -> int:
        """Returns the index after the last line, counting from `start`, that fits into the current log file.

        An empty file accepts one line of any length.
        """
        size = self._size
        for position in range(start, len(lines)):
            if size and size + len(lines[position]) > self._max_bytes:
                return position
            size += len(lines[position])
        return len(lines)

    def _append(self, lines: list[bytes]) -> int:
        """Writes lines to the log file, rotating it as needed, and returns how many could not be written."""
        position = dropped = 0
        while position < len(lines):
            start = position
            try:
                if self._fd < 0:
                    self._open()
                if self._unchecked_bytes >= _DISK_CHECK_BYTES:
                    self._unchecked_bytes = 0
                    if self._must_not_grow():
                        self._rotate()
                position = self._end_of_fitting(lines, start)
                if position == start:
                    self._rotate()
                    continue
                chunk = b"".join([b"\n" if self._is_torn else b"", *lines[start:position]])
                written = os.write(self._fd, chunk)
                self._size += written
                self._unchecked_bytes += written
                self._is_torn = written < len(chunk) and chunk[written - 1 : written] != b"\n"
                dropped += chunk.count(b"\n", written)
            except OSError:
                return dropped + len(lines) - start
        return dropped

    def close(self) -> None:
        """Closes the file; the next write opens it again."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def timestamp() -> str:
    """Returns the time in RFC 3339 with nanoseconds, as Docker writes it."""
    now = time.time_ns()
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(now // 1_000_000_000))}.{now % 1_000_000_000:09d}Z"


def _encode(records: list[bytes], stream: str, now: str) -> list[bytes]:
    tail = f',"stream":"{stream}","time":"{now}"}}\n'
    encoded = []
    for record in records:
        text = json.dumps(record.decode(errors="surrogateescape"))
        mark = "" if record.endswith(b"\n") else "\t"
        encoded.append(f'{{"log":{text}{mark}{tail}'.encode())
    return encoded


def split_lines(data: bytes, *, at_end: bool) -> tuple[list[bytes], int]:
    """Splits container output into log records, one per line, and returns them with the number of bytes consumed.

    An incomplete last line is left unconsumed, unless it is too long or `at_end` is set.
    """
    records: list[bytes] = []
    position = 0
    while position < len(data):
        end = data.find(b"\n", position, position + LINE_BYTES)
        if end >= 0:
            stop = end + 1
        elif len(data) - position >= LINE_BYTES:
            stop = position + LINE_BYTES
            if unfinished := _UNFINISHED.search(data, stop - 3, stop):
                stop = unfinished.start()
        elif at_end:
            stop = len(data)
        else:
            break
        records.append(data[position:stop])
        position = stop
    return records, position


class AttachedClient:
    """A client that is attached to a container's output, and receives it through a pair of pipes.

    A slow client misses output or, if `lossless` is set, slows the container down.
    """

    def __init__(
        self, loop: Loop, descriptors: list[int], on_close: Callable[[AttachedClient], None], *, lossless: bool = False
    ) -> None:
        self._lossless = lossless
        self._loop = loop
        self._descriptors = dict(zip(("stdout", "stderr"), descriptors, strict=False))
        self._on_close = on_close
        self._dropped_bytes = 0
        for fd in descriptors:
            os.set_blocking(fd, False)
            # With an empty mask, epoll still reports that the read end was closed.
            loop.watch(fd, lambda _events: self.close(), 0)

    def is_congested(self) -> bool:
        """Returns whether this is a lossless client that is too far behind to be sent more output for now.

        That is the case when one of its pipes is more than a quarter full. The rest of the pipe is reserved for the
        final flush, which cannot wait.
        """
        return self._lossless and any(
            unread_bytes(fd) > fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ) // 4 for fd in self._descriptors.values()
        )

    def forward(self, stream: str, data: bytes) -> None:
        """Writes container output to the client's stdout or stderr pipe, without blocking.

        Bytes that do not fit are dropped, and the client is later told how many.
        """
        fd = self._descriptors.get(stream, -1)
        if fd < 0:
            return
        try:
            if self._dropped_bytes:
                os.write(
                    fd,
                    f"\r\n[orch: {self._dropped_bytes} bytes dropped because the client read too slowly]\r\n".encode(),
                )
                self._dropped_bytes = 0
            self._dropped_bytes = len(data) - os.write(fd, data)
        except BlockingIOError:
            self._dropped_bytes += len(data)
        except OSError:
            self.close()

    def close(self) -> None:
        """Detaches the client, which can still read any buffered output."""
        descriptors, self._descriptors = self._descriptors, {}
        for fd in descriptors.values():
            self._loop.forget(fd)
            os.close(fd)
        if descriptors:
            self._on_close(self)


class LogPump:
    """Copies a container's output from its pipes to its log file, its attached clients and, optionally, journald.

    Terminal output is first written to a pipe, so that an incomplete line survives a supervisor restart. The container
    has no access to that pipe and cannot lock it, so it is read without the pipe server.
    """

    def __init__(
        self,
        loop: Loop,
        pipes: PipeServer,
        descriptors: list[int],
        options: dict[str, object] | None,
        *,
        has_terminal: bool,
    ) -> None:
        self._loop = loop
        self._pipes = pipes
        self._open: dict[int, str] = dict(zip(descriptors, ("stdout", "stderr"), strict=False))
        self.clients: list[AttachedClient] = []
        # For each pipe, the number of unconsumed bytes that attached clients have already received.
        self._forwarded = dict.fromkeys(descriptors, 0)
        # For each pipe that starts with an incomplete line, the monotonic time at which that line is logged anyway.
        self._due_s: dict[int, float] = {}
        self._terminal_timer: Timer | None = None
        self._is_postponed = self._is_finished = False
        self._terminal = self._terminal_pipe = -1
        if has_terminal:
            os.set_blocking(descriptors[0], False)
            self._terminal_pipe = os.open(f"/proc/self/fd/{descriptors[0]}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self._file: LogFile | None = None
        fields = options.get("journal") if options else None
        self.journal = JournalStream(loop, fields) if isinstance(fields, dict) else None
        if options is not None:
            path, max_bytes, max_files = options["path"], options["max_bytes"], options["max_files"]
            assert isinstance(path, str)
            assert isinstance(max_bytes, int)
            assert isinstance(max_files, int)
            self._file = LogFile(path, max_bytes, max_files)
        self._outputs = [] if has_terminal else [self._follow(fd) for fd in descriptors]
        # The log is closed when this reaches 0. It counts each output pipe, and the call of `finish`.
        self._unfinished = len(self._outputs) + 1
        self._on_flushed: Callable[[], None] | None = None

    @property
    def dropped(self) -> int:
        """The number of lines that could not be written to the container's log file."""
        return self._file.dropped if self._file is not None else 0

    @property
    def descriptors(self) -> list[int]:
        """The read ends of the container's output pipes that are still open, stdout first."""
        return list(self._open)

    def _follow(self, fd: int) -> OutputPipe:
        return OutputPipe(
            self._loop, self._pipes, fd, lambda data, at_end: self._take(fd, data, at_end=at_end), self._is_congested
        )

    def _is_congested(self) -> bool:
        return any(client.is_congested() for client in self.clients)

    def _take(self, fd: int, data: bytes, *, at_end: bool) -> int:
        """Forwards the data at the start of an output pipe to attached clients, and logs its complete lines.

        An incomplete line is logged too once it is overdue. `OutputPipe` keeps offering the line until then.

        Returns the number of bytes that were logged and can be removed from the pipe.
        """
        stream = self._open[fd]
        for client in list(self.clients):
            client.forward(stream, data[self._forwarded[fd] :])
        records, consumed = split_lines(data, at_end=at_end)
        now_s = time.monotonic()
        if not records and now_s >= self._due_s.setdefault(fd, now_s + UNFINISHED_LINE_WAIT_S):
            records, consumed = [data], len(data)
        if records:
            self._due_s.pop(fd, None)
        self._forwarded[fd] = len(data) - consumed
        if records:
            # While the terminal is open, more of the last line may follow.
            self._write(records, stream, at_end=at_end and self._terminal < 0)
        return consumed

    def _write(self, records: list[bytes], stream: str, *, at_end: bool) -> None:
        if self._file is None:
            return
        now = timestamp()
        if self.journal is not None:
            self.journal.write(records, stream, now, at_end=at_end)
        self._file.write(_encode(records, stream, now))

    def _log_terminal(self, *, at_end: bool) -> None:
        (pipe,) = self._open
        data, _ = peek(pipe)
        if not data:
            return
        consumed = self._take(pipe, data, at_end=at_end)
        os.read(pipe, consumed)
        if consumed < len(data) and self._terminal_timer is None:
            self._terminal_timer = self._loop.after(UNFINISHED_LINE_WAIT_S / 2, self._recheck_terminal)

    def _recheck_terminal(self) -> None:
        """Logs the terminal's incomplete line if it is overdue by now."""
        self._terminal_timer = None
        if self._terminal >= 0:
            self._log_terminal(at_end=False)

    def follow_terminal(self, terminal: int) -> None:
        """Starts reading a container's terminal and logging its output as stdout.

        The caller still owns the descriptor.
        """
        self._terminal = terminal
        os.set_blocking(terminal, False)
        self._loop.watch(terminal, lambda _events: self._read_terminal(_ROUNDS), EDGE_READ)
        self._loop.soon(self._resume_terminal)  # an earlier supervisor may have left lines in the pipe

    def _resume_terminal(self) -> None:
        self._is_postponed = False
        if self._terminal >= 0:
            self._log_terminal(at_end=False)
            self._read_terminal(_ROUNDS)

    def _read_terminal(self, rounds: int) -> None:
        for _ in range(rounds):
            if self._terminal < 0:
                return
            may_wait = rounds != _LAST_ROUNDS  # The final flush cannot wait for slow clients.
            if may_wait and self._is_congested():
                if not self._is_postponed:
                    self._is_postponed = True
                    self._loop.after(CONGESTION_RETRY_S, self._resume_terminal)
                return
            try:
                data = os.read(self._terminal, _TERMINAL_BYTES)
            except OSError:
                # No data, or the slave side is closed (EIO). It may be reopened later.
                return
            try:
                os.write(self._terminal_pipe, data)
            except BlockingIOError:
                # Fragments of an incomplete line can fill the pipe's pages. Flush them to make room.
                self._log_terminal(at_end=True)
                os.write(self._terminal_pipe, data)
            self._log_terminal(at_end=False)
        self._loop.after(0, lambda: self._read_terminal(_ROUNDS))

    def finish(self, release: Callable[[list[int]], None] = lambda _pipes: None) -> None:
        """Logs an exited container's remaining output, including incomplete lines, and closes its pipes and log file.

        `release` is called with the pipes before they are closed. If another process holds a pipe's lock, the flush
        continues in the background.
        """
        if self._is_finished:
            return
        self._is_finished = True
        if self._terminal >= 0:
            self._read_terminal(_LAST_ROUNDS)
            self._loop.forget(self._terminal)
            self._terminal = -1
        if self._terminal_pipe >= 0:
            os.close(self._terminal_pipe)
            self._terminal_pipe = -1
            self._log_terminal(at_end=True)
        for output in self._outputs:
            output.finish(self._close_if_last)
        for output in self._outputs:
            output.wait()
        release(self.descriptors)
        self._close_if_last()

    def when_flushed(self, action: Callable[[], None]) -> None:
        """Calls `action` once `finish` has logged the container's last line, or at once if it already has."""
        self._on_flushed = action
        if not self._unfinished:
            self.stop_waiting()

    @property
    def is_awaited(self) -> bool:
        """Whether a callback from `when_flushed` is still waiting for the container's last output to be logged."""
        return self._on_flushed is not None

    def stop_waiting(self) -> None:
        """Calls the pending `when_flushed` callback, if there is one, without waiting for the log to be flushed."""
        action, self._on_flushed = self._on_flushed, None
        if action is not None:
            action()

    def _close_if_last(self) -> None:
        self._unfinished -= 1
        if self._unfinished:
            return
        self._pipes.close(*self._open)
        self._open = {}
        self._outputs = []
        for client in list(self.clients):
            client.close()
        if self._file is not None:
            self._file.write([])  # An empty write logs the notice about any dropped lines.
            self._file.close()
        self.stop_waiting()
