"""Copies files into and out of a container (`orch cp`) with a helper process."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Self

from orch_agent.client_stream import ClientStream
from orch_agent.errors import RelayFailed
from orch_kernel.interpreter import python_module
from orch_proto import defaults

FRAME_BYTES = 128 * 1024
EXIT_TIMEOUT_S = 5.0
MAX_STDERR_BYTES = 65536


class Copy:
    """A copy in progress. Leaving the context kills its helper process.

    Args:
        request: the request for the helper, with the descriptor ``root`` or ``namespace``.
        helper: the helper's module in this package.
    """

    def __init__(self, request: dict[str, Any], helper: str = "copy_worker") -> None:
        self._request = request
        self._helper = helper
        self._process: asyncio.subprocess.Process | None = None

    async def __aenter__(self) -> Self:
        self._process = await asyncio.create_subprocess_exec(
            *python_module(f"orch_agent.containers.{self._helper}", json.dumps(self._request)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            pass_fds=[self._request[name] for name in ("root", "namespace") if name in self._request],
            start_new_session=True,
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        if (process := self._process) is not None:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    process.kill()
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await process.communicate()  # unread output would keep its pipes open, and `wait` from returning

    async def send_archive(self, send: Callable[[bytes], Awaitable[object]]) -> None:
        """Passes the archive to `send` in chunks.

        Raises:
            RelayFailed: the helper could not create it.
        """
        assert self._process is not None
        assert self._process.stdout is not None
        while data := await self._process.stdout.read(FRAME_BYTES):
            await send(data)
        await self._check()

    async def receive_archive(self, client: ClientStream) -> None:
        """Streams the client's archive to the helper.

        Raises:
            RelayFailed: the client disconnected or stalled, or the helper could not extract the files.
        """
        assert self._process is not None
        assert self._process.stdin is not None
        try:
            async with asyncio.timeout(limit_s := defaults.STALLED_STREAM_MS / 1000) as limit:
                while (frame := await client.next_input()) is not None:
                    limit.reschedule(asyncio.get_running_loop().time() + limit_s)
                    kind = frame.WhichOneof("input")
                    if kind == "data":
                        self._process.stdin.write(frame.data)
                        await self._process.stdin.drain()
                    elif kind == "end_of_data":
                        self._process.stdin.close()
                        await self._check()
                        return
        except TimeoutError as error:
            raise RelayFailed("CANCELLED", "the copy has stalled; the files received so far were kept") from error
        except (BrokenPipeError, ConnectionResetError):
            await self._check()
            return
        raise RelayFailed("CANCELLED", "the client disconnected during the copy; the files received so far were kept")

    async def _check(self) -> None:
        assert self._process is not None
        assert self._process.stderr is not None
        stderr = await self._process.stderr.read(MAX_STDERR_BYTES)
        code = await self._process.wait()
        if code == 0:
            return
        if code == -signal.SIGKILL:
            raise RelayFailed(
                "RESOURCE_EXHAUSTED",
                "the copy was killed because the task ran out of memory or exited; files in /dev/shm or a tmpfs "
                "count against the task's memory limit and its quota: copy less, or raise them",
            )
        try:
            failure = json.loads(stderr)
        except ValueError as error:
            text = stderr.decode(errors="replace")[-500:]
            raise RelayFailed("INTERNAL", f"the copy process exited with status {code}: {text}") from error
        raise RelayFailed(str(failure["code"]), str(failure["error"]))
