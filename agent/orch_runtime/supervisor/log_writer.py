"""Writes container output to rotated files in Docker's json-file format.

Each line is copied from the pipe with tee(2), written to the file and only then consumed. Killing the supervisor can
therefore duplicate a line but never lose one. An incomplete line stays in the pipe until it is terminated, reaches 16
KiB or the container exits.

Bytes that are not valid UTF-8 are stored as the escapes U+DC80 to U+DCFF (PEP 383), so the reader can restore them.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import sys
import time

from orch_kernel import KernelError, process
from orch_kernel.loop import EDGE_READ
from orch_runtime.supervisor.files import unread_bytes
from orch_runtime.supervisor.journal import JournalStream

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop, Timer

LINE_BYTES = 16384
#: The first part of a UTF-8 character or of CR LF. A long line is split before it.
_UNFINISHED = re.compile(rb"(\r|[\xc2-\xf4]|[\xe0-\xf4][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{2})\Z")
_READ_BYTES = 65536
_ROUNDS = 16
_TERMINAL_BYTES = 4096  # PIPE_BUF: writes up to this size are atomic
_LAST_ROUNDS = 1024
_CONGESTION_RETRY_S = 0.01
_FIRST_RECHECK_S, _LONGEST_RECHECK_S = 0.002, 1.0


class LogFile:
    """An append-only file of records that is rotated by size."""

    def __init__(self, path: str, max_bytes: int, max_files: int) -> None:
        self._path = path
        self._max_bytes = max(max_bytes, 4096)
        self._max_files = max(max_files, 1)
        self._fd = -1
        self._size = 0
        # Whether a full disk truncated the last line. It needs a newline before the next record so that readers can
        # skip it.
        self._is_torn = False
        self.dropped = self._reported = 0

    def _open(self) -> None:
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, 0o640)
        self._size = os.fstat(self._fd).st_size
        self._is_torn = self._size > 0 and os.pread(self._fd, 1, self._size - 1) != b"\n"

    def _rotate(self) -> None:
        self.close()
        for number in range(self._max_files - 1, 0, -1):
            older = f"{self._path}.{number}"
            newer = self._path if number == 1 else f"{self._path}.{number - 1}"
            try:
                os.rename(newer, older)
            except FileNotFoundError:
                continue
        if self._max_files == 1:
            os.truncate(self._path, 0)
        self._open()

    def write(self, lines: list[bytes]) -> None:
        """Appends lines. If writing fails, for example on a full disk, they are dropped and counted.

        A line in their place reports them as soon as it can be written.
        """
        if missing := self.dropped - self._reported:
            text = f"orch: {missing} lines were dropped because the log could not be written"
            notice = _encode([f"{text}; check the disk space of the node\n".encode()], "stderr", timestamp())
            if not self._append(notice):
                self._reported = self.dropped
        self.dropped += self._append(lines)

    def _append(self, lines: list[bytes]) -> int:
        """Returns the number of lines that could not be written."""
        position = dropped = 0
        while position < len(lines):
            start = position
            try:
                if self._fd < 0:
                    self._open()
                size = self._size
                while position < len(lines) and (size == 0 or size + len(lines[position]) <= self._max_bytes):
                    size += len(lines[position])
                    position += 1
                if position == start:
                    self._rotate()
                    continue
                chunk = b"".join([b"\n" if self._is_torn else b"", *lines[start:position]])
                written = os.write(self._fd, chunk)
                self._size += written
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
    return [f'{{"log":{json.dumps(record.decode(errors="surrogateescape"))}{tail}'.encode() for record in records]


def split_lines(data: bytes, *, at_end: bool) -> tuple[list[bytes], int]:
    """Splits data into records and returns them with the number of bytes consumed.

    An incomplete line is held back unless it is too long or `at_end` is set.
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
    """An attached client. A slow client misses output or, if `lossless` is set, slows the container down."""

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
        """Returns whether output must be held back.

        Some pipe space is reserved for the final flush, which cannot wait.
        """
        return self._lossless and any(
            unread_bytes(fd) > fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ) // 4 for fd in self._descriptors.values()
        )

    def forward(self, stream: str, data: bytes) -> None:
        """Forwards container output to the client."""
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


def _discard(pipe: int, count: int) -> None:
    """Removes bytes from a pipe. The container can read its own output, so they may be gone already."""
    try:
        while count and (data := os.read(pipe, count)):
            count -= len(data)
    except BlockingIOError:
        return


class LogPump:
    """A pump that copies a container's output from its pipes to its log file and attached clients.

    Terminal output is first written to a pipe, so that an incomplete line survives a supervisor restart.
    """

    def __init__(
        self,
        loop: Loop,
        scratch: tuple[int, int],
        descriptors: list[int],
        options: dict[str, object] | None,
        *,
        has_terminal: bool,
    ) -> None:
        self._loop = loop
        self._scratch = scratch
        self._open: dict[int, str] = dict(zip(descriptors, ("stdout", "stderr"), strict=False))
        self.clients: list[AttachedClient] = []
        # For each pipe, the number of unconsumed bytes that attached clients have already received.
        self._forwarded = dict.fromkeys(descriptors, 0)
        self._postponed: set[int] = set()
        self._rechecks: dict[int, Timer] = {}
        self._terminal = self._terminal_pipe = -1
        if has_terminal:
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
        for fd in descriptors:
            os.set_blocking(fd, False)
            loop.watch(fd, self._on_ready(fd), EDGE_READ)

    @property
    def dropped(self) -> int:
        """The number of lines that could not be written."""
        return self._file.dropped if self._file is not None else 0

    @property
    def descriptors(self) -> list[int]:
        """The pipes that are still open, stdout first."""
        return list(self._open)

    def _on_ready(self, fd: int) -> Callable[[int], None]:
        return lambda _events: self._pump(fd, at_end=False)

    def _postpone(self, fd: int, read: Callable[[], None]) -> bool:
        """Postpones `read` if any client is congested. Returns whether it was postponed."""
        if not any(client.is_congested() for client in self.clients):
            return False

        def retry() -> None:
            self._postponed.discard(fd)
            read()

        if fd not in self._postponed:
            self._postponed.add(fd)
            self._loop.after(_CONGESTION_RETRY_S, retry)
        return True

    def _recheck(self, fd: int, delay_s: float) -> None:
        """Polls a pipe that holds an incomplete line, with a growing delay.

        A write that fills a non-empty pipe blocks without triggering an event (Linux: fs/pipe.c, pipe_write).
        """
        if fd in self._rechecks:
            self._rechecks[fd].cancel()
        next_s = min(delay_s * 2, _LONGEST_RECHECK_S)
        self._rechecks[fd] = self._loop.after(delay_s, lambda: self._pump(fd, at_end=False, recheck_s=next_s))

    def _pump(self, fd: int, *, at_end: bool, recheck_s: float = _FIRST_RECHECK_S) -> None:
        stream = self._open.get(fd)
        if stream is None:
            return
        # With a shared PID namespace, a writer can outlive its container and would keep the last flush going.
        rounds, remaining = 0, unread_bytes(fd) if at_end else sys.maxsize
        while remaining > 0:
            if rounds == _ROUNDS and not at_end:
                # Yield so that a noisy container cannot starve others. The watch is edge-triggered, so resume from a
                # timer.
                self._loop.after(0, lambda: self._pump(fd, at_end=False))
                return
            if not at_end and self._terminal < 0 and self._postpone(fd, lambda: self._pump(fd, at_end=False)):
                return
            rounds += 1
            try:
                count = process.tee(fd, self._scratch[1], _READ_BYTES)
            except KernelError:
                count = 0
            if count < 0:
                return
            if count == 0:
                self._close(fd)
                return
            data = os.read(self._scratch[0], count)
            for client in list(self.clients):
                client.forward(stream, data[self._forwarded[fd] :])
            records, consumed = split_lines(data, at_end=at_end)
            self._forwarded[fd] = len(data) - consumed
            if not records:
                if self._terminal < 0:
                    self._recheck(fd, recheck_s if rounds == 1 else _FIRST_RECHECK_S)
                return
            self._write(records, stream, at_end=at_end and self._terminal < 0)  # an open terminal may continue the line
            remaining -= consumed
            _discard(fd, consumed)

    def _write(self, records: list[bytes], stream: str, *, at_end: bool) -> None:
        if self._file is None:
            return
        now = timestamp()
        if self.journal is not None:
            self.journal.write(records, stream, now, at_end=at_end)
        self._file.write(_encode(records, stream, now))

    def _close(self, fd: int) -> None:
        if self._open.pop(fd, None) is not None:
            self._loop.forget(fd)
            os.close(fd)

    def follow_terminal(self, terminal: int) -> None:
        """Logs a terminal's output as stdout. The caller still owns the descriptor."""
        self._terminal = terminal
        os.set_blocking(terminal, False)
        self._loop.watch(terminal, lambda _events: self._read_terminal(_ROUNDS), EDGE_READ)

    def _read_terminal(self, rounds: int) -> None:
        for _ in range(rounds):
            if self._terminal < 0:
                return
            if rounds != _LAST_ROUNDS and self._postpone(self._terminal, lambda: self._read_terminal(_ROUNDS)):
                return
            try:
                data = os.read(self._terminal, _TERMINAL_BYTES)
            except OSError:
                # No data, or the slave side is closed (EIO). It may be reopened later.
                return
            pipe = next(iter(self._open))
            try:
                os.write(self._terminal_pipe, data)
            except BlockingIOError:
                # Fragments of an incomplete line can fill the pipe's pages. Flush them to make room.
                self._pump(pipe, at_end=True)
                os.write(self._terminal_pipe, data)
            self._pump(pipe, at_end=False)
        self._loop.after(0, lambda: self._read_terminal(_ROUNDS))

    def finish(self) -> None:
        """Flushes the remaining output, including incomplete lines, and closes all descriptors."""
        if self._terminal >= 0:
            self._read_terminal(_LAST_ROUNDS)
            self._loop.forget(self._terminal)
            self._terminal = -1
        if self._terminal_pipe >= 0:
            os.close(self._terminal_pipe)
            self._terminal_pipe = -1
        for fd in list(self._open):
            self._pump(fd, at_end=True)
            self._close(fd)
        for client in list(self.clients):
            client.close()
        if self._file is not None:
            self._file.write([])  # reports dropped lines
            self._file.close()
