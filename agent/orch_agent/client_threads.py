"""Runs the blocking calls of each client in its own threads, so that they delay neither tasks nor other clients."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from orch_proto import defaults

_T = TypeVar("_T")
#: The threads of a pool exit when its last call drops the reference to it.
_pools: Final[WeakValueDictionary[str, ThreadPoolExecutor]] = WeakValueDictionary()


async def run_for_client(client: str, function: Callable[[], _T]) -> _T:
    """Runs a function once one of the client's threads is free."""
    pool = _pools.setdefault(client, ThreadPoolExecutor(defaults.CLIENT_THREADS, "client"))
    # A cancelled call keeps running. It must keep its pool alive, or the client would get fresh threads.
    return await asyncio.get_running_loop().run_in_executor(pool, lambda _pool: function(), pool)
