"""Injectable sources of time and randomness, which let simulations run deterministically."""

import random
import time
from typing import Protocol

from orch_model.ids import new_id
from orch_support.clock import now_unix_ms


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
        return now_unix_ms()

    def monotonic_s(self) -> float:
        """Returns monotonic seconds."""
        return time.monotonic()


class IdSource:
    """A generator of random object IDs and jitter."""

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng or random.SystemRandom()

    def new(self) -> str:
        """Returns a new ID."""
        return new_id(self._rng)

    def uniform(self, low: float, high: float) -> float:
        """Returns a random number between `low` and `high`."""
        return self._rng.uniform(low, high)
