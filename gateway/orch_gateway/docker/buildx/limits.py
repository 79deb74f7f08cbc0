"""Limits what one client of buildx can make the gateway hold."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from orch import ResourceExhausted, Unavailable
from orch_proto import defaults


class Budget:
    """An amount that the builds of a client share. `why` and `advice` explain that it is used up."""

    def __init__(self, amount: int, why: str, advice: str) -> None:
        self._left = amount
        self._error = ("cannot serve buildx", why, advice)

    def take(self, amount: int) -> None:
        """Takes a part, or raises `ResourceExhausted`."""
        if amount > self._left:
            raise ResourceExhausted(*self._error)
        self._left -= amount

    def give_back(self, amount: int) -> None:
        """Returns what was taken."""
        self._left += amount

    @contextmanager
    def reserving(self, amount: int) -> Iterator[None]:
        """Takes a part during the block."""
        self.take(amount)
        try:
            yield
        finally:
            self.give_back(amount)


class ClientLimits:
    """The limits that all connections of a client share."""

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
    """Raises `Unavailable` if the client keeps the block waiting for too long."""
    try:
        async with asyncio.timeout(defaults.BUILDX_SILENCE_MS / 1000):
            yield
    except TimeoutError:
        why = f"the gateway has waited {defaults.BUILDX_SILENCE_MS // 1000} s for {what}"
        raise Unavailable("buildx does not respond", why, "build again") from None
