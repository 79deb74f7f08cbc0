"""Starts and stops of a task do not overlap with a snapshot's freeze."""

import asyncio
from pathlib import Path

from orch_agent.task.freeze_gate import FreezeGate
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from support.agent.scripted import make_harness, play


async def _let_others_run() -> None:
    for _ in range(100):
        await asyncio.sleep(0)


def test_start_and_stop_wait_for_the_thaw(tmp_path: Path) -> None:
    """No new container writes during a freeze, and no grace period runs out in it."""

    async def scenario() -> None:
        gate = FreezeGate()
        harness = make_harness(tmp_path, freezes=gate)
        with gate.closed(lambda _task: True):
            running = asyncio.create_task(harness.controller.run())
            await harness.until(types.TASK_STATE_STARTING)
            await _let_others_run()
            assert not harness.runtime.runs
        with gate.closed(lambda task: task.id == "another"):
            await harness.until(types.TASK_STATE_RUNNING)
        with gate.closed(lambda _task: True):
            harness.controller.abandon()
            await _let_others_run()
            assert not harness.runtime.signals
        await running

    play(scenario)


def test_freeze_waits_for_its_own_tasks() -> None:
    """A freeze begins only after the copy, start or stop that is under way."""

    async def scenario() -> None:
        gate = FreezeGate()
        async with gate.thawed(Task(id="busy")):
            await gate.wait_until_idle(lambda task: task.id == "another")
            waiting = asyncio.create_task(gate.wait_until_idle(lambda task: task.id == "busy"))
            await _let_others_run()
            assert not waiting.done()
        await waiting

    play(scenario)
