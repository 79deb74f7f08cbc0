"""Runs one HTTP or TCP health probe against a task's port.

Users of every role can read a probe's output, so the output never quotes the task's response.
"""

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from orch_agent.task.connections import describe_failure
from orch_runtime.errors import EXHAUSTION_ERRNOS

#: A function that connects to a given port of one task, and raises OSError on failure.
type Connector = Callable[[int], Awaitable[socket.socket]]
#: The number and size of the reads, which limit the work for a server that floods or trickles its response.
_MAX_READS: Final = 32
_READ_BYTES: Final = 4096
#: After this many reads, each short read is followed by a pause, so that a body in small pieces does not use up all the
#: reads.
_PROMPT_READS: Final = 12
_PAUSE_S: Final = 0.02
#: How long to wait for the rest of a response after its status line. Many servers log an error if the client
#: disconnects before the end.
_BODY_WAIT_S: Final = 0.5
#: The number of steps in which a probe's timeout counts down. A stall of the agent uses up only one step.
_TIMEOUT_STEPS: Final = 10
#: The final status line, after any interim responses (RFC 9112, section 4).
_STATUS: Final = re.compile(rb"(?:HTTP/1\.1 1\d\d[^\r\n]*\r\n(?:[^\r\n]+\r\n)*\r\n)*HTTP/1\.[01] ([2-9]\d\d)\s")


async def probe_port(connect: Connector, port: int, path: str, timeout_s: float) -> tuple[bool, str]:
    """Runs one HTTP health probe of `path` on a task's port, or only a TCP connect if `path` is empty.

    Returns:
        Whether the probe passed, and a line that describes the result. An HTTP status from 200 to 399 passes.

    Raises:
        OSError: the node lacks the resources for the probe.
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
        if error.errno in EXHAUSTION_ERRNOS:
            raise
        failure = describe_failure(error, port)
    if not status:
        return False, failure
    # The status decides, even if the rest of the response was late or cut off.
    return 200 <= status < 400, f"GET {path} on port {port} returned status {status}"


@asynccontextmanager
async def _timeout_without_stalls(timeout_s: float) -> AsyncIterator[asyncio.Timeout]:
    """A variant of `asyncio.timeout` that mostly ignores the time during which the agent's event loop is stalled.

    The timeout counts down in steps, and a stall uses up only one step. So a task does not fail its health check
    because the agent was slow.
    """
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
