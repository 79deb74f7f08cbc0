"""Starts helper processes for the agent, exchanges messages with them, and turns their failures into errors.

This is the agent's side of `orch_support.helper_protocol`. A helper handles a user's data, so nothing that it sends is
trusted: the size and type of each message are checked.
"""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

from orch_agent.errors import HelperDied, RelayFailed
from orch_kernel.interpreter import python_module
from orch_proto import defaults
from orch_support.helper_protocol import MESSAGE_BYTES_MAX, Done, Failure, Message, decode, encode
from orch_support.waiting import run_unless

_TRACEBACK_BYTES_MAX = 65536
_QUOTED_CHARACTERS_MAX = 500


class HelperChannel:
    """The agent's end of the message socket to a helper process. `name` identifies the helper in error messages."""

    def __init__(self, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._name = name
        self.reader = reader
        self.writer = writer

    def send(self, message: Message) -> None:
        """Sends a message to the helper without waiting. If the helper has died, the next `receive` raises an error."""
        self.writer.write(encode(message))

    async def receive(self, expected: Any) -> Any:
        """Waits for the helper's next message and returns it. `expected` is a message class, or a union of them.

        Raises:
            RelayFailed: the helper has reported a failure.
            HelperDied: the helper has exited, or sent an unexpected message.
        """
        try:
            message = decode(await self.reader.readuntil(b"\n"), expected | Failure)
        except (asyncio.IncompleteReadError, ConnectionError):
            raise await self._death() from None
        except (asyncio.LimitOverrunError, ValueError) as error:
            raise HelperDied(f"{self._name} sent an invalid message: {error}") from error
        if isinstance(message, Failure):
            # The text can quote a file name that is not UTF-8, which protobuf would refuse.
            raise RelayFailed(message.kind, message.message.encode(errors="replace").decode(), message.advice)
        return message

    async def _death(self) -> HelperDied:
        return HelperDied(f"{self._name} exited without a result", "see the node's log")


class HelperProcess(HelperChannel):
    """A helper that runs as a child process of the agent, with its message channel.

    Bulk data, such as a tar archive, goes through the process's standard `input` or `output`.
    """

    def __init__(
        self, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, process: asyncio.subprocess.Process
    ) -> None:
        super().__init__(name, reader, writer)
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self.process = process
        self.input = process.stdin
        self.output = process.stdout
        self._errors = process.stderr

    async def wait_until_done(self) -> None:
        """Waits until the helper has exited, and checks that it reported success with a `Done` message.

        Raises:
            RelayFailed: the helper has reported a failure.
            HelperDied: the helper has exited without a result, or sent another message.
        """
        await self.process.wait()
        await self.receive(Done)

    async def _death(self) -> HelperDied:
        status = await self.process.wait()
        if status == -signal.SIGKILL:
            return HelperDied(f"{self._name} ended: it was killed", was_killed=True)
        traceback = (await self._errors.read(_TRACEBACK_BYTES_MAX)).decode(errors="replace")
        last_line = traceback.strip().rpartition("\n")[2][:_QUOTED_CHARACTERS_MAX]
        return HelperDied(f"{self._name} ended: {last_line or f'it exited with status {status}'}")


@asynccontextmanager
async def start_helper(
    module: str, request: Message, *, name: str, kill_wait_s: float, descriptors: Sequence[int] = ()
) -> AsyncIterator[HelperProcess]:
    """Runs a Python module as a helper process, sends it a request, and kills it when the block ends.

    Args:
        module: the name of a module that calls `helper_protocol.serve`.
        request: what the helper is to do.
        name: identifies the helper in error messages.
        kill_wait_s: how long to wait for the killed helper to exit. A helper that is stuck in the kernel may never do
            so.
        descriptors: the file descriptors that the request refers to, which the helper inherits.
    """
    ours, theirs = socket.socketpair()
    with theirs:
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=MESSAGE_BYTES_MAX)
        with closing(writer):
            process = await asyncio.create_subprocess_exec(
                *python_module(module, str(theirs.fileno())),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                limit=defaults.RELAY_CHUNK_BYTES,
                pass_fds=(theirs.fileno(), *descriptors),
                start_new_session=True,
            )
            try:
                theirs.close()  # This copy would keep the socket open after the helper's death.
                helper = HelperProcess(name, reader, writer, process)
                helper.send(request)
                yield helper
            finally:
                with suppress(ProcessLookupError):
                    process.kill()
                # Drain the helper's output: unread output would keep the pipes open, and a plain `wait` would not
                # return.
                await run_unless(process.communicate(), asyncio.sleep(kill_wait_s))
