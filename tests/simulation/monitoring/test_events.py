"""The events that a manager derives from its log, and how they survive."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from orch_manager.dispatcher import task_statuses
from orch_manager.events import recorder
from orch_manager.events.database import EventDatabase
from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.events import describe_event
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterEvent, EventsRequest, Filter, ObjectEventsRequest
from orch_proto.dispatcher_pb2 import TaskStatusUpdate
from orch_proto.objects_pb2 import Task
from orch_rpc.audit import AuditEntry, recording_to
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.reports import read, story
from support.simulation.virtual_time import run

TRACEBACK = "Traceback (most recent call last):\nKeyError: 'hunter2'"


@asynccontextmanager
async def shop(directory: Path, replicas: int = 2) -> AsyncIterator[SimulatedCluster]:
    """Runs a cluster in which eve has deployed a stack of team shop."""
    cluster = SimulatedCluster(1)
    cluster.state_dir = directory
    await cluster.start()
    await cluster.set_team()
    calling_as(Caller(CallerKind.USER, "eve", user_role=UserRole.ADMIN), "Control/ApplyStack")
    await cluster.apply(stack(service("web", replicas)))
    await cluster.converge()
    await asyncio.sleep(1)
    try:
        yield cluster
    finally:
        await cluster.finish()


async def restart(cluster: SimulatedCluster) -> None:
    await cluster.stop()
    calling_as(LOCAL)
    await cluster.start()


async def crash(cluster: SimulatedCluster) -> Task:
    task = next(task for task in cluster.store.all(Task) if task_states.is_serving(task))
    status = types.TaskStatus(state=task_states.FAILED, error="task: non-zero exit (1)", output=TRACEBACK)
    status.reason, status.container.exit_code = types.FAILURE_REASON_EXIT_CODE, 1
    updates = [TaskStatusUpdate(task_id=task.id, status=status)]
    calling_as(LOCAL, "Dispatcher/Attach")
    await cluster.store.update(lambda tx: task_statuses.apply(tx, task.node_id, updates), reason="test")
    return task


def test_a_deploy_is_a_handful_of_sentences(tmp_path: Path) -> None:
    """They name the author, the release and the status, however many replicas there are."""

    async def scenario() -> None:
        async with shop(tmp_path, 40) as cluster:
            await cluster.scale("shop_web", 30)
            await cluster.remove("shop")
            await asyncio.sleep(5)
            assert await story(cluster, filters=[Filter(key="stack", values=["shop"])]) == [
                "shop release 1 deployed by eve",
                "shop_web created by eve",
                "shop release 1 succeeded",
                "shop_web scaled by eve: from 40 to 30",
                "shop removed by eve",
                "shop_web removed by eve",
            ]
            assert await story(cluster, last=1) == ["shop_web removed by eve"]

    run(scenario())


def test_output_outlives_its_task_and_stays_private(tmp_path: Path) -> None:
    """It is in the event, but neither in the state, nor readable on the disk, nor shown to other users."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            task = await crash(cluster)
            assert all(b"hunter2" not in each.SerializeToString() for each in cluster.store.all(Task))
            await cluster.remove("shop")
            await asyncio.sleep(5)
            assert not cluster.store.all(Task)
            await restart(cluster)
            (event,) = (event for event in await read(cluster, "shop") if event.output)
            assert (event.output, event.failure, event.author) == (TRACEBACK, types.FAILURE_REASON_EXIT_CODE, "")
            assert describe_event(event) == f"failed on {event.attributes['node_name']}: exit code 1"
            assert (event.object_id, event.attributes["version"]) == (task.id, "1")
            for team in ("sho", "shop_web", "shop-test", "other"):
                kinds = {event.kind for event in await read(cluster, team)}
                assert kinds == {types.OBJECT_KIND_CLUSTER, types.OBJECT_KIND_NODE}

    run(scenario())
    assert {b"hunter2" in path.read_bytes() for path in tmp_path.glob("events/*")} == {False}


@pytest.mark.parametrize("damage", [b"", b"not a database" * 1000])
def test_replay_neither_repeats_nor_loses(tmp_path: Path, damage: bytes) -> None:
    """After a restart the events are the same, also if the file was destroyed while the log still has them."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            before = await read(cluster)
            await cluster.stop()
            if damage:
                (tmp_path / "events" / "events.db").write_bytes(damage)
            await cluster.start()
            assert await read(cluster, until_position=before[-1].position) == before
            assert sum("deployed" in line for line in await story(cluster)) == 1

    run(scenario())


def test_selection(tmp_path: Path) -> None:
    """Times, positions and filters select events, and a follower ends at `until`."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            everything = await read(cluster)
            middle = everything[len(everything) // 2]
            at_ms, node = middle.timestamp_unix_ms, cluster.store.all(Task)[0].node_id
            for options, wanted in [
                ({"since_unix_ms": at_ms}, [each for each in everything if each.timestamp_unix_ms >= at_ms]),
                ({"until_unix_ms": at_ms}, [each for each in everything if each.timestamp_unix_ms <= at_ms]),
                ({"after_position": middle.position}, [each for each in everything if each.position > middle.position]),
                ({"last": 3}, everything[-3:]),
                ({"last": 1000}, everything),
            ]:
                assert await read(cluster, **options) == wanted
            for key, value, wanted in [
                ("node", node, [each for each in everything if each.attributes.get("node") == node]),
                ("service", "shop_web", [each for each in everything if "service" in each.attributes]),
                ("name", "web.2", [each for each in everything if each.object_name == "shop_web.2"]),
                ("id", middle.object_id[:9], [each for each in everything if each.object_id == middle.object_id]),
            ]:
                assert await read(cluster, filters=[Filter(key=key, values=[value])]) == wanted != []
            until_ms = int(asyncio.get_running_loop().time() + 60) * 1000
            following = asyncio.create_task(story(cluster, follow=True, until_unix_ms=until_ms))
            await asyncio.sleep(1)
            await cluster.scale("shop_web", 3)
            assert await following == ["shop_web scaled by eve: from 2 to 3"]

    run(scenario())


def test_lost_events_are_a_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the recorder cannot keep up, `orch events` and `docker events` say so."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            await cluster.manager.events.flush()
            monkeypatch.setattr(recorder, "_QUEUED_CHANGES", 5)
            await cluster.scale("shop_web", 10)
            await cluster.converge()
            monkeypatch.undo()
            await cluster.scale("shop_web", 1)
            assert (await story(cluster))[-3:] == [
                "shop release 1 succeeded",
                "history is incomplete: no reachable manager has the events up to this time",
                "shop_web scaled by eve: from 10 to 1",
            ]
            swarm = cluster.manager.control.events.object_events(ObjectEventsRequest())
            assert "gap" in [event.action async for event in swarm]

    run(scenario())


def test_every_rejection_is_audited(tmp_path: Path) -> None:
    """A flood of changes that overflows the transition log loses no audit record."""

    def reject_in_a_flood(transaction: Transaction) -> None:
        task = transaction.edit(Task, transaction.all(Task)[0].id)
        task.status.state, task.status.reason = task_states.FAILED, types.FAILURE_REASON_MOUNT
        transaction.update(task)

    async def scenario() -> None:
        entries: list[AuditEntry] = []
        with recording_to(entries.append):
            async with shop(tmp_path) as cluster:
                for watch in cluster.store._feed.watches - {cluster._watch}:
                    if watch._queue_events == defaults.WATCH_QUEUE_EVENTS:
                        watch._queue_events = 0
                await cluster.store.update(reject_in_a_flood, reason="test")
                await asyncio.sleep(1)
        assert [entry.method for entry in entries] == ["Node/StartTask"]

    run(scenario())


def test_one_users_searches_do_not_hold_up_anothers(tmp_path: Path) -> None:
    """One thread reads the store, and a search that matches nothing can take seconds there."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            finished: list[str] = []

            async def search(user: str) -> None:
                calling_as(Caller(CallerKind.USER, user, user_role=UserRole.READ))
                request = EventsRequest(filters=[Filter(key="name", values=["nothing"])])
                assert [event async for event in cluster.manager.control.events.events(request)]
                finished.append(user)

            await asyncio.gather(*map(search, ["eve"] * 20 + ["ann"]))
            assert finished.index("ann") < 10

    run(scenario())


def test_dockers_filters_select_by_type_action_and_object(tmp_path: Path) -> None:
    """``container`` means a task, and ``--last`` counts only the events that match."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:

            async def found(last: int = 0, **filters: str) -> list[ClusterEvent]:
                conditions = [Filter(key=key, values=[value]) for key, value in filters.items()]
                return await read(cluster, until_position=2**60, last=last, filters=conditions)

            assert {event.kind for event in await found(type="container")} == {types.OBJECT_KIND_TASK}
            assert {event.action for event in await found(event="running")} == {"running"}
            assert {event.object_name for event in await found(container="shop_web.2")} == {"shop_web.2"}
            assert [event.kind for event in await found(last=1, type="node")] == [types.OBJECT_KIND_NODE]
            assert not await found(volume="shop_web")

    run(scenario())


def test_events_do_not_grow_with_their_objects(tmp_path: Path) -> None:
    """Managers and pages hold hundreds of events at once. Small labels stay, for filters."""

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            spec = service("big", 1)
            for labels in (spec.annotations.labels, spec.task.container.labels):
                labels.update({"a": "x" * 200_000, "team": "blue"})
            await cluster.apply(stack(spec))
            await cluster.converge()
            events = await read(cluster, until_position=2**60, filters=[Filter(key="label", values=["team=blue"])])
            assert any(event.swarm_events and event.kind == types.OBJECT_KIND_TASK for event in events)
            assert max(event.ByteSize() for event in events) < 10_000

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("team", "wanted", "flood"),
    [
        ("shop", {}, "other"),
        ("shop", {"service": ["shop_web"]}, "shop_db"),
        ("shop", {"stack": ["shop"]}, "shop-test_web"),
        ("shop", {"service": ["shop_web", "other"]}, "other"),
        ("", {"stack": ["shop"]}, "other"),
        ("", {"service": ["shop_web"]}, "other"),
        ("", {"service": ["shop_web", "shop_db"]}, "other"),
        ("", {"node": ["node0", "node1"]}, "other"),
    ],
)
def test_a_read_does_not_search_the_events_of_others(
    tmp_path: Path, team: str, wanted: dict[str, list[str]], flood: str
) -> None:
    """The work of a read does not grow with the events of another service."""
    filters = [{"key": key, "values": values} for key, values in wanted.items()]

    async def scenario() -> None:
        async with shop(tmp_path) as cluster:
            recorder, steps = cluster.manager.events, []
            await recorder.flush()
            others = [ClusterEvent(position=number, object_name=flood, action="new") for number in range(1, 20_000)]
            for each in others:
                each.attributes["service"] = flood
                each.team = "shop" if flood.startswith("shop") else ""
                each.timestamp_unix_ms = 2**50

            def fill(database: EventDatabase) -> None:
                database.add(others)
                database.save(0)
                database._sql.set_progress_handler(lambda: steps.append(1), 1000)

            await recorder.use(fill)
            assert await read(cluster, team, last=1000, filters=filters)
            assert len(steps) < 20

    run(scenario())
