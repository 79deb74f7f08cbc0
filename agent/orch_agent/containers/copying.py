"""Copies files into and out of a running container (`orch cp`) with a helper process."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from contextlib import suppress
from typing import Self

from orch_agent.client_stream import ClientStream
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import RelayFailed
from orch_kernel.interpreter import python_module
from orch_proto import node_pb2 as calls
from orch_runtime import names
from orch_runtime.protocol import STATUS_PAUSED, STATUS_RUNNING

FRAME_BYTES = 128 * 1024
EXIT_TIMEOUT_S = 5.0
MAX_STDERR_BYTES = 65536


async def open_root(container_id: str, supervisor: SupervisorConnection) -> int:
    """Opens the container's root directory, as seen from its mount namespace, and returns the descriptor.

    Raises:
        RelayFailed: the container is not running.
    """
    pid = await _container_pid(container_id, supervisor)
    try:
        root = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise RelayFailed("FAILED_PRECONDITION", "the container has just exited; check it with orch ps -a") from error
    same = False
    try:
        # Check again: the PID may have been reused before it was opened.
        same = await _container_pid(container_id, supervisor) == pid
    finally:
        if not same:
            os.close(root)
    if not same:
        raise RelayFailed("FAILED_PRECONDITION", "the container has just exited; check it with orch ps -a")
    return root


async def _container_pid(container_id: str, supervisor: SupervisorConnection) -> int:
    state = await supervisor.call(names.OP_STATE, {"id": container_id})
    if state["status"] not in (STATUS_RUNNING, STATUS_PAUSED):
        raise RelayFailed(
            "FAILED_PRECONDITION", f"the container is {state['status']}; files can only be copied while it is running"
        )
    return int(state["pid"])


class Copy:
    """A copy in progress. Leaving the context kills its helper process.

    Args:
        root: a descriptor for the container's root directory. This object closes it.
        request: the request for `orch_agent.containers.copy_worker`.
    """

    def __init__(self, root: int, request: dict[str, object]) -> None:
        self._root = root
        self._request = request
        self._process: asyncio.subprocess.Process | None = None

    async def __aenter__(self) -> Self:
        try:
            self._process = await asyncio.create_subprocess_exec(
                *python_module("orch_agent.containers.copy_worker", json.dumps({**self._request, "root": self._root})),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                pass_fds=(self._root,),
                start_new_session=True,
            )
        finally:
            os.close(self._root)
        return self

    async def __aexit__(self, *_: object) -> None:
        if (process := self._process) is not None:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    process.kill()
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await process.communicate()  # unread output would keep its pipes open, and `wait` from returning

    async def send_archive(self, client: ClientStream) -> None:
        """Streams the archive to the client.

        Raises:
            RelayFailed: the helper could not create it.
        """
        assert self._process is not None
        assert self._process.stdout is not None
        while data := await self._process.stdout.read(FRAME_BYTES):
            await client.send(calls.RelayOutput(data=data))
        await self._check()

    async def receive_archive(self, client: ClientStream) -> None:
        """Streams the client's archive to the helper.

        Raises:
            RelayFailed: the client disconnected, or the helper could not extract the files.
        """
        assert self._process is not None
        assert self._process.stdin is not None
        try:
            while (frame := await client.next_input()) is not None:
                kind = frame.WhichOneof("input")
                if kind == "data":
                    self._process.stdin.write(frame.data)
                    await self._process.stdin.drain()
                elif kind == "end_of_data":
                    self._process.stdin.close()
                    await self._check()
                    return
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
