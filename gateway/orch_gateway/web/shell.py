"""A shell in a task. Each side confirms the other's messages, and stops sending while too many are unconfirmed.

The page sends ``{"keys": BASE64}``, ``{"size": [ROWS, COLUMNS]}`` and ``{"shown": true}``. It receives ``command``,
``output``, ``written`` and finally ``exit``.
"""

from __future__ import annotations

import asyncio
import base64
import shlex
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from orch import FailedPrecondition, InvalidArgument, Process, UserRole
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_proto.defaults import PAGE_SHELL_WINDOW

_LARGEST_SIZE: Final = 2000
_LONGEST_KEYS: Final = 32 * 1024


async def _shell(call: Call) -> AsyncGenerator[Json]:
    task, size = call.text("task"), (call.integer("rows", _LARGEST_SIZE), call.integer("columns", _LARGEST_SIZE))
    for shell in ("bash", "sh"):
        spawn = call.client.tasks.spawn(task, [shell], env={"TERM": "xterm-256color"}, stdin=True, tty=True, size=size)
        async with spawn as process:
            await process.wait_until_started()
            if process.exit_code is None:
                yield {"command": shlex.join(["orch", "exec", "-it", task, shell])}
                async with aclosing(_relay(call, process)) as messages:
                    async for message in messages:
                        yield message
                yield {"exit": process.exit_code}
                return
    advice = "run one of the image's own programs with orch exec, or use an image that has a shell"
    raise FailedPrecondition("cannot open a shell", "the task can run neither bash nor sh", advice)


async def _relay(call: Call, process: Process) -> AsyncGenerator[Json]:
    outbox: asyncio.Queue[Json | None] = asyncio.Queue(PAGE_SHELL_WINDOW)
    keys: asyncio.Queue[bytes] = asyncio.Queue(PAGE_SHELL_WINDOW)
    unshown: asyncio.Queue[None] = asyncio.Queue(PAGE_SHELL_WINDOW)

    async def receive() -> None:
        """Never waits for the process, which may itself be waiting until its output has been shown."""
        while True:
            try:
                match await call.inputs.get():
                    case {"keys": str(text)} if len(text) <= _LONGEST_KEYS:
                        keys.put_nowait(base64.b64decode(text))
                    case {"size": [int(rows), int(columns)]} if 0 <= min(rows, columns) <= max(rows, columns) < 2**16:
                        process.resize(rows, columns)
                    case _:
                        unshown.get_nowait()
            except (ValueError, asyncio.QueueFull, asyncio.QueueEmpty) as error:
                raise InvalidArgument("the shell was closed", "the page sent an unexpected message") from error

    async def write() -> None:
        while True:
            await process.write(await keys.get())
            await outbox.put({"written": True})

    async def read() -> None:
        try:
            async for chunk in process.output():
                await unshown.put(None)
                await outbox.put({"output": base64.b64encode(chunk.stdout + chunk.stderr).decode()})
        finally:
            if not reader.cancelling():
                await outbox.put(None)

    process.feed(receive())
    process.feed(write())
    reader = asyncio.create_task(read())
    try:
        while message := await outbox.get():
            yield message
        await reader
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


ROUTES: Final = (Route("shell", _shell, UserRole.DEPLOY),)
