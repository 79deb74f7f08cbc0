"""Tests for the log worker and its inline fast path."""

import asyncio
import threading
import time

from orch_raft.log_worker import _QUICK_S, _TRUSTED_AFTER_JOBS, LogWorker


async def in_thread(worker: LogWorker, *, slow: bool = False) -> bool:
    """Runs a brief job and returns whether it ran in the worker thread."""
    done: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def job() -> str:
        if slow:
            time.sleep(2 * _QUICK_S)
        return threading.current_thread().name

    worker.submit(job, lambda name, _error: done.set_result(name), brief=True)
    assert not done.done(), "who submits is told later, never inside its own call"
    async with asyncio.timeout(5):
        return await done == "raft-log-test"


async def learn(worker: LogWorker) -> None:
    """Runs fast jobs until one runs inline. This can take several attempts on a busy machine."""
    for _ in range(50 * _TRUSTED_AFTER_JOBS):
        if not await in_thread(worker):
            return
    raise AssertionError("never done on the loop")


def test_brief_jobs_run_inline_on_fast_disk() -> None:
    """Brief jobs run inline only after a series of fast jobs."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        assert all([await in_thread(worker) for _ in range(_TRUSTED_AFTER_JOBS)])
        await learn(worker)
        worker.close()

    asyncio.run(scenario())


def test_slow_job_disables_inline_path() -> None:
    """A disk that becomes slow blocks the event loop only once."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        await learn(worker)
        await in_thread(worker, slow=True)
        assert all([await in_thread(worker) for _ in range(_TRUSTED_AFTER_JOBS)])
        worker.close()

    asyncio.run(scenario())


def test_jobs_run_in_order() -> None:
    """A brief job never overtakes a job in the thread."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        await learn(worker)
        order: list[str] = []
        finished = asyncio.Event()
        go_on = threading.Event()

        def first() -> None:
            assert go_on.wait(5)
            order.append("first")

        worker.submit(first, lambda _result, _error: None)
        worker.submit(lambda: order.append("second"), lambda _result, _error: finished.set(), brief=True)
        go_on.set()
        async with asyncio.timeout(5):
            await finished.wait()
        assert order == ["first", "second"]
        worker.close()

    asyncio.run(scenario())


def test_inline_error_reaches_callback() -> None:
    """The error of an inline job is passed to its callback instead of being raised."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        await learn(worker)
        told: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()

        def fails() -> None:
            raise OSError("the disk refused")

        worker.submit(fails, lambda _result, error: told.set_result(error), brief=True)
        assert isinstance(await told, OSError)
        worker.close()

    asyncio.run(scenario())
