"""Handles slow and busy registries.

A transfer is aborted when its rate is too low, regardless of its total duration. Requests to a busy registry are
retried after the delay that it asks for, within an overall time limit.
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
#: The minimum number of bytes that must arrive in each `WINDOW_S`. Even a 10 kbit/s link exceeds it.
WINDOW_BYTES_MIN = 64 * 1024


#: The total time that one pull or push waits for a busy registry.
BUSY_WAIT_S = 120.0
_BUSY_FIRST_S = 1.0
_DRAIN_BYTES_MAX = 64 * 1024
_SECONDS_DIGITS = 10


class TooSlow(OSError):  # noqa: N818
    """Raised when a download receives fewer than `WINDOW_BYTES_MIN` bytes in `WINDOW_S` seconds."""


def iter_body(
    response: urllib3.BaseHTTPResponse, max_bytes: int, now_s: Callable[[], float] = time.monotonic
) -> Iterator[bytes]:
    """Yields up to `max_bytes` of a response body as it arrives.

    Raises:
        TooSlow: the transfer rate is too low.
    """
    left = max_bytes
    received = 0
    since_s = now_s()
    while left:
        data = response.read1(min(CHUNK_BYTES, left))
        if not data:
            return
        left -= len(data)
        received += len(data)
        yield data
        if now_s() - since_s >= WINDOW_S:
            if received < WINDOW_BYTES_MIN:
                raise TooSlow(f"only {received} bytes arrived in {WINDOW_S:g} s")
            received = 0
            since_s = now_s()


def release_response(response: urllib3.BaseHTTPResponse) -> None:
    """Drains a response so that its connection can be reused, or closes it if too much data remains."""
    received = 0
    with contextlib.suppress(urllib3.exceptions.HTTPError, OSError):
        for data in iter_body(response, _DRAIN_BYTES_MAX):
            received += len(data)
        if received < _DRAIN_BYTES_MAX:
            response.release_conn()
            return
    response.close()


def retry_after_s(header: str) -> float:
    """Parses a Retry-After header (RFC 9110, 10.2.3) into seconds. Returns 0 if it is missing or invalid."""
    if header.isdecimal() and len(header) < _SECONDS_DIGITS:
        return float(header)
    try:
        return max((parsedate_to_datetime(header) - datetime.now(UTC)).total_seconds(), 0.0)
    except ValueError, TypeError, OverflowError:
        return 0.0


class BusyBackoff:
    """Exponential backoff for a busy registry, with a limit on the total delay.

    Args:
        limit_s: the maximum total delay; 0 disables retries.
        stop: interrupts a delay when set.
        progress: receives a progress message before each delay.
    """

    def __init__(
        self,
        limit_s: float = 0.0,
        stop: threading.Event | None = None,
        progress: Callable[[str], None] = lambda _text: None,
    ) -> None:
        self._left_s = limit_s
        self._next_s = _BUSY_FIRST_S
        self._stop = stop or threading.Event()
        self._progress = progress

    def wait(self, busy: RegistryBusy) -> bool:
        """Sleeps before retrying a request to a busy registry, and returns whether to retry.

        The delay is the registry's Retry-After, or else the next step of the backoff. Returns False if the delay would
        exceed the total limit, or if `stop` is set.
        """
        wait_s = busy.retry_after_s or self._next_s
        if wait_s > self._left_s:
            return False
        self._left_s -= wait_s
        self._next_s *= 2
        self._progress(f"the registry is busy; retrying in {wait_s:g} s")
        return not self._stop.wait(wait_s)
