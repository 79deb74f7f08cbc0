"""Splits container output into batches that fit into one gRPC message, however long the lines are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from orch_proto import defaults
from orch_proto.node_pb2 import LogLine, LogLines

_BATCH_LINES: Final = 500


def log_batches(lines: Iterable[LogLine]) -> Iterator[LogLines]:
    """Groups lines in order. A batch ends with the line that takes it to `LOG_BATCH_BYTES`."""
    batch: list[LogLine] = []
    size = 0
    for line in lines:
        batch.append(line)
        size += len(line.line)
        if len(batch) == _BATCH_LINES or size >= defaults.LOG_BATCH_BYTES:
            yield LogLines(lines=batch)
            batch, size = [], 0
    if batch:
        yield LogLines(lines=batch)
