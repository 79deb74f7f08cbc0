"""Limits the calls, builds and waiting time that one buildx client can cost the gateway."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from orch import ResourceExhausted, Unavailable
from orch_proto import defaults


class ClientLimits:
    """The limits on open calls and concurrent builds that one client's connections share."""

    def __init__(self) -> None:
        self._open_calls = 0
        self.builds = asyncio.Semaphore(defaults.BUILDX_BUILDS)

    @contextmanager
    def open_call(self) -> Iterator[None]:
        """Counts a call or a session as open during the block, or raises `ResourceExhausted` at the limit."""
        if self._open_calls >= defaults.BUILDX_CALLS:
            why = f"this client has {defaults.BUILDX_CALLS} calls and sessions open, which is the limit"
            raise ResourceExhausted("cannot serve buildx", why, "build fewer images at once")
        self._open_calls += 1
        try:
            yield
        finally:
            self._open_calls -= 1


@asynccontextmanager
async def waiting_for(what: str) -> AsyncIterator[None]:
    """Puts a timeout on a block that waits for buildx, and raises `Unavailable` when it expires.

    `what` names the awaited thing in the error message.
    """
    try:
        async with asyncio.timeout(defaults.BUILDX_SILENCE_MS / 1000):
            yield
    except TimeoutError:
        why = f"the gateway has waited {defaults.BUILDX_SILENCE_MS // 1000} s for {what}"
        raise Unavailable("buildx does not respond", why, "build again") from None
