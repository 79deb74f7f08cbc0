"""Merges the logs of several tasks in timestamp order."""

import heapq
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Final

from orch_proto import defaults
from orch_proto.node_pb2 import LogLine

_CHUNK_LINES: Final = 500


async def merge_by_time(
    streams: Sequence[AsyncIterator[list[LogLine]]], starts_ns: Sequence[int]
) -> AsyncGenerator[list[LogLine]]:
    """Merges streams of log lines by timestamp, and yields the lines in chunks, oldest first.

    `starts_ns` has the earliest time of each stream. A stream is not read before the merge reaches that time, so only
    tasks that ran at the same time have an open file and a chunk in memory.
    """
    # A heap with an item for each stream: the time of its next line, the stream's index, that line's position in the
    # stream's current chunk, and the chunk.
    heads: list[tuple[int, int, int, list[LogLine]]] = [
        (at_ns, number, 0, []) for number, at_ns in enumerate(starts_ns)
    ]
    heapq.heapify(heads)

    async def push(number: int, position: int, lines: list[LogLine]) -> None:
        """Pushes a stream's next line onto the heap. ``position`` is an index into its current chunk."""
        while position == len(lines):
            following = await anext(streams[number], None)
            if following is None:
                return
            position = 0
            lines = following
        heapq.heappush(heads, (lines[position].timestamp_unix_ns, number, position, lines))

    chunk: list[LogLine] = []
    size_bytes = 0
    while heads:
        _, number, position, lines = heapq.heappop(heads)
        if not lines:
            await push(number, 0, [])
            continue
        chunk.append(lines[position])
        size_bytes += len(lines[position].line)
        await push(number, position + 1, lines)
        if len(chunk) == _CHUNK_LINES or size_bytes >= defaults.RELAY_CHUNK_BYTES:
            yield chunk
            chunk = []
            size_bytes = 0
    if chunk:
        yield chunk
