"""Merging the logs of several tasks in timestamp order."""

import asyncio
import random
from collections.abc import AsyncIterator

from orch_agent.logs.log_order import merge_by_time
from orch_proto import defaults
from orch_proto.node_pb2 import LogLine


async def _chunks(times: list[int], random_source: random.Random) -> AsyncIterator[list[LogLine]]:
    while times:
        size = random_source.randint(0, 5)  # a chunk may be empty
        yield [LogLine(timestamp_unix_ns=at_ns) for at_ns in times[:size]]
        times = times[size:]


def test_lines_of_all_tasks_are_sorted_and_none_is_lost() -> None:
    """All lines are merged in order, regardless of chunk boundaries and tasks without output."""

    async def merged(seed: int) -> tuple[list[int], list[int]]:
        random_source = random.Random(seed)
        outputs = [
            sorted(random_source.randrange(1000) for _ in range(random_source.choice((0, 3, 400)))) for _ in range(5)
        ]
        joined = merge_by_time(
            [_chunks(output, random_source) for output in outputs], [min(each, default=0) for each in outputs]
        )
        found = [line.timestamp_unix_ns async for lines in joined for line in lines]
        return found, sorted(at_ns for output in outputs for at_ns in output)

    for seed in range(20):
        found, expected = asyncio.run(merged(seed))
        assert found == expected


def test_long_lines_are_passed_on_at_once() -> None:
    async def output() -> AsyncIterator[list[LogLine]]:
        for _ in range(3):
            yield [LogLine(line=bytes(defaults.LOG_BATCH_BYTES))]

    async def lengths() -> list[int]:
        return [len(lines) async for lines in merge_by_time([output()], [0])]

    assert asyncio.run(lengths()) == [1, 1, 1]
