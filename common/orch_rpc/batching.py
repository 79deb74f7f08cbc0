"""Splits items into batches that fit into one gRPC message."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from orch_proto import defaults
from orch_proto.node_pb2 import LogLine, LogLines

_BATCH_LINES: Final = 500


def by_size[T](
    items: Iterable[T], size_of: Callable[[T], int], limit_bytes: int = defaults.BATCH_BYTES
) -> Iterator[list[T]]:
    """Yields the items in order, in batches of at most `limit_bytes`. A larger item is a batch of its own."""
    batch: list[T] = []
    total_bytes = 0
    for item in items:
        size_bytes = size_of(item)
        if batch and total_bytes + size_bytes > limit_bytes:
            yield batch
            batch = []
            total_bytes = 0
        batch.append(item)
        total_bytes += size_bytes
    if batch:
        yield batch


def log_batches(lines: Iterable[LogLine]) -> Iterator[LogLines]:
    """Groups log lines, in order, into `LogLines` messages.

    A batch ends when it has `_BATCH_LINES` lines, or with the line that brings its size to `LOG_BATCH_BYTES` or more.
    """
    batch: list[LogLine] = []
    size = 0
    for line in lines:
        batch.append(line)
        size += len(line.line)
        if len(batch) == _BATCH_LINES or size >= defaults.LOG_BATCH_BYTES:
            yield LogLines(lines=batch)
            batch = []
            size = 0
    if batch:
        yield LogLines(lines=batch)
