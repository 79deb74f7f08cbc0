"""Runs the sender, which keeps Apprise and foreign servers out of the manager's process."""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from subprocess import DEVNULL, Popen
from typing import Final, Literal

from orch_proto.defaults import NOTIFY_SEND_TIMEOUT_MS
from orch_proto.objects_pb2 import Notification

#: Neither the current directory (-P) nor PYTHONPATH (-E) can change what runs.
_COMMAND: Final = (sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m", f"{__package__}.sender")


async def run_sender(action: Literal["check", "send", "heartbeat"], url: str, message: Notification) -> str:
    """Returns why a URL is not valid or a delivery has failed, or an empty string."""
    request = {"action": action, "url": url, "title": message.title, "body": message.body, "kind": message.type}
    try:
        async with asyncio.timeout(NOTIFY_SEND_TIMEOUT_MS / 1000):
            status, output = await _communicate(json.dumps(request).encode())
    except TimeoutError:
        return "the delivery took too long"
    except OSError as error:
        return f"the sending process failed: {error.strerror}"
    return f"the sending process failed with status {status}" if status else output.decode().strip()


async def _communicate(request: bytes) -> tuple[int, bytes]:
    """Returns the sender's exit status and output.

    `Popen` uses vfork. The event loop would fork, which stalls a large manager and runs the fork handlers of gRPC.
    """
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            process = Popen(_COMMAND, stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=DEVNULL, cwd="/")  # noqa: ASYNC220
        try:
            ours.settimeout(0)
            await loop.sock_sendall(ours, request)
            ours.shutdown(socket.SHUT_WR)
            output = b""
            while part := await loop.sock_recv(ours, 4096):
                output += part
        finally:
            process.kill()  # if it has closed its output, it is already exiting with its own status
            status = await asyncio.to_thread(process.wait)
    return status, output
