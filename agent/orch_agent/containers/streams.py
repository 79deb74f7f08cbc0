"""Forwards the standard streams of a containerised process to and from a client."""

import asyncio
import fcntl
import struct
import termios
from abc import ABC, abstractmethod

from orch_agent.client_stream import ClientStream
from orch_agent.containers.descriptors import close_descriptor, read_some, write_all
from orch_proto import node_pb2 as calls
from orch_support.waiting import run_unless


class StreamForwarder(ABC):
    """The base class of exec and attach sessions, which connects a process's standard streams to a client.

    It forwards the process's output, and handles the client's input, terminal resizes, signals and detaching.
    """

    def __init__(self, client: ClientStream) -> None:
        self._client = client
        self._closed = asyncio.Event()
        self._pumps: list[asyncio.Task[None]] = []
        #: The descriptor that receives the client's input, or -1. This may be the terminal.
        self.stdin = -1
        #: The process's terminal, or -1 if it has none.
        self.terminal = -1
        #: The process's outputs, as (descriptor to read from, "stdout" or "stderr").
        self.outputs: list[tuple[int, str]] = []
        #: Whether the client has detached and left the process running.
        self.detached = False
        #: Input frames are not processed until this event is set.
        self.accepts_input = asyncio.Event()
        self.accepts_input.set()

    @abstractmethod
    async def signal(self, number: int) -> None:
        """Sends a signal to the process."""

    def start_pumps(self) -> None:
        """Starts one background task for each of the process's outputs, which forwards it to the client."""
        loop = asyncio.get_running_loop()
        self._pumps = [loop.create_task(self._pump(fd, stream)) for fd, stream in self.outputs]

    async def _pump(self, descriptor: int, stream: str) -> None:
        while data := await read_some(descriptor, self._closed):
            output = calls.ExecOutput(stdout=data) if stream == "stdout" else calls.ExecOutput(stderr=data)
            await self._client.send(calls.RelayOutput(exec_output=output))

    async def listen(self) -> None:
        """Passes the client's input, resizes and signals to the process, until the client detaches or disconnects."""
        # If the process does not read its input, the end of the client's stream stays hidden behind that input.
        await run_unless(self._pass_input(), self._client.until_abandoned())

    async def _pass_input(self) -> None:
        while (frame := await self._client.next_input()) is not None:
            await self.accepts_input.wait()
            match frame.WhichOneof("input"):
                case "data":
                    if self.stdin >= 0 and not await write_all(self.stdin, frame.data, self._closed):
                        self.close_stdin()
                case "end_of_data":
                    self.end_input()
                case "resize":
                    self.resize(frame.resize.rows, frame.resize.columns)
                case "signal":
                    await self.signal(frame.signal)
                case "detach":
                    self.detached = True
                    return

    def resize(self, rows: int, columns: int) -> None:
        """Resizes the process's terminal to match the client's."""
        if self.terminal >= 0 and max(rows, columns) < 65536:
            fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def end_input(self) -> None:
        """Closes the process's standard input because the client's input has ended.

        A terminal cannot be half-closed, so it stays open.
        """
        if self.terminal < 0:
            self.close_stdin()

    def close_stdin(self) -> None:
        """Stops passing input to the process, and closes the input descriptor unless it is the terminal."""
        descriptor, self.stdin = self.stdin, -1
        if descriptor >= 0 and descriptor != self.terminal:
            close_descriptor(descriptor)

    def close(self) -> None:
        """Stops forwarding, and closes all descriptors of the process's streams.

        Closing the last descriptor of a terminal sends SIGHUP to its processes.
        """
        self._closed.set()
        for pump in self._pumps:
            pump.cancel()
        self.close_stdin()
        terminal, self.terminal = self.terminal, -1
        for descriptor in {terminal, *(fd for fd, _ in self.outputs)} - {-1}:
            close_descriptor(descriptor)
        self.outputs = []
