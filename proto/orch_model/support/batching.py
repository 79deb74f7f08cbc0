"""Splits items into batches of limited size."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from orch_proto import defaults

_T = TypeVar("_T")


def by_size(
    items: Iterable[_T], size_of: Callable[[_T], int], limit_bytes: int = defaults.BATCH_BYTES
) -> Iterator[list[_T]]:
    """Yields the items in order, in batches of at most `limit_bytes`. A larger item is a batch of its own."""
    batch: list[_T] = []
    total_bytes = 0
    for item in items:
        size_bytes = size_of(item)
        if batch and total_bytes + size_bytes > limit_bytes:
            yield batch
            batch, total_bytes = [], 0
        batch.append(item)
        total_bytes += size_bytes
    if batch:
        yield batch
