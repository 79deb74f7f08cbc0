"""Joins the output of several tasks, each in order of time, into one in order of time."""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Sequence
from typing import Final

from orch_proto.node_pb2 import LogLine

_CHUNK_LINES: Final = 500


async def in_order(streams: Sequence[AsyncIterator[list[LogLine]]]) -> AsyncIterator[list[LogLine]]:
    """The lines of all streams, the oldest first. Of each stream one chunk is held."""
    heads: list[tuple[int, int, int, list[LogLine]]] = []

    async def push(number: int, position: int, lines: list[LogLine]) -> None:
        """The next line of a stream; ``position`` is in the chunk that is held."""
        while position == len(lines):
            following = await anext(streams[number], None)
            if following is None:
                return
            position, lines = 0, following
        heapq.heappush(heads, (lines[position].timestamp_unix_ns, number, position, lines))

    for number in range(len(streams)):
        await push(number, 0, [])
    chunk: list[LogLine] = []
    while heads:
        _, number, position, lines = heapq.heappop(heads)
        chunk.append(lines[position])
        await push(number, position + 1, lines)
        if len(chunk) == _CHUNK_LINES:
            yield chunk
            chunk = []
    if chunk:
        yield chunk
