"""The manager frees old cycles, although the collector never runs a full collection automatically."""

import subprocess
import sys

PROGRAM = """
import asyncio, gc, weakref
from orch_support.memory import collect_old, limit_collections

class Cycle:
    def __init__(self):
        self.itself, self.data = self, b"x" * 50_000_000

async def main():
    limit_collections()
    collecting = asyncio.create_task(collect_old(0.01))
    await asyncio.sleep(0)
    cycle = Cycle()
    gc.collect(1)
    freed, cycle = weakref.ref(cycle), None
    kept = [[] for _ in range(300_000)]
    assert freed() is not None, "growth alone caused a full collection"
    while freed() is not None:
        await asyncio.sleep(0.01)

asyncio.run(main())
"""
IN_FREED_MEMORY = """
import asyncio, gc, weakref
from orch_support.memory import collect_old, limit_collections

class Cycle:
    def __init__(self):
        self.itself = self

async def main():
    limit_collections()
    scattered = [[] for _ in range(500_000)][::1000]
    collecting = asyncio.create_task(collect_old(0))
    await asyncio.sleep(0)
    for _ in range(3):
        cycles = [Cycle() for _ in range(20_000)]
        gc.collect(1)
        freed, cycles = weakref.ref(cycles[0]), None
        await asyncio.sleep(0)
        assert freed() is None
    collections = gc.get_stats()[2]
    await asyncio.sleep(0.05)
    assert gc.get_stats()[2] == collections, "a process that does not grow was paused"

asyncio.run(main())
"""


def test_an_old_cycle_is_freed_once_the_process_has_grown() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)


def test_old_cycles_are_freed_before_they_fill_the_memory_that_was_freed_earlier() -> None:
    """Otherwise, each collection would need a larger process than the one before."""
    subprocess.run([sys.executable, "-c", IN_FREED_MEMORY], check=True, timeout=60)
