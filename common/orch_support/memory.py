"""Keeps the heap small, and the pauses of Python's garbage collector short.

Reference counting frees nearly everything, and collections of the young generations free the cycles that a request
leaves. A full collection visits every session and task, so it runs only if the process has grown.
"""

import asyncio
import ctypes
import gc
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

#: The net allocations between collections of the youngest generation, and how many of those precede one of the next.
_YOUNG_THRESHOLDS: Final = (1000, 1)
_NEVER: Final = 2**31 - 1
_CHECK_PERIOD_S: Final = 600.0
#: Old cycles can add this much to the resident memory, and to the number of Python's allocations.
_PAGE_GROWTH: Final = 1.25
_BLOCK_GROWTH: Final = 1.05
_M_ARENA_MAX: Final = -8  # glibc's malloc.h


def share_heap() -> None:
    """Lets every thread reuse the memory that another one has freed (mallopt(3)). Call it before threads start."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)


def limit_collections() -> None:
    """Exempts what exists now, such as modules, from collection, and leaves full collections to `collect_old`."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_YOUNG_THRESHOLDS, _NEVER)


def _resident_pages() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1])


async def collect_old(period_s: float = _CHECK_PERIOD_S) -> None:
    """Runs a full collection whenever the process has grown, until cancelled.

    Resident memory rarely falls after a collection, so its threshold keeps rising. The number of allocated blocks
    does fall, but would miss a few large cycles.
    """
    least_pages, least_blocks = _resident_pages(), sys.getallocatedblocks()
    while True:
        await asyncio.sleep(period_s)
        with suppress(OSError):  # for example, no descriptor is free
            pages, blocks = _resident_pages(), sys.getallocatedblocks()
            if pages > _PAGE_GROWTH * least_pages or blocks > _BLOCK_GROWTH * least_blocks:
                gc.collect()
                least_pages, least_blocks = _resident_pages(), sys.getallocatedblocks()
            else:
                least_pages, least_blocks = min(least_pages, pages), min(least_blocks, blocks)
