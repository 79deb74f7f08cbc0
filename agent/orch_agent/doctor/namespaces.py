"""Runs a function in a task's network namespace. It uses a dedicated thread, because setns affects one thread."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from orch_kernel.process import CLONE_NEWNET, setns


async def run_inside[T](namespace: Path, work: Callable[[], T]) -> T:
    """Runs ``work`` in a new thread, inside the network namespace that is mounted at the given path.

    Sockets and threads that ``work`` creates inherit the namespace.

    Raises:
        OSError, KernelError: the namespace does not exist.
    """

    def enter_and_work() -> T:
        with namespace.open("rb") as handle:
            setns(handle.fileno(), CLONE_NEWNET)
        return work()

    # The thread is never reused, so unrelated work cannot end up in the namespace.
    thread = ThreadPoolExecutor(1, "namespace")
    try:
        return await asyncio.get_running_loop().run_in_executor(thread, enter_and_work)
    finally:
        thread.shutdown(wait=False)
