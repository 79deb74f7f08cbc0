"""How long registries are waited for.

One that answers in drops is given up: by how little comes in a while, not by how long all of it takes. One that has no
time now is asked again, when it says, as long as that is soon.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import urllib3

from orch_images.digests import CHUNK_BYTES
from orch_images.registry.errors import RegistryBusy

WINDOW_S = 60.0
#: In each window; a line of 10 kbit/s brings more.
LEAST_BYTES = 64 * 1024


#: How long one pull or push waits in all for a registry that has no time.
BUSY_WAIT_S = 120.0
_BUSY_FIRST_S = 1.0
_REST_BYTES = 64 * 1024
_SECONDS_DIGITS = 10


class TooSlow(OSError):  # noqa: N818 -- it says it all
    """Raised where less than `LEAST_BYTES` came in a window."""


def steadily(
    answer: urllib3.BaseHTTPResponse, at_most_bytes: int, now_s: Callable[[], float] = time.monotonic
) -> Iterator[bytes]:
    """The body of an answer, in pieces as they come, until its end or so many bytes.

    Raises:
        TooSlow: it comes in drops.
    """
    left, came, since_s = at_most_bytes, 0, now_s()
    while left and (data := answer.read1(min(CHUNK_BYTES, left))):
        left -= len(data)
        came += len(data)
        yield data
        if now_s() - since_s >= WINDOW_S:
            if came < LEAST_BYTES:
                raise TooSlow(f"no more than {came} bytes came in {WINDOW_S:g} s")
            came, since_s = 0, now_s()


def let_go(answer: urllib3.BaseHTTPResponse) -> None:
    """Have done with an answer: its connection is used again, unless the registry goes on and on."""
    came = 0
    with contextlib.suppress(urllib3.exceptions.HTTPError, OSError):
        for data in steadily(answer, _REST_BYTES):
            came += len(data)
        if came < _REST_BYTES:
            answer.release_conn()
            return
    answer.close()


def retry_after_s(header: str) -> float:
    """When a registry wants to be asked again, by its Retry-After (RFC 9110, 10.2.3); 0: it does not say."""
    if header.isdecimal() and len(header) < _SECONDS_DIGITS:
        return float(header)
    try:
        return max((parsedate_to_datetime(header) - datetime.now(UTC)).total_seconds(), 0.0)
    except (ValueError, TypeError, OverflowError):
        return 0.0


class Patience:
    """Waits for registries that have no time, within a bound for all waits together.

    Args:
        limit_s: that bound; 0: not at all.
        stop: ends a wait.
        tell: is told of each.
    """

    def __init__(
        self,
        limit_s: float = 0.0,
        stop: threading.Event | None = None,
        tell: Callable[[str], None] = lambda _text: None,
    ) -> None:
        self._left_s = limit_s
        self._next_s = _BUSY_FIRST_S
        self._stop = stop or threading.Event()
        self._tell = tell

    def wait(self, busy: RegistryBusy) -> bool:
        """Wait as long as the registry wants, or a little longer each time; False if that is too long."""
        wait_s = busy.retry_after_s or self._next_s
        if wait_s > self._left_s:
            return False
        self._left_s -= wait_s
        self._next_s *= 2
        self._tell(f"the registry has no time now; it is asked again in {wait_s:g} s")
        return not self._stop.wait(wait_s)
