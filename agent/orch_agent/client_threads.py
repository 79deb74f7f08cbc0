"""Runs blocking calls in a separate thread pool for each client or stack, so that none can delay the others."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from weakref import WeakValueDictionary

from orch_proto import defaults
from orch_proto.objects_pb2 import Task

#: How long a pool is kept alive after a call is submitted. Without this, each task of a deploy would make the event
#: loop wait for a new thread to start.
_LINGER_S: Final = 2.0
#: The thread pools, by client and size. A pool's threads exit when the last reference to the pool is dropped.
_pools: Final[WeakValueDictionary[tuple[str, int], ThreadPoolExecutor]] = WeakValueDictionary()


async def run_for_client[T](client: str, function: Callable[[], T], *, is_cpu_bound: bool = False) -> T:
    """Runs a blocking function in the client's own thread pool, and returns its result.

    If all of that pool's threads are busy, the call waits for one. A client has a single thread for its CPU-bound
    functions. More would add no speed because of the GIL, and the event loop would wait behind all of them after each
    of its system calls.
    """
    threads = 1 if is_cpu_bound else defaults.CLIENT_THREADS
    pool = _pools.setdefault((client, threads), ThreadPoolExecutor(threads, "client"))
    loop = asyncio.get_running_loop()
    loop.call_later(_LINGER_S, lambda _pool: None, pool)
    # If the caller is cancelled, the function keeps running. It must keep its pool alive, or the client would get a new
    # pool and exceed its limit on threads.
    return await loop.run_in_executor(pool, lambda _pool: function(), pool)


async def run_for_stack[*Arguments, T](task: Task, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Runs a blocking function in the thread pool of the task's stack, and returns its result.

    Use this for work on files that the task's container controls, because the container can make such work arbitrarily
    slow.
    """
    return await run_for_client(stack_key(task), lambda: function(*arguments))


def stack_key(task: Task) -> str:
    """Returns the key under which slow work for a task waits for other such work.

    All stacks of a team share one key. Any other service or container outside a stack has a key of its own.
    """
    return f"stack {task.team or task.stack_id or task.service_id}"


def for_threads[*Arguments, T](function: Callable[[*Arguments], Coroutine[None, None, T]]) -> Callable[[*Arguments], T]:
    """Returns a blocking version of a coroutine function, which a thread can call to run it on the current loop."""
    loop = asyncio.get_running_loop()
    return lambda *arguments: asyncio.run_coroutine_threadsafe(function(*arguments), loop).result()


async def run_to_the_end[T](work: Callable[[], T]) -> T:
    """Runs a blocking function in a thread, and waits for it to finish even if the caller is cancelled.

    The cancellation is raised afterwards, so that the caller's clean-up finds everything that the function created.
    """
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        await asyncio.gather(asyncio.shield(running), return_exceptions=True)
        raise
