"""Shares a limited number of permits so that no client can take them all."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager


class FairPermits:
    """A concurrency limit of `limit` permits, shared fairly between named clients. It refuses rather than waits.

    The client "" represents the administrators and the cluster itself, and a quarter of the permits is reserved for it.
    Of the remaining permits, each other client may take up to half of those that no one else is using.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._held: Counter[str] = Counter()

    @contextmanager
    def acquire(self, client: str, refusal: Exception) -> Iterator[None]:
        """Takes one permit for `client` during the block, or raises `refusal` if the client may not have another."""
        must_stay_free = self.limit // 4 + self._held[client] if client else 0
        if self.limit - self._held.total() <= must_stay_free:
            raise refusal
        self._held[client] += 1
        try:
            yield
        finally:
            self._held -= Counter([client])  # Subtracting a counter also drops a client that holds nothing.
