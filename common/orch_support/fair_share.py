"""Shares a limited number of permits so that no client can take them all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager


class FairPermits:
    """Counts the permits that each client holds.

    The empty name stands for administrators and the cluster itself, and a quarter of the permits is reserved for it.
    Any other client gets half of what the others leave of the rest.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._held: Counter[str] = Counter()

    @contextmanager
    def hold(self, client: str, refusal: Exception) -> Iterator[None]:
        """Holds one permit, or raises `refusal` if the client may not have another."""
        must_stay_free = self.limit // 4 + self._held[client] if client else 0
        if self.limit - self._held.total() <= must_stay_free:
            raise refusal
        self._held[client] += 1
        try:
            yield
        finally:
            self._held -= Counter([client])  # Subtracting a counter also drops a client that holds nothing.
