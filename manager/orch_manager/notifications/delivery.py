"""Runs the notification sender in a child process, to keep Apprise and foreign servers out of the manager."""

import asyncio
import json
from dataclasses import dataclass
from typing import Final, Literal

from orch_manager.children import run_child
from orch_proto.defaults import NOTIFY_SEND_TIMEOUT_MS
from orch_proto.objects_pb2 import Notification

#: The exit status of a sender whose message was refused permanently.
REFUSED_STATUS: Final = 3


@dataclass(frozen=True, slots=True)
class SendResult:
    """The outcome of one attempt to check a receiver's URL or to deliver to it."""

    #: Why the URL is not valid or the delivery has failed. Empty on success.
    error: str = ""
    #: Whether the provider has refused this message permanently, so that sending it again would be useless.
    is_refused: bool = False


async def run_sender(action: Literal["check", "send", "heartbeat"], url: str, message: Notification) -> SendResult:
    """Runs a child process that checks a receiver's URL, or sends it a notification or a heartbeat."""
    request = {"action": action, "url": url, "title": message.title, "body": message.body, "kind": message.type}
    try:
        async with asyncio.timeout(NOTIFY_SEND_TIMEOUT_MS / 1000):
            status, output = await run_child(f"{__package__}.sender", json.dumps(request).encode())
    except TimeoutError:
        return SendResult("the delivery took too long")
    except OSError as error:
        return SendResult(f"the sending process failed: {error.strerror}")
    if status not in (0, REFUSED_STATUS):
        return SendResult(f"the sending process failed with status {status}")
    return SendResult(output.decode().strip(), is_refused=status == REFUSED_STATUS)
