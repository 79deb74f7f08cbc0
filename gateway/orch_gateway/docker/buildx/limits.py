"""Limits the calls, memory, builds and waiting time that one buildx client can cost the gateway."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from orch import ResourceExhausted, Unavailable
from orch_proto import defaults


class Budget:
    """A fixed amount of a resource, such as memory or open calls, that one client's builds share.

    `why` and `advice` go into the error that is raised when the budget is exhausted.
    """

    def __init__(self, amount: int, why: str, advice: str) -> None:
        self._left = amount
        self._error = ("cannot serve buildx", why, advice)

    def take(self, amount: int) -> None:
        """Takes `amount` from the budget, or raises `ResourceExhausted` if too little is left."""
        if amount > self._left:
            raise ResourceExhausted(*self._error)
        self._left -= amount

    def give_back(self, amount: int) -> None:
        """Adds an amount that was taken earlier back to the budget."""
        self._left += amount

    @contextmanager
    def reserving(self, amount: int) -> Iterator[None]:
        """Takes `amount` from the budget for the duration of the block, or raises `ResourceExhausted`."""
        self.take(amount)
        try:
            yield
        finally:
            self.give_back(amount)


class ClientLimits:
    """The limits on open calls, memory and concurrent builds that one client's connections share."""

    def __init__(self) -> None:
        self.calls = Budget(
            defaults.BUILDX_CALLS,
            f"this client has {defaults.BUILDX_CALLS} calls and sessions open, which is the limit",
            "build fewer images at once",
        )
        self.memory_bytes = Budget(
            defaults.BUILDX_MEMORY_BYTES,
            f"this client's requests and lists of files need more than {defaults.BUILDX_MEMORY_BYTES >> 20} MiB",
            "exclude unneeded files in .dockerignore, or build fewer images at once",
        )
        self.builds = asyncio.Semaphore(defaults.BUILDX_BUILDS)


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
