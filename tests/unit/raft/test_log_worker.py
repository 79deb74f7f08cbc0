"""Tests for the log worker and its inline fast path."""

import asyncio
import threading
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from orch_raft.log_worker import _FAST_JOB_S, _INLINE_AFTER_JOBS, LogWorker


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The worker's clock, which stands still until a test changes ``now_s``."""
    fake = SimpleNamespace(now_s=0.0, perf_counter=lambda: fake.now_s)
    monkeypatch.setattr("orch_raft.log_worker.time", fake)
    return fake


async def in_thread(worker: LogWorker, work: Callable[[], None] = lambda: None) -> bool:
    """Runs a brief job and returns whether it ran in the worker thread."""
    done: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def job() -> str:
        work()
        return threading.current_thread().name

    worker.submit(job, lambda name, _error: done.set_result(name), brief=True)
    assert not done.done(), "the callback must not run inside submit()"
    async with asyncio.timeout(20):
        return await done == "raft-log-test"


async def warm_up(worker: LogWorker) -> None:
    """Runs fast jobs until one runs inline."""
    for _ in range(_INLINE_AFTER_JOBS + 1):
        if not await in_thread(worker):
            return
    raise AssertionError("no job ran inline")


def test_brief_jobs_run_inline_on_fast_disk() -> None:
    """Brief jobs run inline only after a series of fast jobs."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        assert all([await in_thread(worker) for _ in range(_INLINE_AFTER_JOBS)])
        await warm_up(worker)
        worker.close()

    asyncio.run(scenario())


def test_slow_job_disables_inline_path(clock: SimpleNamespace) -> None:
    """A disk that becomes slow blocks the event loop only once."""

    def slow() -> None:
        clock.now_s += 2 * _FAST_JOB_S

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        await warm_up(worker)
        await in_thread(worker, slow)
        assert all([await in_thread(worker) for _ in range(_INLINE_AFTER_JOBS)])
        worker.close()

    asyncio.run(scenario())


def test_jobs_run_in_order() -> None:
    """A brief job never overtakes a job in the thread."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        await warm_up(worker)
        order: list[str] = []
        finished = asyncio.Event()
        proceed = threading.Event()

        def first() -> None:
            assert proceed.wait(20)
            order.append("first")

        worker.submit(first, lambda _result, _error: None)
        worker.submit(lambda: order.append("second"), lambda _result, _error: finished.set(), brief=True)
        proceed.set()
        async with asyncio.timeout(20):
            await finished.wait()
        assert order == ["first", "second"]
        worker.close()

    asyncio.run(scenario())


def test_inline_error_reaches_callback() -> None:
    """The error of an inline job is passed to its callback instead of being raised."""

    async def scenario() -> None:
        worker = LogWorker("raft-log-test")
        await warm_up(worker)
        reported: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()

        def fails() -> None:
            raise OSError("disk failure")

        worker.submit(fails, lambda _result, error: reported.set_result(error), brief=True)
        assert isinstance(await reported, OSError)
        worker.close()

    asyncio.run(scenario())
