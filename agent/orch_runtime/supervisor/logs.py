"""Container output to files in Docker's json-file format, with rotation.

A line is copied out of the pipe (tee), written to the file, and only then consumed: a supervisor killed at any moment
may repeat a line but
loses none. An incomplete line stays in the pipe until its end comes, it grows to 16 KiB, or the writer is gone.
Bytes that are not UTF-8 are stored as the escapes U+DC80 to U+DCFF (PEP 383), so the reader can restore them.
"""

from __future__ import annotations

import json
import os
import time

from orch_kernel import KernelError, process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop
    from orch_runtime.supervisor.listeners import AttachedClient

LINE_BYTES = 16384
_READ_BYTES = 65536
_ROUNDS = 16
_EDGE_READ = 1 | (1 << 31)
_TERMINAL_BYTES = 4096  # what a pipe takes whole or not at all
_LAST_ROUNDS = 1024


class LogFile:
    """An append-only file of records that is rotated by size."""

    def __init__(self, path: str, max_bytes: int, max_files: int) -> None:
        self._path = path
        self._max_bytes = max(max_bytes, 4096)
        self._max_files = max(max_files, 1)
        self._fd = -1
        self._size = 0
        # A line that the disk had no room for the end of; readers pass over it, if it ends before the next.
        self._is_torn = False
        self.dropped = 0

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
        """Append lines; what cannot be written (disk full, folder gone) is dropped and counted, never waited for."""
        position = 0
        while position < len(lines):
            begin = position
            try:
                if self._fd < 0:
                    self._open()
                size = self._size
                while position < len(lines) and (size == 0 or size + len(lines[position]) <= self._max_bytes):
                    size += len(lines[position])
                    position += 1
                if position == begin:
                    self._rotate()
                    continue
                chunk = b"".join([b"\n" if self._is_torn else b"", *lines[begin:position]])
                written = os.write(self._fd, chunk)
                self._size += written
                self._is_torn = written < len(chunk) and chunk[written - 1 : written] != b"\n"
                self.dropped += chunk.count(b"\n", written)
            except OSError:
                self.dropped += len(lines) - begin
                return

    def close(self) -> None:
        """Close the file; the next write opens it again."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def timestamp() -> str:
    """Return the time in RFC 3339 with nanoseconds, as Docker writes it."""
    now = time.time_ns()
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(now // 1_000_000_000))}.{now % 1_000_000_000:09d}Z"


def split_lines(data: bytes, *, at_end: bool) -> tuple[list[bytes], int]:
    """Return the records in data and how many bytes they take; an unfinished line waits unless long or last."""
    records: list[bytes] = []
    position = 0
    while position < len(data):
        end = data.find(b"\n", position, position + LINE_BYTES)
        if end >= 0:
            stop = end + 1
        elif len(data) - position >= LINE_BYTES:
            stop = position + LINE_BYTES
        elif at_end:
            stop = len(data)
        else:
            break
        records.append(data[position:stop])
        position = stop
    return records, position


class LogPump:
    """Moves the output of one container from its pipes to its file, and to those who are attached.

    What a program writes to a terminal goes into a pipe first, so that an unfinished line outlives this process.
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
        self.listeners: list[AttachedClient] = []
        # How much of what is in a pipe the listeners have had already.
        self._told = dict.fromkeys(descriptors, 0)
        self._terminal = self._terminal_pipe = -1
        if has_terminal:
            self._terminal_pipe = os.open(f"/proc/self/fd/{descriptors[0]}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self._file: LogFile | None = None
        if options is not None:
            path, max_bytes, max_files = options["path"], options["max_bytes"], options["max_files"]
            assert isinstance(path, str)
            assert isinstance(max_bytes, int)
            assert isinstance(max_files, int)
            self._file = LogFile(path, max_bytes, max_files)
        for fd in descriptors:
            os.set_blocking(fd, False)
            loop.watch(fd, self._on_ready(fd), _EDGE_READ)

    @property
    def dropped(self) -> int:
        """Lines that could not be written."""
        return self._file.dropped if self._file is not None else 0

    @property
    def descriptors(self) -> list[int]:
        """The pipes that are still read, in their order."""
        return list(self._open)

    def _on_ready(self, fd: int) -> Callable[[int], None]:
        return lambda _events: self._pump(fd, at_end=False)

    def _pump(self, fd: int, *, at_end: bool) -> None:
        stream = self._open.get(fd)
        rounds = 0
        while stream is not None:
            if rounds == _ROUNDS and not at_end:
                # One chatty container must not starve the others; the edge is gone, so come back by timer.
                self._loop.after(0, lambda: self._pump(fd, at_end=False))
                return
            rounds += 1
            try:
                count = process.tee(fd, self._scratch[1], _READ_BYTES)
            except KernelError:
                self._close(fd)
                return
            if count < 0:
                return
            if count == 0:
                self._close(fd)
                return
            data = os.read(self._scratch[0], count)
            for listener in list(self.listeners):
                listener.give(stream, data[self._told[fd] :])
            records, consumed = split_lines(data, at_end=at_end)
            self._told[fd] = len(data) - consumed
            if not records:
                return
            self._write(records, stream)
            while consumed:
                consumed -= len(os.read(fd, consumed))

    def _write(self, records: list[bytes], stream: str) -> None:
        if self._file is None:
            return
        tail = f',"stream":"{stream}","time":"{timestamp()}"}}\n'
        self._file.write(
            [f'{{"log":{json.dumps(record.decode(errors="surrogateescape"))}{tail}'.encode() for record in records]
        )

    def _close(self, fd: int) -> None:
        if self._open.pop(fd, None) is not None:
            self._loop.forget(fd)
            os.close(fd)

    def follow_terminal(self, terminal: int) -> None:
        """Take in what is written to a terminal, which stays the caller's, as if it came by the first pipe."""
        self._terminal = terminal
        os.set_blocking(terminal, False)
        self._loop.watch(terminal, lambda _events: self._read_terminal(_ROUNDS), _EDGE_READ)

    def _read_terminal(self, rounds: int) -> None:
        for _ in range(rounds):
            if self._terminal < 0:
                return
            try:
                data = os.read(self._terminal, _TERMINAL_BYTES)
            except OSError:
                # Nothing is there, or nobody has the terminal open (EIO): it may be opened again.
                return
            pipe = next(iter(self._open))
            try:
                os.write(self._terminal_pipe, data)
            except BlockingIOError:
                # Unfinished lines take whole pages of a pipe: written as they are they make room.
                self._pump(pipe, at_end=True)
                os.write(self._terminal_pipe, data)
            self._pump(pipe, at_end=False)
        self._loop.after(0, lambda: self._read_terminal(_ROUNDS))

    def finish(self) -> None:
        """Write what is left in the pipes, unfinished lines too, and close everything."""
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
        for listener in list(self.listeners):
            listener.close()
        if self._file is not None:
            self._file.close()
