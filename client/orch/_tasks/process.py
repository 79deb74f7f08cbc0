"""Defines `Process`, the client's connection to the standard streams of a process in a task."""

from collections.abc import AsyncIterator, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Self

from orch._node_stream import NodeStream
from orch_proto.node_pb2 import ExecOutput, RelayInput, RelayOutput, TerminalSize
from orch_rpc.errors import ResourceExhausted

MAX_OUTPUT_BYTES: Final = 16 * 1024 * 1024
#: The exit code that Docker reports for a process whose real exit code was lost.
_EXIT_UNKNOWN: Final = 255


@dataclass(frozen=True)
class ExecResult:
    """The exit code and output of a process that has exited."""

    #: The exit code, with a shell's conventions: 126 if the executable cannot be run, 127 if it is missing, and 128 + N
    #: after signal N.
    exit_code: int
    #: Everything that the process wrote to standard output.
    stdout: bytes
    #: Everything that the process wrote to standard error.
    stderr: bytes


class Process:
    """A connection to the standard streams of a process in a task. `Tasks.spawn` and `Tasks.attach` return one.

    Entering it with ``async with`` waits for the node's first response, and leaving the block disconnects. Cancelling a
    read, as a timeout does, also disconnects. Entering and reading raise `OrchError` if the call fails. As with pipes,
    the process blocks if nobody reads its output.
    """

    def __init__(self, stream: NodeStream, *, has_terminal: bool = False, has_stdin: bool = False) -> None:
        self._stream = stream
        self._unread: RelayOutput | None = None
        self._has_ended = False
        #: Whether the process has a terminal. If so, all its output arrives as standard output.
        self.has_terminal = has_terminal
        #: Whether the process's standard input is connected, so that it receives what `write` sends.
        self.has_stdin = has_stdin
        #: The exit code, once all output has been read. It stays None after `detach`.
        self.exit_code: int | None = None

    async def __aenter__(self) -> Self:
        try:
            self._unread = first = await self._stream.receive()
        except BaseException:
            await self.__aexit__()
            raise
        if first.HasField("attached"):
            self.has_terminal, self.has_stdin = first.attached.terminal, first.attached.stdin
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stream.__aexit__()

    async def _receive(self) -> RelayOutput:
        message = await self._stream.receive() if self._unread is None else self._unread
        self._unread = None
        self._has_ended = message.HasField("result")
        if message.result.HasField("exit_code"):
            self.exit_code = message.result.exit_code
        return message

    async def output(self) -> AsyncIterator[ExecOutput]:
        """Yields the process's output until it exits or is detached.

        Each chunk has the fields ``stdout`` and ``stderr``, which are bytes.
        """
        while not self._has_ended:
            message = await self._receive()
            if message.HasField("exec_output"):
                yield message.exec_output

    async def wait(self) -> int | None:
        """Waits until the process exits or is detached, and returns `exit_code`. The output is discarded."""
        while not self._has_ended:
            await self._receive()
        return self.exit_code

    async def wait_until_started(self) -> bytes:
        """Waits until a spawned command is running or has exited. Call it before any other read.

        Returns:
            The last chunk of standard error. If the command could not be run, it gives the reason.
        """
        reason = b""
        while (message := await self._receive()).HasField("exec_output"):
            # Standard output can arrive before the message that the command has started.
            if message.exec_output.stdout:
                self._unread = message
                break
            reason = message.exec_output.stderr
        return reason

    async def communicate(self, input: bytes = b"", *, max_output_bytes: int = MAX_OUTPUT_BYTES) -> ExecResult:  # noqa: A002
        """Sends `input`, closes standard input, and collects the output until the process exits.

        Raises:
            ResourceExhausted: both streams together exceed `max_output_bytes` (16 MiB by default).
        """
        if self.has_stdin:
            self._stream.upload(input)
        stdout, stderr = bytearray(), bytearray()
        async for chunk in self.output():
            stdout += chunk.stdout
            stderr += chunk.stderr
            if len(stdout) + len(stderr) > max_output_bytes:
                advice = "raise max_output_bytes, or read it in chunks with Process.output"
                raise ResourceExhausted("cannot collect the output", f"it exceeds {max_output_bytes} bytes", advice)
        return ExecResult(_EXIT_UNKNOWN if self.exit_code is None else self.exit_code, bytes(stdout), bytes(stderr))

    async def write(self, data: bytes) -> None:
        """Writes to the process's standard input, and waits if the process is not reading fast enough.

        Raises:
            Cancelled: the process has exited.
        """
        await self._stream.write(data)

    async def close_input(self) -> None:
        """Closes the process's standard input.

        For the main process of a service's task, standard input stays open for other clients.
        """
        await self._stream.send(RelayInput(end_of_data=True))

    def feed(self, writer: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine that writes input in the background, and cancels it when the process exits.

        If the coroutine fails, the next read raises its exception.
        """
        self._stream.feed(writer)

    def resize(self, rows: int, columns: int) -> None:
        """Resizes the process's terminal to the given rows and columns.

        The request is dropped while unread input is blocking the stream.
        """
        self._stream.send_now(RelayInput(resize=TerminalSize(rows=rows, columns=columns)))

    def send_signal(self, number: int) -> None:
        """Sends a signal to the process. The signal is dropped while unread input is blocking the stream."""
        self._stream.send_now(RelayInput(signal=number))

    def detach(self) -> None:
        """Detaches from the process and leaves it running.

        The request is sent in the background. To be sure that it has taken effect, read the output to its end or call
        `wait`.
        """
        self._stream.feed(self._stream.send(RelayInput(detach=True)))
