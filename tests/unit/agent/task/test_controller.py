"""The lifecycle of a task, tested against a scripted runtime."""

import asyncio
import os
import signal
from pathlib import Path
from unittest.mock import patch
from weakref import WeakValueDictionary

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.runtime import ContainerExit, ContainerView
from orch_agent.task import controller, record
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.device_hooks import DeviceHooks
from orch_agent.task.health import HealthPlan
from orch_agent.task.record import TaskRecords
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.protocol import ExecResult
from orch_support.clock import now_unix_ms
from support.agent.scripted import UNUSED_PID, ScriptedPreparer, ScriptedRuntime, make_harness, play


def test_successful_exit_completes_the_task(tmp_path: Path) -> None:
    """Every state is reported once and in order, and the task's resources are released."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.runtime.end(0)
        await running_task
        assert harness.states == ["ACCEPTED", "PREPARING", "READY", "STARTING", "RUNNING", "COMPLETE"]
        assert harness.reported[-1].container.exit_code == 0
        assert (harness.runtime.deleted, harness.preparer.released, harness.preparer.detached) == (1, 1, 1)
        assert harness.controller.is_cleaned_up

    play(scenario)


@pytest.mark.parametrize(
    ("code", "oom_killed", "reason", "words"),
    [
        (3, False, types.FAILURE_REASON_EXIT_CODE, "non-zero exit (3)"),
        (137, False, types.FAILURE_REASON_SIGNAL, "non-zero exit (137)"),
        (255, False, types.FAILURE_REASON_EXIT_CODE, "non-zero exit (255)"),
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
        harness = make_harness(tmp_path)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.runtime.end(code, oom_killed=oom_killed)
        await running_task
        last = harness.reported[-1]
        assert last.state == types.TASK_STATE_FAILED
        assert last.reason == reason
        assert words in last.error
        assert last.container.HasField("exit_code") == (code is not None)

    play(scenario)


def test_warnings_stay_in_the_status(tmp_path: Path) -> None:
    """Warnings about an unpublished port and an unapplied limit are both reported, even after a pause."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, runtime=ScriptedRuntime(warnings=("memory limit not set",)))
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        assert harness.reported[-1].message == "started; memory limit not set"
        harness.controller.tracker.record_pause(paused=True)
        harness.controller.tracker.record_port_problem("port 81 is not published")
        assert harness.reported[-1].message == "paused"
        assert harness.reported[-1].paused
        harness.controller.tracker.record_pause(paused=False)
        assert harness.reported[-1].message == "resumed; memory limit not set; port 81 is not published"
        harness.controller.tracker.record_port_problem("port 82 is not published")
        assert harness.reported[-1].message == "resumed; memory limit not set; port 82 is not published"
        assert harness.reported[-1].notice == "memory limit not set; port 82 is not published"
        assert not harness.reported[-1].paused
        harness.runtime.end(0)
        await running_task

    play(scenario)


def test_task_waits_in_ready_for_its_desired_state(tmp_path: Path) -> None:
    """A replacement is prepared but not started until its delay has passed."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, desired=types.TASK_STATE_READY)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_READY)
        for _ in range(50):
            await asyncio.sleep(0)
        assert harness.runtime.runs == 0
        harness.set_desired_state(types.TASK_STATE_RUNNING)
        await harness.until(types.TASK_STATE_RUNNING)
        assert harness.runtime.runs == 1
        harness.runtime.end(0)
        await running_task

    play(scenario)


def test_stopped_task_is_signalled_and_ends_in_shutdown(tmp_path: Path) -> None:
    """A requested stop is not a failure, whatever the exit code."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        await running_task
        assert harness.runtime.signals == [signal.SIGTERM]
        assert harness.states[-1] == "SHUTDOWN"
        assert harness.reported[-1].container.exit_code == 143

    play(scenario)


def test_task_is_killed_after_the_grace_period(tmp_path: Path) -> None:
    """A process that ignores its stop signal gets SIGKILL when the grace period expires."""

    async def scenario() -> None:
        runtime = ScriptedRuntime(exits_on=(signal.SIGKILL,))
        harness = make_harness(tmp_path, runtime=runtime, preparer=ScriptedPreparer(grace_s=0.01))
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        await running_task
        assert runtime.signals == [signal.SIGTERM, signal.SIGKILL]
        assert harness.reported[-1].outlasted_grace_period

    play(scenario)


def test_task_stopped_during_preparation_never_starts(tmp_path: Path) -> None:
    """Preparation is cancelled and its resources are released."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, preparer=ScriptedPreparer(never=True))
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_PREPARING)
        harness.set_desired_state(types.TASK_STATE_REMOVE)
        await running_task
        assert harness.runtime.runs == 0
        assert harness.states[-1] == "SHUTDOWN"
        assert harness.preparer.released == 1

    play(scenario)


def test_preparation_errors_reject_and_start_errors_fail(tmp_path: Path) -> None:
    """A missing image rejects a task, and a command that cannot be executed fails it. Both report the reason."""

    async def scenario() -> None:
        missing = TaskFailure("image web:1 is not on this node", types.FAILURE_REASON_IMAGE)
        harness = make_harness(tmp_path / "a", preparer=ScriptedPreparer(failure=missing))
        await harness.controller.run()
        assert harness.states[-1] == "REJECTED"
        assert harness.reported[-1].error == str(missing)
        harness = make_harness(tmp_path / "b", runtime=ScriptedRuntime(refuses="exec /nope: no such file"))
        await harness.controller.run()
        assert harness.states[-1] == "FAILED"
        assert "exec /nope" in harness.reported[-1].error
        assert harness.reported[-1].reason == types.FAILURE_REASON_START

    play(scenario)


def test_health_check_gates_the_running_state(tmp_path: Path) -> None:
    """A task stays in STARTING until its first successful probe. An unhealthy task is reported, stopped and failed."""
    plan = HealthPlan(("check",), 0.01, 1.0, 2, 5.0, 0.01)

    async def scenario() -> None:
        runtime = ScriptedRuntime(probes=[1, 1, 0, 1])
        harness = make_harness(tmp_path, runtime=runtime, preparer=ScriptedPreparer(health=plan))
        await harness.controller.run()
        assert harness.states == [
            "ACCEPTED",
            "PREPARING",
            "READY",
            "STARTING",
            "STARTING",
            "RUNNING",
            "RUNNING",
            "FAILED",
        ]
        assert "waiting for the health check" in harness.reported[4].message
        assert harness.reported[-2].health.state == types.HEALTH_STATE_UNHEALTHY
        last = harness.reported[-1]
        assert last.reason == types.FAILURE_REASON_UNHEALTHY
        assert "probe returned 1" in last.error
        assert last.health.state == types.HEALTH_STATE_UNHEALTHY
        assert runtime.signals == [signal.SIGTERM]

    play(scenario)


def test_the_error_of_an_unhealthy_task_is_one_line(tmp_path: Path) -> None:
    """Tables and `orch status` would show the line breaks and tabs of a probe's output as escape sequences."""
    plan = HealthPlan(("check",), 0.01, 1.0, 1, 0.0, 0.01)

    async def scenario() -> None:
        harness = make_harness(tmp_path, preparer=ScriptedPreparer(health=plan))
        result = ExecResult(exit_code=1, output="Usage:\n\t-p PORT\n")
        with patch.object(ScriptedRuntime, "execute", return_value=result):
            await harness.controller.run()
        assert harness.reported[-1].error.endswith("failed: Usage: -p PORT")

    play(scenario)


def test_running_container_is_adopted(tmp_path: Path) -> None:
    """A restarted agent monitors the existing container instead of starting it again, and reports its exit."""

    async def scenario() -> None:
        recorded = types.TaskStatus(state=types.TASK_STATE_RUNNING)
        existing = ContainerView("t1", UNUSED_PID, now_unix_ms(), None)
        harness = make_harness(tmp_path, recorded=recorded, existing=existing)
        running_task = asyncio.create_task(harness.controller.run())
        for _ in range(50):
            await asyncio.sleep(0)
        assert not running_task.done()
        harness.runtime.end(7)
        await running_task
        assert harness.runtime.runs == 0
        assert harness.states == ["FAILED"]
        assert harness.reported[-1].container.exit_code == 7

    play(scenario)


def test_exit_code_survives_agent_downtime(tmp_path: Path) -> None:
    """A container that exited while the agent was down is reported with the exit code that the runtime kept."""

    async def scenario() -> None:
        recorded = types.TaskStatus(state=types.TASK_STATE_RUNNING)
        existing = ContainerView(
            "t1", UNUSED_PID, now_unix_ms(), ContainerExit(9, oom_killed=False, finished_at_unix_ms=now_unix_ms())
        )
        harness = make_harness(tmp_path, recorded=recorded, existing=existing)
        await harness.controller.run()
        assert harness.states == ["FAILED"]
        assert harness.reported[-1].container.exit_code == 9

    play(scenario)


@pytest.mark.parametrize("from_record", [True, False])
def test_a_task_is_never_started_twice(tmp_path: Path, from_record: bool) -> None:  # noqa: FBT001 -- as above
    """A task whose container started and then disappeared is lost, whether the node or the leader knew of the start."""

    async def scenario() -> None:
        if from_record:
            started = types.ContainerStatus(container_id="t", pid=7)
            harness = make_harness(
                tmp_path, recorded=types.TaskStatus(state=types.TASK_STATE_RUNNING, container=started)
            )
        else:
            harness = make_harness(tmp_path, known=types.TASK_STATE_RUNNING)
        await harness.controller.run()
        assert harness.runtime.runs == 0
        assert harness.reported[-1].reason == types.FAILURE_REASON_LOST
        assert harness.states == ["FAILED"]

    play(scenario)


def test_interrupted_start_is_retried(tmp_path: Path) -> None:
    """A task is started if the agent died before the request reached the runtime."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, recorded=types.TaskStatus(state=types.TASK_STATE_STARTING))
        running_task = asyncio.get_running_loop().create_task(harness.controller.run())
        while "RUNNING" not in harness.states:  # noqa: ASYNC110 -- no event to wait for
            await asyncio.sleep(0)
        assert harness.states == ["RUNNING"]
        assert harness.runtime.runs == 1
        running_task.cancel()
        await asyncio.wait({running_task})

    play(scenario)


def test_final_status_is_resent_after_a_restart(tmp_path: Path) -> None:
    """A task that finished before the agent died is reported again, and its address is released."""

    async def scenario() -> None:
        recorded = types.TaskStatus(state=types.TASK_STATE_COMPLETE)
        harness = make_harness(tmp_path, recorded=recorded)
        await harness.controller.run()
        assert harness.states == ["COMPLETE"]
        assert (harness.runtime.runs, harness.runtime.deleted, harness.preparer.detached) == (0, 1, 1)

    play(scenario)


def test_desired_state_never_goes_back(tmp_path: Path) -> None:
    """An assignment that would lower the desired state is ignored."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        harness.set_desired_state(types.TASK_STATE_RUNNING)
        await running_task
        assert harness.states[-1] == "SHUTDOWN"

    play(scenario)


@pytest.mark.parametrize("state", [types.TASK_STATE_ASSIGNED, types.TASK_STATE_STARTING])
def test_interrupted_start_uses_recorded_dependencies(tmp_path: Path, state: types.TaskState.ValueType) -> None:
    """A restarted agent has no assignments yet, so it prepares the task with the recorded networks and secrets."""

    async def scenario() -> None:
        remembered = TaskDependencies(networks={"n": objects.Network(id="n")}, secrets={"s": objects.Secret(id="s")})
        harness = make_harness(tmp_path, recorded=types.TaskStatus(state=state), remembered=remembered)
        running_task = asyncio.get_running_loop().create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        assert harness.preparer.prepared_with == [remembered]
        running_task.cancel()
        await asyncio.wait({running_task})

    play(scenario)


def test_requested_stop_during_agent_downtime_is_not_a_failure(tmp_path: Path) -> None:
    """A container that was asked to stop and exited while the agent was down is reported as stopped."""

    async def scenario() -> None:
        runtime = ScriptedRuntime(exits_on=())
        harness = make_harness(tmp_path, runtime=runtime)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        while not runtime.signals:  # noqa: ASYNC110 -- no event to wait for
            await asyncio.sleep(0)
        running_task.cancel()
        await asyncio.wait({running_task})
        end = ContainerExit(143, oom_killed=False, finished_at_unix_ms=now_unix_ms())
        restarted = make_harness(
            tmp_path,
            record=TaskRecords(tmp_path).load()[0],
            existing=ContainerView("t1", UNUSED_PID, now_unix_ms(), end),
        )
        await restarted.controller.run()
        assert restarted.states == ["SHUTDOWN"]
        assert restarted.reported[-1].container.exit_code == 143

    play(scenario)


def test_full_disk_stops_no_task_and_loses_no_status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A status that cannot be saved is still reported, and the container is kept until the write succeeds."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_STARTING)
        write = os.write
        monkeypatch.setattr(record.os, "write", lambda descriptor, data: write(descriptor, data[:1]))
        monkeypatch.setattr(controller, "RECORD_RETRY_S", 0.001)
        await harness.until(types.TASK_STATE_RUNNING)
        harness.runtime.end(7)
        await harness.until(types.TASK_STATE_FAILED)
        assert harness.reported[-1].container.exit_code == 7
        for _ in range(20):
            await asyncio.sleep(0.001)
        assert not running_task.done()
        assert harness.runtime.deleted == 0
        monkeypatch.undo()
        await running_task
        (remembered,) = TaskRecords(tmp_path).load()
        assert remembered.status is not None
        assert remembered.status.container.exit_code == 7
        assert harness.runtime.deleted == 1

    play(scenario)


def test_a_program_that_docker_stop_ends_has_not_finished(tmp_path: Path) -> None:
    """A database exits with code 0 on SIGTERM, and must be replaced although its policy is on-failure."""

    class Database(ScriptedRuntime):
        async def kill(self, _container_id: str, _number: int) -> None:
            self.end(0)

    async def scenario() -> None:
        harness = make_harness(tmp_path, runtime=Database())
        controller = harness.controller
        controller.task.spec.restart.condition = types.RESTART_CONDITION_ON_FAILURE
        running_task = asyncio.create_task(controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        assert controller.prepared is not None
        await controller.terminate(controller.prepared)
        await running_task
        assert (harness.states[-1], controller.status.container.exit_code) == ("SHUTDOWN", 0)

    play(scenario)


def test_hooks_run_after_start_and_before_stop(tmp_path: Path) -> None:
    """A failed post_start hook fails the task with its error, and pre_stop hooks run before the stop signal."""

    async def scenario(codes: list[int]) -> list[str]:
        harness = make_harness(tmp_path / str(codes[0]), runtime=ScriptedRuntime(probes=codes))
        harness.controller.task.spec.container.post_start.add(command=["first"])
        harness.controller.task.spec.container.pre_stop.add(command=["last"])
        running_task = asyncio.create_task(harness.controller.run())
        if not codes[0]:
            await harness.until(types.TASK_STATE_RUNNING)
            harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        await running_task
        assert harness.runtime.signals == [signal.SIGTERM]
        return [*harness.states[-2:], harness.reported[-1].error]

    on_success, on_failure = asyncio.run(scenario([0, 9])), asyncio.run(scenario([4, 0]))
    assert on_success == ["RUNNING", "SHUTDOWN", ""]
    assert on_failure == ["STARTING", "FAILED", "post_start hook 1: exit code 4: probe returned 4"]


def test_devices_are_reset_after_the_agent_has_failed(tmp_path: Path) -> None:
    """The next task must not get a device whose `poststop` hook has not run."""

    async def scenario() -> None:
        task = objects.Task(id="t1", desired_state=types.TASK_STATE_RUNNING)
        task.spec.container.device_requests.add(count=1)
        records = TaskRecords(tmp_path)
        records.write_task(task, TaskDependencies())
        hooks = {"poststop": [{"path": "/bin/sh", "args": ["sh", "-c", f">{tmp_path}/reset"], "timeout": 20}]}
        await DeviceHooks(task.id, records.directory(task.id), asyncio.Lock()).before_start(hooks)
        harness = make_harness(tmp_path, record=record.TaskRecord(task, task.status, TaskDependencies()))
        await harness.controller.give_up(RuntimeError("a bug"))
        assert (tmp_path / "reset").exists()

    play(scenario)


def test_a_new_owner_is_saved(tmp_path: Path) -> None:
    """An agent that restarts without a leader still confines the task, and its replacements, as its team's."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.controller.update(objects.Task(id="t1", desired_state=types.TASK_STATE_RUNNING, team="shop"))
        assert [each.task.team for each in TaskRecords(tmp_path).load()] == ["shop"]
        harness.runtime.end(0)
        await running_task

    play(scenario)


def test_a_task_waits_for_the_task_that_has_its_anonymous_volume(tmp_path: Path) -> None:
    """It does so even if the leader has told it to start."""

    async def scenario() -> None:
        claims: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()
        old, new = (make_harness(tmp_path / name, claims=claims) for name in ("old", "new"))
        runs = []
        for harness, state in ((old, types.TASK_STATE_RUNNING), (new, types.TASK_STATE_READY)):
            harness.controller.task.anonymous_volumes["/data"] = "anon-1"
            runs.append(asyncio.create_task(harness.controller.run()))
            await harness.until(state)
        for _ in range(100):
            await asyncio.sleep(0)
        assert new.states[-1] == "READY"
        old.runtime.end(0)
        await new.until(types.TASK_STATE_RUNNING)
        new.runtime.end(0)
        await asyncio.gather(*runs)

    play(scenario)
