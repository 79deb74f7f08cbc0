"""Work in the network namespace of a task, in a thread of its own: entering one concerns the calling thread alone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from orch_kernel.process import CLONE_NEWNET, setns

T = TypeVar("T")


async def run_inside(namespace: Path, work: Callable[[], T]) -> T:
    """Runs ``work`` in the namespace mounted at a path; sockets and threads that it makes belong there too.

    Raises:
        OSError, KernelError: the namespace is not there.
    """

    def enter_and_work() -> T:
        with namespace.open("rb") as handle:
            setns(handle.fileno(), CLONE_NEWNET)
        return work()

    # The thread ends with the work, so that nobody else's work ever gets into the namespace.
    thread = ThreadPoolExecutor(1, "namespace")
    try:
        return await asyncio.get_running_loop().run_in_executor(thread, enter_and_work)
    finally:
        thread.shutdown(wait=False)
