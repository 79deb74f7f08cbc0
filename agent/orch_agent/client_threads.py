"""Runs the blocking calls of each client and each stack in its own threads, so that they delay nobody else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar, TypeVarTuple
from weakref import WeakValueDictionary

from orch_proto import defaults
from orch_proto.objects_pb2 import Task

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")
#: How long a pool outlives a call. Without this, each task of a deploy would make the loop wait for a new thread.
_LINGER_S: Final = 2.0
#: The threads of a pool exit when the last reference to it is dropped.
_pools: Final[WeakValueDictionary[str, ThreadPoolExecutor]] = WeakValueDictionary()


async def run_for_client(client: str, function: Callable[[], _T]) -> _T:
    """Runs a function once one of the client's threads is free."""
    pool = _pools.setdefault(client, ThreadPoolExecutor(defaults.CLIENT_THREADS, "client"))
    loop = asyncio.get_running_loop()
    loop.call_later(_LINGER_S, lambda _pool: None, pool)
    # A cancelled call keeps running. It must keep its pool alive, or the client would get fresh threads.
    return await loop.run_in_executor(pool, lambda _pool: function(), pool)


async def run_for_stack(task: Task, function: Callable[[*_Arguments], _T], *arguments: *_Arguments) -> _T:
    """Runs a function on files that a task's container controls. It decides how long it takes.

    A team's stacks count as one. Any other service or container outside a stack counts as a stack of its own.
    """
    return await run_for_client(f"stack {task.team or task.stack_id or task.service_id}", lambda: function(*arguments))


async def run_to_the_end(work: Callable[[], _T]) -> _T:
    """Runs a function in a thread. A cancellation waits for it, so that the clean-up finds all that it has created."""
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        await asyncio.gather(asyncio.shield(running), return_exceptions=True)
        raise
