"""The life cycle of a task, tested against a scripted runtime."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.runtime import ContainerExit, ContainerView
from orch_agent.task import controller, record
from orch_agent.task.controller import now_ms
from orch_agent.task.dependencies import Needs
from orch_agent.task.health import HealthPlan
from orch_agent.task.record import TaskRecords
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from unit.agent.scripted import ScriptedPreparation, ScriptedRuntime, make_life, play


def test_successful_exit_completes_the_task(tmp_path: Path) -> None:
    """Every state is reported once and in order, and the task's resources are released."""

    async def scenario() -> None:
        life = make_life(tmp_path)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        life.runtime.end(0)
        await living
        assert life.states == ["ACCEPTED", "PREPARING", "READY", "STARTING", "RUNNING", "COMPLETE"]
        assert life.reported[-1].container.exit_code == 0
        assert (life.runtime.deleted, life.preparation.released, life.preparation.detached) == (1, 1, 1)
        assert life.controller.is_put_away

    play(scenario)


@pytest.mark.parametrize(
    ("code", "oom_killed", "reason", "words"),
    [
        (3, False, types.FAILURE_REASON_EXIT_CODE, "non-zero exit (3)"),
        (137, False, types.FAILURE_REASON_SIGNAL, "non-zero exit (137)"),
        (137, True, types.FAILURE_REASON_OOM, "out of memory"),
        (3, True, types.FAILURE_REASON_EXIT_CODE, "non-zero exit (3); out of memory"),
        (None, False, types.FAILURE_REASON_LOST, "unknown status"),
    ],
)
def test_failure_details_are_reported(
    tmp_path: Path,
    code: int | None,
    oom_killed: bool,  # noqa: FBT001 -- a parameter of the test
    reason: types.FailureReason.ValueType,
    words: str,
) -> None:
    """A failed task reports its exit code, a reason and a message."""

    async def scenario() -> None:
        life = make_life(tmp_path)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        life.runtime.end(code, oom_killed=oom_killed)
        await living
        last = life.reported[-1]
        assert last.state == types.TASK_STATE_FAILED
        assert last.reason == reason
        assert words in last.error
        assert last.container.HasField("exit_code") == (code is not None)

    play(scenario)


def test_warnings_stay_in_the_status(tmp_path: Path) -> None:
    """Warnings about an unpublished port and an unapplied limit are both reported, even after a pause."""

    async def scenario() -> None:
        life = make_life(tmp_path, runtime=ScriptedRuntime(warnings=("memory limit not set",)))
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        assert life.reported[-1].message == "started; memory limit not set"
        life.controller.tracker.note_pause(paused=True)
        life.controller.tracker.note_unpublished("port 81 is not published")
        assert life.reported[-1].message == "paused"
        assert life.reported[-1].paused
        life.controller.tracker.note_pause(paused=False)
        assert life.reported[-1].message == "resumed; memory limit not set; port 81 is not published"
        life.controller.tracker.note_unpublished("port 82 is not published")
        assert life.reported[-1].message == "resumed; memory limit not set; port 82 is not published"
        assert life.reported[-1].notice == "memory limit not set; port 82 is not published"
        assert not life.reported[-1].paused
        life.runtime.end(0)
        await living

    play(scenario)


def test_task_waits_in_ready_for_its_desired_state(tmp_path: Path) -> None:
    """A replacement is prepared but not started until its delay has passed."""

    async def scenario() -> None:
        life = make_life(tmp_path, desired=types.TASK_STATE_READY)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_READY)
        for _ in range(50):
            await asyncio.sleep(0)
        assert life.runtime.runs == 0
        life.want(types.TASK_STATE_RUNNING)
        await life.until(types.TASK_STATE_RUNNING)
        assert life.runtime.runs == 1
        life.runtime.end(0)
        await living

    play(scenario)


def test_stopped_task_is_signalled_and_ends_in_shutdown(tmp_path: Path) -> None:
    """A requested stop is not a failure, whatever the exit code."""

    async def scenario() -> None:
        life = make_life(tmp_path)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        life.want(types.TASK_STATE_SHUTDOWN)
        await living
        assert life.runtime.signals == [signal.SIGTERM]
        assert life.states[-1] == "SHUTDOWN"
        assert life.reported[-1].container.exit_code == 143

    play(scenario)


def test_task_is_killed_after_the_grace_period(tmp_path: Path) -> None:
    """A process that ignores its stop signal gets SIGKILL when the grace period expires."""

    async def scenario() -> None:
        runtime = ScriptedRuntime(ends_on=(signal.SIGKILL,))
        life = make_life(tmp_path, runtime=runtime, preparation=ScriptedPreparation(grace_s=0.01))
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        life.want(types.TASK_STATE_SHUTDOWN)
        await living
        assert runtime.signals == [signal.SIGTERM, signal.SIGKILL]

    play(scenario)


def test_task_stopped_during_preparation_never_starts(tmp_path: Path) -> None:
    """Preparation is cancelled and its resources are released."""

    async def scenario() -> None:
        life = make_life(tmp_path, preparation=ScriptedPreparation(never=True))
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_PREPARING)
        life.want(types.TASK_STATE_REMOVE)
        await living
        assert life.runtime.runs == 0
        assert life.states[-1] == "SHUTDOWN"
        assert life.preparation.released == 1

    play(scenario)


def test_preparation_errors_reject_and_start_errors_fail(tmp_path: Path) -> None:
    """A missing image rejects a task, and a command that cannot be executed fails it. Both report the reason."""

    async def scenario() -> None:
        missing = TaskFailure("image web:1 is not on this node", types.FAILURE_REASON_IMAGE)
        life = make_life(tmp_path / "a", preparation=ScriptedPreparation(failure=missing))
        await life.controller.run()
        assert life.states[-1] == "REJECTED"
        assert life.reported[-1].error == str(missing)
        life = make_life(tmp_path / "b", runtime=ScriptedRuntime(refuses="exec /nope: no such file"))
        await life.controller.run()
        assert life.states[-1] == "FAILED"
        assert "exec /nope" in life.reported[-1].error
        assert life.reported[-1].reason == types.FAILURE_REASON_START

    play(scenario)


def test_health_check_gates_the_running_state(tmp_path: Path) -> None:
    """A task stays in STARTING until its first successful probe. An unhealthy task is reported, stopped and failed."""
    plan = HealthPlan(("check",), 0.01, 1.0, 2, 5.0, 0.01)

    async def scenario() -> None:
        runtime = ScriptedRuntime(probes=[1, 1, 0, 1])
        life = make_life(tmp_path, runtime=runtime, preparation=ScriptedPreparation(health=plan))
        await life.controller.run()
        assert life.states == ["ACCEPTED", "PREPARING", "READY", "STARTING", "STARTING", "RUNNING", "RUNNING", "FAILED"]
        assert "waiting for the health check" in life.reported[4].message
        assert life.reported[-2].health.state == types.HEALTH_STATE_UNHEALTHY
        last = life.reported[-1]
        assert last.reason == types.FAILURE_REASON_UNHEALTHY
        assert "probe said 1" in last.error
        assert last.health.state == types.HEALTH_STATE_UNHEALTHY
        assert runtime.signals == [signal.SIGTERM]

    play(scenario)


def test_running_container_is_adopted(tmp_path: Path) -> None:
    """A restarted agent monitors the existing container instead of starting it again, and reports its exit."""

    async def scenario() -> None:
        recorded = types.TaskStatus(state=types.TASK_STATE_RUNNING)
        found = ContainerView("t1", 4711, now_ms(), None)
        life = make_life(tmp_path, recorded=recorded, found=found)
        living = asyncio.create_task(life.controller.run())
        for _ in range(50):
            await asyncio.sleep(0)
        assert not living.done()
        life.runtime.end(7)
        await living
        assert life.runtime.runs == 0
        assert life.states == ["FAILED"]
        assert life.reported[-1].container.exit_code == 7

    play(scenario)


def test_exit_code_survives_agent_downtime(tmp_path: Path) -> None:
    """A container that exited while the agent was down is reported with the exit code that the runtime kept."""

    async def scenario() -> None:
        recorded = types.TaskStatus(state=types.TASK_STATE_RUNNING)
        found = ContainerView("t1", 4711, now_ms(), ContainerExit(9, oom_killed=False, finished_at_unix_ms=now_ms()))
        life = make_life(tmp_path, recorded=recorded, found=found)
        await life.controller.run()
        assert life.states == ["FAILED"]
        assert life.reported[-1].container.exit_code == 9

    play(scenario)


@pytest.mark.parametrize("from_record", [True, False])
def test_a_task_is_never_started_twice(tmp_path: Path, from_record: bool) -> None:  # noqa: FBT001 -- as above
    """A task whose container started and then disappeared is lost, whether the node or the leader knew of the start."""

    async def scenario() -> None:
        if from_record:
            started = types.ContainerStatus(container_id="t", pid=7)
            life = make_life(tmp_path, recorded=types.TaskStatus(state=types.TASK_STATE_RUNNING, container=started))
        else:
            life = make_life(tmp_path, known=types.TASK_STATE_RUNNING)
        await life.controller.run()
        assert life.runtime.runs == 0
        assert life.reported[-1].reason == types.FAILURE_REASON_LOST
        assert life.states == ["FAILED"]

    play(scenario)


def test_interrupted_start_is_retried(tmp_path: Path) -> None:
    """A task is started if the agent died before the request reached the runtime."""

    async def scenario() -> None:
        life = make_life(tmp_path, recorded=types.TaskStatus(state=types.TASK_STATE_STARTING))
        living = asyncio.get_running_loop().create_task(life.controller.run())
        while "RUNNING" not in life.states:  # noqa: ASYNC110 -- the controller tells nobody else
            await asyncio.sleep(0)
        assert life.states == ["RUNNING"]
        assert life.runtime.runs == 1
        living.cancel()
        await asyncio.wait({living})

    play(scenario)


def test_final_status_is_resent_after_a_restart(tmp_path: Path) -> None:
    """A task that finished before the agent died is reported again, and its address is released."""

    async def scenario() -> None:
        recorded = types.TaskStatus(state=types.TASK_STATE_COMPLETE)
        life = make_life(tmp_path, recorded=recorded)
        await life.controller.run()
        assert life.states == ["COMPLETE"]
        assert (life.runtime.runs, life.runtime.deleted, life.preparation.detached) == (0, 1, 1)

    play(scenario)


def test_desired_state_never_goes_back(tmp_path: Path) -> None:
    """An assignment that would lower the desired state is ignored."""

    async def scenario() -> None:
        life = make_life(tmp_path)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        life.want(types.TASK_STATE_SHUTDOWN)
        life.want(types.TASK_STATE_RUNNING)
        await living
        assert life.states[-1] == "SHUTDOWN"

    play(scenario)


@pytest.mark.parametrize("state", [types.TASK_STATE_ASSIGNED, types.TASK_STATE_STARTING])
def test_interrupted_start_uses_recorded_dependencies(tmp_path: Path, state: types.TaskState.ValueType) -> None:
    """A restarted agent has no assignments yet, so it prepares the task with the recorded networks and secrets."""

    async def scenario() -> None:
        remembered = Needs(networks={"n": objects.Network(id="n")}, secrets={"s": objects.Secret(id="s")})
        life = make_life(tmp_path, recorded=types.TaskStatus(state=state), remembered=remembered)
        living = asyncio.get_running_loop().create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        assert life.preparation.prepared_with == [remembered]
        living.cancel()
        await asyncio.wait({living})

    play(scenario)


def test_requested_stop_during_agent_downtime_is_not_a_failure(tmp_path: Path) -> None:
    """A container that was asked to stop and exited while the agent was down is reported as stopped."""

    async def scenario() -> None:
        runtime = ScriptedRuntime(ends_on=())
        life = make_life(tmp_path, runtime=runtime)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_RUNNING)
        life.want(types.TASK_STATE_SHUTDOWN)
        while not runtime.signals:  # noqa: ASYNC110 -- nobody is told
            await asyncio.sleep(0)
        living.cancel()
        await asyncio.wait({living})
        end = ContainerExit(143, oom_killed=False, finished_at_unix_ms=now_ms())
        next_life = make_life(
            tmp_path, record=TaskRecords(tmp_path).load()[0], found=ContainerView("t1", 4711, now_ms(), end)
        )
        await next_life.controller.run()
        assert next_life.states == ["SHUTDOWN"]
        assert next_life.reported[-1].container.exit_code == 143

    play(scenario)


def test_full_disk_stops_no_task_and_loses_no_status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A status that cannot be saved is still reported, and the container is kept until the write succeeds."""

    async def scenario() -> None:
        life = make_life(tmp_path)
        living = asyncio.create_task(life.controller.run())
        await life.until(types.TASK_STATE_STARTING)
        write = os.write
        monkeypatch.setattr(record.os, "write", lambda descriptor, data: write(descriptor, data[:1]))
        monkeypatch.setattr(controller, "RECORD_RETRY_S", 0.001)
        await life.until(types.TASK_STATE_RUNNING)
        life.runtime.end(7)
        await life.until(types.TASK_STATE_FAILED)
        assert life.reported[-1].container.exit_code == 7
        for _ in range(20):
            await asyncio.sleep(0.001)
        assert not living.done()
        assert life.runtime.deleted == 0
        monkeypatch.undo()
        await living
        (remembered,) = TaskRecords(tmp_path).load()
        assert remembered.status is not None
        assert remembered.status.container.exit_code == 7
        assert life.runtime.deleted == 1

    play(scenario)


def test_hooks_run_after_start_and_before_stop(tmp_path: Path) -> None:
    """A failed post_start hook fails the task with its error, and pre_stop hooks run before the stop signal."""

    async def scenario(codes: list[int]) -> list[str]:
        life = make_life(tmp_path / str(codes[0]), runtime=ScriptedRuntime(probes=codes))
        life.controller.task.spec.container.post_start.add(command=["first"])
        life.controller.task.spec.container.pre_stop.add(command=["last"])
        living = asyncio.create_task(life.controller.run())
        if not codes[0]:
            await life.until(types.TASK_STATE_RUNNING)
            life.want(types.TASK_STATE_SHUTDOWN)
        await living
        assert life.runtime.signals == [signal.SIGTERM]
        return [*life.states[-2:], life.reported[-1].error]

    well, badly = asyncio.run(scenario([0, 9])), asyncio.run(scenario([4, 0]))
    assert well == ["RUNNING", "SHUTDOWN", ""]
    assert badly == ["STARTING", "FAILED", "post_start: first: exit code 4: probe said 4"]
