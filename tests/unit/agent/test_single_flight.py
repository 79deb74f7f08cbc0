"""Concurrent callers share one run of the same work."""

import asyncio

import pytest

from orch_agent.single_flight import SingleFlight


def test_callers_share_a_run_but_not_an_old_result() -> None:
    """A cancelled caller does not stop the others. Another key and a later call each start their own run."""

    async def scenario() -> None:
        flights: SingleFlight[int] = SingleFlight()
        release, numbers = asyncio.Event(), iter(range(10))

        async def work() -> int:
            number = next(numbers)
            await release.wait()
            return number

        first, *others = (asyncio.create_task(flights.run(key, work)) for key in "aaab")
        await asyncio.sleep(0)
        first.cancel()
        release.set()
        assert await asyncio.gather(*others) == [0, 0, 1]
        assert await flights.run("a", work) == 2

    asyncio.run(scenario())


def test_a_failure_is_not_remembered() -> None:
    """After a failure, the next call runs the work again."""

    async def fail() -> int:
        raise LookupError

    async def scenario() -> None:
        flights: SingleFlight[int] = SingleFlight()
        with pytest.raises(LookupError):
            await flights.run("a", fail)
        assert await flights.run("a", lambda: asyncio.sleep(0, 7)) == 7

    asyncio.run(scenario())
