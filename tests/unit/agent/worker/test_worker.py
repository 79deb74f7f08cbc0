"""The worker across agent restarts, tested against a scripted runtime."""

import asyncio
from pathlib import Path

import pytest

from orch_agent.errors import LinkLost
from orch_agent.runtime import ContainerView
from orch_agent.task.dependencies import TaskDependencies, from_bytes, to_bytes
from orch_agent.task.record import TaskRecords
from orch_model.access.task_access import task_access
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support.cancellation import TaskGroup
from orch_support.clock import now_unix_ms
from support.agent.scripted import UNUSED_PID, play
from support.agent.worker_harness import (
    ScriptedNode,
    assigned,
    cancel_controllers,
    make_node,
    make_task,
)


def write_record(directory: Path, task: objects.Task, state: types.TaskState.ValueType) -> None:
    """Writes the record that a previous agent would have left."""
    records = TaskRecords(directory)
    records.write_task(task, TaskDependencies())
    records.write_status(task.id, types.TaskStatus(state=state))


def test_early_assignments_lose_no_task(tmp_path: Path) -> None:
    """Assignments that arrive before containers are adopted do not affect running tasks."""

    async def scenario() -> None:
        write_record(tmp_path, make_task(), types.TASK_STATE_RUNNING)
        runtime = ScriptedNode(there={"t1": ContainerView("t1", UNUSED_PID, now_unix_ms(), None)})
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, runtime)
            node.worker.apply_assignments(assigned(make_task(state=types.TASK_STATE_RUNNING), make_task("t2", slot=2)))
            await asyncio.sleep(0.01)
            await node.worker.runtime_connected()
            await node.until("t2", types.TASK_STATE_RUNNING)
            assert node.worker.controllers["t1"].status.state == types.TASK_STATE_RUNNING
            assert (runtime.requested, runtime.deleted) == (["t2"], [])
            cancel_controllers(node.worker)

    play(scenario)


def test_a_socket_keeps_its_team_while_its_label_is_migrated(tmp_path: Path) -> None:
    """The old label counts in a record and from an old leader. The migrated task is saved, and restarts nothing."""

    def labelled(label: str) -> objects.Task:
        task = make_task(state=types.TASK_STATE_RUNNING)
        task.spec.container.mounts.add(type=types.MOUNT_TYPE_BIND, source="/var/run/docker.sock", target="/socket")
        task.spec.container.labels[label] = "shop"
        return task

    async def scenario() -> None:
        old, migrated = labelled("orch.docker_api_prefix"), labelled("orch.docker_api_team")
        write_record(tmp_path, old, types.TASK_STATE_RUNNING)
        runtime = ScriptedNode(there={"t1": ContainerView("t1", UNUSED_PID, now_unix_ms(), None)})
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, runtime)
            await node.worker.runtime_connected()
            assert task_access(node.worker.controllers["t1"].task) == ("read", "shop")
            for task in (old, migrated):
                node.worker.apply_assignments(assigned(task))
                await asyncio.sleep(0.01)
                (record,) = node.records.load()
                assert record.task.spec == task.spec
                assert task_access(record.task) == ("read", "shop")
            assert (node.state_of("t1"), runtime.requested, runtime.deleted) == (types.TASK_STATE_RUNNING, [], [])
            cancel_controllers(node.worker)

    play(scenario)


def test_pending_start_is_requested_again(tmp_path: Path) -> None:
    """A restarted agent repeats an unfinished start request to learn its outcome."""

    async def scenario() -> None:
        write_record(tmp_path, make_task(), types.TASK_STATE_STARTING)
        runtime = ScriptedNode(there={"t1": ContainerView("t1", 0, 0, None, is_starting=True)})
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, runtime)
            await node.worker.runtime_connected()
            await node.until("t1", types.TASK_STATE_RUNNING)
            assert runtime.requested == ["t1"]
            cancel_controllers(node.worker)

    play(scenario)


def test_adoption_is_retried_after_a_runtime_crash(tmp_path: Path) -> None:
    """If the link breaks during adoption, the tasks are adopted on the next connection."""

    async def scenario() -> None:
        write_record(tmp_path, make_task(), types.TASK_STATE_RUNNING)
        there = {name: ContainerView(name, UNUSED_PID, now_unix_ms(), None) for name in ("t1", "build-1")}
        runtime = ScriptedNode(there=there, link_failures=1)
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, runtime)
            try:
                await node.worker.runtime_connected()
            except LinkLost:
                await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(make_task(state=types.TASK_STATE_RUNNING), make_task("t2", slot=2)))
            await node.until("t2", types.TASK_STATE_RUNNING)
            assert node.worker.controllers["t1"].status.state == types.TASK_STATE_RUNNING
            assert runtime.deleted == ["build-1"]
            cancel_controllers(node.worker)

    play(scenario)


def test_task_removed_during_agent_downtime_is_stopped(tmp_path: Path) -> None:
    """The task is stopped even if the leader connects before the runtime does."""

    async def scenario() -> None:
        write_record(tmp_path, make_task(), types.TASK_STATE_STARTING)
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            node.worker.apply_assignments(assigned())
            await node.worker.runtime_connected()
            async with asyncio.timeout(20):
                while node.worker.controllers:  # noqa: ASYNC110 -- no event to wait for
                    await asyncio.sleep(0.001)
            assert node.runtime.requested == []

    play(scenario)
    assert list(tmp_path.iterdir()) == []


def test_dependencies_survive_in_the_record() -> None:
    """Networks, secrets and configs are restored from a record unchanged."""
    dependencies = TaskDependencies(
        networks={"n": objects.Network(id="n", vni=5)},
        secrets={"s": objects.Secret(id="s", stack_id="x")},
        configs={"c": objects.Config(id="c")},
    )
    assert from_bytes(to_bytes(dependencies)) == dependencies


@pytest.mark.parametrize("change", ["redeployed", "orphaned", "renamed"])
def test_a_new_task_waits_for_an_abandoned_task(tmp_path: Path, change: str) -> None:
    """A node that returns stops an old task before a new one takes its slot or its volume."""

    class SlowToStop(ScriptedNode):
        async def kill(self, _container_id: str, _number: int) -> None:
            """The program ignores the signal."""

    def database(task_id: str) -> objects.Task:
        task = make_task(task_id)
        if change == "renamed":
            task.service_id = task.service_name = f"service-of-{task_id}"
            task.spec.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="data", target="/data")
        return task

    old = database("t1")
    old.desired_state, old.status.state = types.TASK_STATE_SHUTDOWN, types.TASK_STATE_ORPHANED
    still_stored = [old] if change == "orphaned" else []

    async def scenario() -> None:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, SlowToStop())
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(database("t1")))
            await node.until("t1", types.TASK_STATE_RUNNING)
            node.worker.session_lost()
            node.worker.apply_assignments(assigned(database("t2"), make_task("t3", slot=2), *still_stored))
            await node.until("t3", types.TASK_STATE_RUNNING)
            assert node.runtime.requested == ["t1", "t3"]
            node.worker.controllers["t1"].container_vanished()
            await node.until("t2", types.TASK_STATE_RUNNING)
            cancel_controllers(node.worker)

    play(scenario)


def test_a_task_that_raises_fails_alone(tmp_path: Path) -> None:
    """An exception outside a task's life cycle fails that task and leaves the agent running."""

    def detach(task: objects.Task) -> None:
        if task.id == "t1":
            raise ValueError("a bug")

    async def scenario() -> None:
        runtime = ScriptedNode()
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, runtime)
            node.preparer.detach = detach  # type: ignore[method-assign,assignment]
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(make_task(), make_task("t2", slot=2)))
            await node.until("t1", types.TASK_STATE_RUNNING)
            node.worker.controllers["t1"].container_vanished()
            await node.until("t1", types.TASK_STATE_FAILED)
            await node.until("t2", types.TASK_STATE_RUNNING)
            assert "a bug" in node.worker.controllers["t1"].status.error
            cancel_controllers(node.worker)

    play(scenario)


def test_offline_restarts_skip_a_task_that_raises(tmp_path: Path) -> None:
    """A restart delay that overflows does not keep an offline node from restarting other services."""

    async def scenario() -> None:
        bad, good = make_task(), make_task("t2")
        bad.service_id, good.service_id = "bad", "good"
        bad.spec.restart.delay_ms = bad.spec.restart.max_delay_ms = 2**63 - 1
        for task in (bad, good):
            write_record(tmp_path, task, types.TASK_STATE_FAILED)
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            await node.worker.runtime_connected()
            restarting = group.create_task(node.worker.restart_while_offline())
            await asyncio.sleep(0)
            node.worker._lost_at_s = -1e6
            async with asyncio.timeout(20):
                while len(node.worker.controllers) < 3:  # noqa: ASYNC110 -- no event to wait for
                    await asyncio.sleep(0.001)
            assert [each.task.replaces for each in node.worker.controllers.values()] == ["", "", "t2"]
            restarting.cancel()
            cancel_controllers(node.worker)

    play(scenario)


def test_a_restarted_agent_says_what_it_runs_and_knows(tmp_path: Path) -> None:
    """It names the tasks that it was not told to stop, and vouches for its containers only once a leader has spoken."""

    async def scenario() -> None:
        runtime = ScriptedNode()
        for desired in (types.TASK_STATE_READY, types.TASK_STATE_RUNNING, types.TASK_STATE_SHUTDOWN):
            task = objects.Task(id=types.TaskState.Name(desired), desired_state=desired)
            write_record(tmp_path, task, types.TASK_STATE_RUNNING)
            runtime.there[task.id] = ContainerView(task.id, UNUSED_PID, now_unix_ms(), None)
        async with TaskGroup() as group:
            worker = make_node(tmp_path, group, runtime).worker
            # A task is recorded before it starts, so its desired state may still be READY.
            assert worker.running_task_ids() == ["TASK_STATE_READY", "TASK_STATE_RUNNING"]
            await worker.runtime_connected()
            assert worker.running_task_ids() == ["TASK_STATE_READY", "TASK_STATE_RUNNING"]
            assert not worker.knows_all_containers
            worker.apply_assignments(assigned())
            assert worker.knows_all_containers
            stopped = objects.Task(id="t1", service_id="s1", status=types.TaskStatus(state=types.TASK_STATE_COMPLETE))
            stopped.spec.standalone.SetInParent()
            worker.apply_assignments(assigned(stopped))
            assert not worker.knows_all_containers
            cancel_controllers(worker)

    play(scenario)
