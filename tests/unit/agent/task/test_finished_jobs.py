"""A job's completion survives a reboot of its node."""

import asyncio
from pathlib import Path

import pytest

from orch_agent.runtime import ContainerExit
from orch_agent.task.finished_jobs import FinishedJobs
from orch_proto import types_pb2 as types
from support.agent.scripted import make_harness, play


@pytest.mark.parametrize("kind", ["job", "one-shot"])
@pytest.mark.parametrize(("code", "expected"), [(0, "COMPLETE"), (1, "FAILED")])
def test_an_unreported_completion_survives_a_reboot(tmp_path: Path, code: int, expected: str, kind: str) -> None:
    """A task that the leader believes to be running is reported as complete only if it was."""

    async def scenario() -> None:
        before = make_harness(tmp_path / "first-boot")
        after = make_harness(tmp_path / "second-boot", known=types.TASK_STATE_RUNNING)
        for task in (before.controller.task, after.controller.task):
            if kind == "job":
                task.job_iteration = 1
            else:
                task.spec.restart.condition = types.RESTART_CONDITION_ON_FAILURE
        running = asyncio.create_task(before.controller.run())
        await before.until(types.TASK_STATE_RUNNING)
        before.controller.container_exited(ContainerExit(code, oom_killed=False, finished_at_unix_ms=1))
        await running
        await after.controller.run()
        assert after.states == [expected]

    play(scenario)


def test_completions_of_removed_tasks_are_deleted(tmp_path: Path) -> None:
    """The directory does not grow with every run."""
    finished_jobs = FinishedJobs(tmp_path)
    for task_id in "abc":
        finished_jobs.add(task_id)
    finished_jobs.discard("a")
    finished_jobs.retain({"a", "b"})
    assert [path.name for path in tmp_path.iterdir()] == ["b"]
