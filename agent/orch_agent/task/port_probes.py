"""Makes one HTTP or TCP health check. Every role can read its output, so that never quotes what the task sent."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from orch_agent.task.connections import describe_failure
from orch_runtime.errors import SHORTAGES

#: Connects to a port of one task. Raises OSError.
Connector = Callable[[int], Awaitable[socket.socket]]
#: These bound the work for a server that floods or drips.
_MAX_READS: Final = 32
_READ_BYTES: Final = 4096
#: After this many reads, a pause follows each short one, so that small pieces of a body do not use up the reads.
_PROMPT_READS: Final = 12
_PAUSE_S: Final = 0.02
#: How long the rest of a response may take. Many servers log an error if the client leaves before its end.
_BODY_WAIT_S: Final = 0.5
#: A stall of the agent uses up one of this many parts of a timeout.
_TIMEOUT_STEPS: Final = 10
#: The final status line, after any interim responses (RFC 9112, section 4).
_STATUS: Final = re.compile(rb"(?:HTTP/1\.1 1\d\d[^\r\n]*\r\n(?:[^\r\n]+\r\n)*\r\n)*HTTP/1\.[01] ([2-9]\d\d)\s")


async def probe_port(connect: Connector, port: int, path: str, timeout_s: float) -> tuple[bool, str]:
    """Returns whether a check passed, and one line about it. Without a `path`, it only connects.

    Raises:
        OSError: the node lacks the resources for the check.
    """
    if not port:
        return False, f"the port is unknown, because the image was not available at the deploy: write PORT{path}"
    status = 0
    try:
        async with _timeout_without_stalls(timeout_s) as deadline:
            with await connect(port) as connection:
                if not path:
                    return True, f"port {port} accepts connections"
                loop = asyncio.get_running_loop()
                received = b""
                headers = f"Host: localhost:{port}\r\nUser-Agent: orch-health\r\nAccept: */*\r\nConnection: close\r\n"
                await loop.sock_sendall(connection, f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
                for number in range(_MAX_READS):
                    if not (data := await loop.sock_recv(connection, _READ_BYTES)):
                        break
                    if not status:
                        received = (received + data)[:_READ_BYTES]
                        if match := _STATUS.match(received):
                            status = int(match[1])
                            deadline.reschedule(loop.time() + min(timeout_s, _BODY_WAIT_S))
                    elif number >= _PROMPT_READS and len(data) < _READ_BYTES:
                        await asyncio.sleep(_PAUSE_S)
        failure = f"port {port} did not answer with HTTP"
    except TimeoutError:
        failure = f"port {port} did not answer within {timeout_s:g} s"
    except OSError as error:
        if error.errno in SHORTAGES:
            raise
        failure = describe_failure(error, port)
    if not status:
        return False, failure
    # The status decides, even if the rest of the response was late or cut off.
    return 200 <= status < 400, f"GET {path} on port {port} returned status {status}"


@asynccontextmanager
async def _timeout_without_stalls(timeout_s: float) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, but counts down in steps, so that a task is not blamed while the agent stands still."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def count_down(steps: int) -> None:
        nonlocal timer
        if steps:
            timer = loop.call_later(timeout_s / _TIMEOUT_STEPS, count_down, steps - 1)
        elif not deadline.expired():
            deadline.reschedule(loop.time())

    async with asyncio.timeout(None) as deadline:
        timer = loop.call_later(timeout_s / _TIMEOUT_STEPS, count_down, _TIMEOUT_STEPS - 1)
        try:
            yield deadline
        finally:
            timer.cancel()
