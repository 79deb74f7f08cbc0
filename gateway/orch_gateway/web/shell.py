"""The web UI's ``shell`` call, which runs an interactive shell in a task's container.

For flow control, each side acknowledges the other's messages, and stops sending while too many are unacknowledged. The
browser sends ``{"keys": BASE64}``, ``{"size": [ROWS, COLUMNS]}`` and ``{"shown": true}``. It receives ``command``,
``output``, ``written`` and finally ``exit``.
"""

import asyncio
import base64
import shlex
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from orch import FailedPrecondition, InvalidArgument, Process, UserRole
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_proto.defaults import WEB_UI_SHELL_WINDOW

_LARGEST_SIZE: Final = 2000
_MESSAGE_BYTES: Final = 4096
_BUFFER_BYTES: Final = 32 * 1024
#: After Ctrl-C, output is discarded for `_SKIP_S` seconds if the browser lags behind, just as a terminal discards its
#: queue. Megabytes may be in transit from the node.
_INTERRUPT: Final = b"\x03"
_SKIP_S: Final = 5.0


async def _shell(call: Call) -> AsyncGenerator[Json]:
    task = call.text("task")
    size = (call.integer("rows", _LARGEST_SIZE), call.integer("columns", _LARGEST_SIZE))
    for shell in ("bash", "sh"):
        spawn = call.client.tasks.spawn(task, [shell], env={"TERM": "xterm-256color"}, stdin=True, tty=True, size=size)
        async with spawn as process:
            await process.wait_until_started()
            if process.exit_code is None:
                yield {"command": shlex.join(["orch", "exec", "-it", task, shell])}
                async with aclosing(_Relay(call, process).messages()) as messages:
                    async for message in messages:
                        yield message
                yield {"exit": process.exit_code}
                return
    advice = "run one of the image's own programs with orch exec, or use an image that has a shell"
    raise FailedPrecondition("cannot open a shell", "the task can run neither bash nor sh", advice)


class _Relay:
    """Relays input and output between a browser's terminal and a shell process, with bounded buffers."""

    def __init__(self, call: Call, process: Process) -> None:
        self._call = call
        self._process = process
        self._keys: asyncio.Queue[bytes] = asyncio.Queue(WEB_UI_SHELL_WINDOW)
        self._output = bytearray()
        #: How many output messages the browser has not acknowledged yet.
        self._unshown = 0
        #: How many input messages have been written to the process, but not yet acknowledged to the browser.
        self._written = 0
        self._skip_until_s = 0.0
        self._has_news, self._has_room = asyncio.Event(), asyncio.Event()

    async def messages(self) -> AsyncGenerator[Json]:
        self._process.feed(self._receive())
        self._process.feed(self._write())
        reader = asyncio.create_task(self._read())
        reader.add_done_callback(lambda _: self._has_news.set())
        try:
            while self._output or not reader.done():
                if self._written:
                    self._written -= 1
                    yield {"written": True}
                elif self._output and (self._unshown < WEB_UI_SHELL_WINDOW or reader.done()):
                    data, self._output = self._output[:_MESSAGE_BYTES], self._output[_MESSAGE_BYTES:]
                    self._unshown += 1
                    self._has_room.set()
                    yield {"output": base64.b64encode(data).decode()}
                else:
                    self._has_news.clear()
                    await self._has_news.wait()
            await reader
        finally:
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)

    async def _receive(self) -> None:
        """Handles the browser's messages: keystrokes, terminal resizes and acknowledgements of output.

        It never waits for the process. That could deadlock, because the process may be blocked until its output is
        acknowledged.
        """
        while True:
            try:
                match await self._call.inputs.get():
                    case {"keys": str(text)} if len(text) <= _BUFFER_BYTES:
                        keys = base64.b64decode(text)
                        self._keys.put_nowait(keys)
                        if _INTERRUPT in keys and self._unshown >= WEB_UI_SHELL_WINDOW // 2:
                            self._skip_until_s = time.monotonic() + _SKIP_S
                            self._has_room.set()
                    case {"size": [int(rows), int(columns)]} if 0 <= rows < 2**16 and 0 <= columns < 2**16:
                        self._process.resize(rows, columns)
                    case _:  # {"shown": true}
                        self._unshown = max(self._unshown - 1, 0)
                        self._has_news.set()
            except (ValueError, asyncio.QueueFull) as error:
                raise InvalidArgument("the shell was closed", "the web UI sent an unexpected message") from error

    async def _write(self) -> None:
        while True:
            await self._process.write(await self._keys.get())
            self._written += 1
            self._has_news.set()

    async def _read(self) -> None:
        async for chunk in self._process.output():
            self._output += chunk.stdout + chunk.stderr
            self._has_news.set()
            while len(self._output) > _BUFFER_BYTES:
                if time.monotonic() < self._skip_until_s:
                    del self._output[:-_MESSAGE_BYTES]
                else:
                    self._has_room.clear()
                    await self._has_room.wait()


ROUTES: Final = (Route("shell", _shell, UserRole.DEPLOY),)
