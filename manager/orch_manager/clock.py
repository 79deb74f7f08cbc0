"""Injectable sources of time and randomness, which let simulations run deterministically."""

from __future__ import annotations

import random
import time
from typing import Final, Protocol


class Clock(Protocol):
    """A source of wall-clock and monotonic time."""

    def unix_ms(self) -> int:
        """Returns milliseconds since the epoch, for timestamps in stored objects."""
        ...

    def monotonic_s(self) -> float:
        """Returns monotonic seconds, for timeouts."""
        ...


class SystemClock:
    """The host's clock."""

    def unix_ms(self) -> int:
        """Returns milliseconds since the epoch."""
        return time.time_ns() // 1_000_000

    def monotonic_s(self) -> float:
        """Returns monotonic seconds."""
        return time.monotonic()


_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
#: 25 base-36 digits hold 129 bits, as in Swarm.
ID_LENGTH: Final = 25


class IdSource:
    """A generator of random object IDs and jitter."""

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng or random.SystemRandom()

    def new(self) -> str:
        """Returns a new ID."""
        return "".join(self._rng.choices(_DIGITS, k=ID_LENGTH))

    def uniform(self, low: float, high: float) -> float:
        """Returns a random number between `low` and `high`."""
        return self._rng.uniform(low, high)
