"""Restarting tasks without a leader: the rules, and the worker that applies them."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_agent.runtime import ContainerExit, ContainerView
from orch_agent.task.record import TaskRecords
from orch_agent.worker import offline_restarts, worker
from orch_model.ids import successor_id
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support.cancellation import TaskGroup
from orch_support.clock import now_unix_ms
from support.agent.scripted import play
from support.agent.worker_harness import Node, ScriptedNode, assigned, cancel_controllers, make_node, make_task

pytestmark = pytest.mark.guarantee("containers run without managers")

NOW_MS = 1_000_000_000
RUNNING, READY = types.TASK_STATE_RUNNING, types.TASK_STATE_READY
FAILED, SHUTDOWN = types.TASK_STATE_FAILED, types.TASK_STATE_SHUTDOWN


def task(
    name: str,
    slot: int = 1,
    *,
    state: types.TaskState.ValueType = RUNNING,
    desired: types.TaskState.ValueType = RUNNING,
) -> objects.Task:
    created = objects.Task(id=name, service_id="s", slot=slot, desired_state=desired)
    created.status.state = state
    created.meta.created_at_unix_ms = NOW_MS - 60_000
    created.spec.restart.delay_ms = 0
    return created


def replacements_for(tasks: list[objects.Task], acknowledged: set[str] | None = None) -> list[objects.Task]:
    return offline_restarts.replacements(tasks, acknowledged or set(), now_ms=NOW_MS)


def test_replacement_inherits_slot_spec_and_address() -> None:
    """A replacement differs only in ID, state and restart count, and refers to the task that it replaces."""
    old = task("old", state=FAILED)
    old.networks.add(network_id="n", addresses=["10.0.0.5/24"])
    old.spec.container.image = "web:1"
    (created,) = replacements_for([old])
    assert (created.id, created.replaces, created.slot, created.restart_count) == (successor_id("old"), "old", 1, 1)
    assert (created.networks, created.spec) == (old.networks, old.spec)
    assert (created.status.state, created.desired_state) == (types.TASK_STATE_ASSIGNED, RUNNING)


def test_restart_delay_is_spent_in_ready() -> None:
    """A replacement is prepared immediately and starts after its delay."""
    old = task("old", state=FAILED)
    old.spec.restart.delay_ms = 5_000
    (created,) = replacements_for([old])
    assert (created.desired_state, created.not_before_unix_ms) == (READY, NOW_MS + 5_000)
    for at_ms, due in ((NOW_MS + 4_999, []), (NOW_MS + 5_000, [created.id])):
        assert offline_restarts.due_to_start([old, created], offline_since_ms=NOW_MS, now_ms=at_ms) == due


def test_remote_predecessor_gets_the_full_stop_timeout() -> None:
    """The node cannot know whether a task on another node has stopped, so it waits as long as a leader would."""
    waiting = task("new", state=READY, desired=READY)
    wait_ms = defaults.OLD_TASK_WAIT_MS
    assert offline_restarts.due_to_start([waiting], offline_since_ms=NOW_MS, now_ms=NOW_MS + wait_ms - 1) == []
    assert offline_restarts.due_to_start([waiting], offline_since_ms=NOW_MS, now_ms=NOW_MS + wait_ms) == ["new"]


@pytest.mark.parametrize(
    "kept",
    [
        task("runs"),
        task("unwanted", state=FAILED, desired=SHUTDOWN),
        task("stopped", state=SHUTDOWN),
        task("lost", state=types.TASK_STATE_ORPHANED),
    ],
    ids=lambda kept: kept.id,
)
def test_running_and_stopped_tasks_are_not_replaced(kept: objects.Task) -> None:
    """A task that is running, stopping or stopped gets no replacement."""
    assert replacements_for([kept]) == []


def test_acknowledged_exit_is_left_to_the_leader() -> None:
    """The leader may already have moved the slot to another node."""
    assert replacements_for([task("old", state=FAILED)], acknowledged={"old"}) == []


_SOUP = st.lists(st.tuples(st.integers(1, 3), st.sampled_from([192, 384, 512, 576, 640, 704, 768, 832])), max_size=8)


@given(_SOUP, st.integers(0, 3), st.integers(1, 30))
def test_slot_has_one_replacement_and_respects_max_attempts(
    soup: list[tuple[int, int]], most: int, rounds: int
) -> None:
    """A slot has one replacement at a time, and at most max_attempts in total."""
    tasks = [task(f"t{number}", slot, state=state) for number, (slot, state) in enumerate(soup)]  # type: ignore[arg-type]
    for number, item in enumerate(tasks):
        item.meta.created_at_unix_ms += number
        item.spec.restart.max_attempts = most
    own: set[str] = set()
    restarts_by_slot: dict[int, int] = {}
    for number in range(rounds):
        created = offline_restarts.replacements(tasks, set(), now_ms=NOW_MS + number)
        assert len({task.slot for task in created}) == len(created)
        for item in created:
            assert not any(other.slot == item.slot and other.status.state <= RUNNING for other in tasks)
            restarts_by_slot[item.slot] = restarts_by_slot.get(item.slot, 0) + 1
            tasks.append(item)
            own.add(item.id)
            item.status.state = FAILED
        gone = offline_restarts.expired_history(tasks, own)
        tasks = [task for task in tasks if task.id not in gone]
    if most:
        assert all(count <= most for count in restarts_by_slot.values())
    assert len(tasks) <= len(soup) + 3 * (max(defaults.REPLACEMENTS_KEPT, most + 1) + 1)


# ---- a worker ------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _short_offline_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(defaults, "ALONE_AFTER_MS", 50)
    monkeypatch.setattr(worker, "OFFLINE_POLL_S", 0.01)


def on_this_node(task_id: str = "t1") -> objects.Task:
    created = make_task(task_id)
    created.service_id = "s"
    created.spec.restart.delay_ms = 0
    return created


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 -- no event to wait for
            await asyncio.sleep(0.001)


async def wait_for_replacement(node: Node, task_id: str) -> str:
    """Waits until a task has a running replacement."""
    async with asyncio.timeout(20):
        while True:
            for controller in node.worker.controllers.values():
                if controller.task.replaces == task_id and controller.status.state == RUNNING:
                    return controller.task.id
            await asyncio.sleep(0.001)


async def crash(node: Node, task_id: str) -> None:
    node.runtime.there.pop(task_id, None)
    node.worker.controllers[task_id].container_exited(
        ContainerExit(1, oom_killed=False, finished_at_unix_ms=now_unix_ms())
    )
    await node.until(task_id, FAILED)


@pytest.mark.parametrize("cause", ["no session", "etcd is full"])
def test_offline_worker_replaces_a_failed_task_and_reports_it(tmp_path: Path, cause: str) -> None:
    """The replacement runs without a leader and is reported together with the old task's final status."""

    async def scenario() -> None:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            restarting = group.create_task(node.worker.restart_while_offline())
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(on_this_node()))
            await node.until("t1", RUNNING)
            node.reporter.acknowledged((await node.reporter.next_batch()).batch)
            if cause == "no session":
                node.worker.session_lost()
            else:
                node.worker.leader_reports(cannot_write=True)
            await crash(node, "t1")
            created = await wait_for_replacement(node, "t1")
            batch = await node.reporter.next_batch()
            assert [
                (replacement.task_id, replacement.replaces, replacement.restart_count)
                for replacement in batch.replacements
            ] == [(created, "t1", 1)]
            assert batch.updates[0].task_id == "t1"
            assert batch.updates[0].status.state == FAILED
            node.worker.leader_reports(cannot_write=False)
            assert not node.worker.is_offline
            restarting.cancel()
            cancel_controllers(node.worker)

    play(scenario)


def test_nothing_is_replaced_while_connected_or_during_an_election(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader change does not trigger local restarts."""

    async def scenario() -> None:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            restarting = group.create_task(node.worker.restart_while_offline())
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(on_this_node()))
            await node.until("t1", RUNNING)
            await crash(node, "t1")
            await asyncio.sleep(0.15)
            assert list(node.worker.controllers) == ["t1"]
            assert not node.worker.is_offline
            monkeypatch.setattr(defaults, "ALONE_AFTER_MS", 3_600_000)
            node.worker.session_lost()
            assert not node.worker.is_offline
            restarting.cancel()

    play(scenario)


def test_local_replacement_survives_an_agent_restart(tmp_path: Path) -> None:
    """The next agent adopts the replacement, which keeps running if the leader accepts it and stops otherwise."""

    async def first() -> str:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            restarting = group.create_task(node.worker.restart_while_offline())
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(on_this_node("t1")))
            await node.until("t1", RUNNING)
            node.worker.session_lost()
            await crash(node, "t1")
            replacement_id = await wait_for_replacement(node, "t1")
            restarting.cancel()
            cancel_controllers(node.worker)
            there.update(node.runtime.there)
            return replacement_id

    async def second(replacement_id: str, *, taken: bool) -> None:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode(there=dict(there)))
            await node.worker.runtime_connected()
            batch = await node.reporter.next_batch()
            assert [replacement.task_id for replacement in batch.replacements] == [replacement_id]
            node.worker.apply_assignments(assigned(on_this_node("t1")))
            assert node.worker.controllers[replacement_id].task.desired_state == RUNNING, (
                "the leader has not rejected it"
            )
            response = dispatcher.AssignmentSet(
                type=dispatcher.ASSIGNMENT_SET_TYPE_INCREMENTAL, applies_to="s-1", results_in="s-2"
            )
            change = response.changes.add()
            change.assignment.task.CopyFrom(node.worker.controllers[replacement_id].task)
            change.action = dispatcher.ASSIGNMENT_ACTION_UPDATE if taken else dispatcher.ASSIGNMENT_ACTION_REMOVE
            node.worker.apply_assignments(response)
            assert (node.worker.controllers[replacement_id].task.desired_state == RUNNING) == taken
            if taken:
                cancel_controllers(node.worker)
            else:
                node.worker.controllers[replacement_id].container_exited(ContainerExit(143, False, now_unix_ms()))  # noqa: FBT003

    there: dict[str, ContainerView] = {}
    replacement_id = ""

    async def scenario() -> None:
        nonlocal replacement_id
        replacement_id = await first()
        await second(replacement_id, taken=True)
        await second(replacement_id, taken=False)

    play(scenario)


def test_acknowledgement_survives_an_agent_restart(tmp_path: Path) -> None:
    """A restarted agent leaves an acknowledged task's slot to the leader, however long it is offline."""

    async def scenario() -> None:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            await node.worker.runtime_connected()
            node.worker.apply_assignments(assigned(on_this_node()))
            await node.until("t1", RUNNING)
            await crash(node, "t1")
            node.reporter.acknowledged((await node.reporter.next_batch()).batch)
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            restarting = group.create_task(node.worker.restart_while_offline())
            await node.worker.runtime_connected()
            await until(lambda: node.worker.is_offline)
            await asyncio.sleep(0.15)  # gives a wrong replacement time to appear
            assert list(node.worker.controllers) == ["t1"]
            restarting.cancel()

    play(scenario)
    assert TaskRecords(tmp_path).load()[0].acknowledged


def test_offline_task_history_is_limited(tmp_path: Path) -> None:
    """Only a slot's latest finished tasks are kept, and the chain still starts at the task that the leader knows."""

    async def scenario() -> None:
        async with TaskGroup() as group:
            node = make_node(tmp_path, group, ScriptedNode())
            restarting = group.create_task(node.worker.restart_while_offline())
            await node.worker.runtime_connected()
            first = on_this_node()
            first.spec.restart.max_delay_ms = 0
            node.worker.apply_assignments(assigned(first))
            await node.until("t1", RUNNING)
            node.worker.session_lost()
            last = "t1"
            for _ in range(defaults.REPLACEMENTS_KEPT + 4):
                previous, before = last, set(node.worker.controllers)
                await crash(node, previous)
                await until(lambda before=before: bool(set(node.worker.controllers) - before))
                (last,) = set(node.worker.controllers) - before
                await node.until(last, RUNNING)
            await until(lambda: len(node.reporter._replacements) <= defaults.REPLACEMENTS_KEPT + 1)
            batch = await node.reporter.next_batch()
            assert len(batch.replacements) == defaults.REPLACEMENTS_KEPT + 1
            known = "t1"
            for replacement in batch.replacements:
                assert replacement.replaces == known
                known = replacement.task_id
            assert known == last
            restarting.cancel()
            cancel_controllers(node.worker)

    play(scenario)
