"""The loop and the policy on errors that the leader's background services share."""

import asyncio

import pytest

from orch_consensus.errors import DatastoreStopped
from orch_manager import background
from support.simulation.virtual_time import run


def test_a_failing_step_is_counted_and_retried_with_backoff() -> None:
    """Only the loss of the leadership ends the loop, even inside an exception group."""
    started_s: list[float] = []

    async def step() -> None:
        started_s.append(asyncio.get_running_loop().time())
        if len(started_s) < 4:
            raise KeyError("a bug")
        raise ExceptionGroup("children", [DatastoreStopped("stopping")])

    with pytest.raises(ExceptionGroup):
        run(background.repeat("failing", step))
    assert [round(each - started_s[0]) for each in started_s] == [0, 1, 3, 7]
    assert background.crash_counts.pop("failing") == 3


def test_a_change_during_a_step_causes_another_step() -> None:
    """After that step, the loop is idle."""

    async def scenario() -> int:
        wake = asyncio.Event()
        steps = 0

        async def step() -> None:
            nonlocal steps
            steps += 1
            if steps == 1:
                wake.set()

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(background.repeat("waking", step, wake), 3600)
        return steps

    assert run(scenario()) == 2
