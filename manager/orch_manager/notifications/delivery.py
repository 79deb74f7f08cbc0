"""Runs the sender, which keeps Apprise and foreign servers out of the manager's process."""

from __future__ import annotations

import asyncio
import json
import sys
from asyncio.subprocess import DEVNULL, PIPE
from contextlib import suppress
from typing import Final, Literal

from orch_proto.defaults import NOTIFY_SEND_TIMEOUT_MS
from orch_proto.objects_pb2 import Notification

#: Neither the current directory (-P) nor PYTHONPATH (-E) can change what runs.
_COMMAND: Final = (sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m", f"{__package__}.sender")


async def run_sender(action: Literal["check", "send", "heartbeat"], url: str, message: Notification) -> str:
    """Returns why a URL is not valid or a delivery has failed, or an empty string."""
    request = {"action": action, "url": url, "title": message.title, "body": message.body, "kind": message.type}
    try:
        process = await asyncio.create_subprocess_exec(*_COMMAND, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, cwd="/")
    except OSError as error:
        return f"the sending process cannot start: {error.strerror}"
    try:
        async with asyncio.timeout(NOTIFY_SEND_TIMEOUT_MS / 1000):
            output, _ = await process.communicate(json.dumps(request).encode())
    except TimeoutError:
        return "the delivery took too long"
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        return f"the sending process failed with status {process.returncode}"
    return output.decode().strip()
