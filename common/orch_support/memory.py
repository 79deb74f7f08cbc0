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

#: The first two `gc` thresholds: the net allocations between collections of the youngest generation, and the number of
#: such collections before one of the middle generation.
_YOUNG_THRESHOLDS: Final = (1000, 1)
_NEVER: Final = 2**31 - 1
_CHECK_PERIOD_S: Final = 600.0
#: The factors by which the resident memory, or the number of Python's allocated blocks, may grow before a full
#: collection.
_PAGE_GROWTH: Final = 1.25
_BLOCK_GROWTH: Final = 1.05
_M_ARENA_MAX: Final = -8  # glibc's malloc.h


def share_heap() -> None:
    """Limits glibc's malloc to one arena, so that each thread can reuse the memory that others have freed.

    Call it before any threads start. See mallopt(3).
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)


def limit_collections() -> None:
    """Tunes Python's garbage collector for short pauses, by turning off automatic full collections.

    `collect_old` runs them instead. The objects that exist now, such as modules, are exempted from collection.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_YOUNG_THRESHOLDS, _NEVER)


def _resident_pages() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1])


async def collect_old(period_s: float = _CHECK_PERIOD_S) -> None:
    """Periodically runs a full garbage collection if the process's memory has grown, until it is cancelled.

    It watches two measures. Resident memory rarely falls after a collection, so its threshold keeps rising. The number
    of allocated blocks does fall, but would miss a few large reference cycles.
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
