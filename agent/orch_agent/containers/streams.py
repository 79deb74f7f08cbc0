"""The streams of a program in a container, and their way to a caller and back."""

from __future__ import annotations

import asyncio
import fcntl
import os
import struct
import termios
from abc import ABC, abstractmethod

from orch_agent.client_stream import ClientStream
from orch_agent.containers.descriptors import read_some, write_all
from orch_proto import node_pb2 as calls


class CallerStreams(ABC):
    """Passes output on to a caller, and carries out what the caller says."""

    def __init__(self, caller: ClientStream) -> None:
        self._caller = caller
        self._over = asyncio.Event()
        self._pumps: list[asyncio.Task[None]] = []
        #: Where the caller's input goes, -1 for nowhere; a terminal stands here as well, if it may be typed on.
        self.stdin = -1
        #: The program's terminal, -1 when it has none.
        self.terminal = -1
        #: What is read, with the name of each stream.
        self.outputs: list[tuple[int, str]] = []
        #: The caller has left, and what runs goes on.
        self.detached = False

    @abstractmethod
    async def signal(self, number: int) -> None:
        """Sends a signal to the program."""

    def start_pumps(self) -> None:
        """Begins to pass output on."""
        loop = asyncio.get_running_loop()
        self._pumps = [loop.create_task(self._pump(fd, stream)) for fd, stream in self.outputs]

    async def _pump(self, descriptor: int, stream: str) -> None:
        while data := await read_some(descriptor, self._over):
            output = calls.ExecOutput(stdout=data) if stream == "stdout" else calls.ExecOutput(stderr=data)
            await self._caller.say(calls.RelayOutput(exec_output=output))

    async def listen(self) -> None:
        """Carries out what the caller says, until it leaves."""
        while (frame := await self._caller.next_input()) is not None:
            match frame.WhichOneof("input"):
                case "data":
                    if self.stdin >= 0 and not await write_all(self.stdin, frame.data, self._over):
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
        """Gives the program's terminal the size of the caller's."""
        if self.terminal >= 0 and max(rows, columns) < 65536:
            fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def end_input(self) -> None:
        """The caller has nothing more to send: a program on a terminal is not told, as it has no such end."""
        if self.terminal < 0:
            self.close_stdin()

    def close_stdin(self) -> None:
        """Lets go of the input."""
        descriptor, self.stdin = self.stdin, -1
        if descriptor >= 0 and descriptor != self.terminal:
            asyncio.get_running_loop().remove_writer(descriptor)
            os.close(descriptor)

    def close(self) -> None:
        """Lets go of everything; a terminal that nobody else holds hangs its programs up."""
        self._over.set()
        for pump in self._pumps:
            pump.cancel()
        self.close_stdin()
        terminal, self.terminal = self.terminal, -1
        for descriptor in {terminal, *(fd for fd, _ in self.outputs)} - {-1}:
            os.close(descriptor)
        self.outputs = []
