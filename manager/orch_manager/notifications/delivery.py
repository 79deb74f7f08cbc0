"""Runs the notification sender in a child process, to keep Apprise and foreign servers out of the manager."""

from __future__ import annotations

import asyncio
import json
from typing import Literal

from orch_manager.children import run_child
from orch_proto.defaults import NOTIFY_SEND_TIMEOUT_MS
from orch_proto.objects_pb2 import Notification


async def run_sender(action: Literal["check", "send", "heartbeat"], url: str, message: Notification) -> str:
    """Runs a child process that checks a receiver's URL, or sends it a notification or a heartbeat.

    Returns why the URL is not valid or the delivery has failed, or an empty string on success.
    """
    request = {"action": action, "url": url, "title": message.title, "body": message.body, "kind": message.type}
    try:
        async with asyncio.timeout(NOTIFY_SEND_TIMEOUT_MS / 1000):
            status, output = await run_child(f"{__package__}.sender", json.dumps(request).encode())
    except TimeoutError:
        return "the delivery took too long"
    except OSError as error:
        return f"the sending process failed: {error.strerror}"
    return f"the sending process failed with status {status}" if status else output.decode().strip()
