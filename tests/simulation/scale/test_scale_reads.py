"""The cost of a read grows with its answer, not with the cluster."""

import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

import orch
from orch._objects import as_filters
from orch_gateway.mirror import Mirror
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.state.census import Census
from orch_manager.store import journal
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.control_pb2 import ServiceStatusRequest, WatchRequest
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Node, Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_TASK, TASK_STATE_FAILED, TaskState
from support.simulation.client_harness import _Control
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.filled_store import REPLICAS, fill, id_of
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import run

WEB = id_of("team0_web0")


@asynccontextmanager
async def filled(nodes: int) -> AsyncIterator[tuple[Store, Any]]:
    """Yields the store of a manager without control loops, and a client of it."""
    nowhere = Path("/nonexistent")
    options = ManagerOptions(run_dir=nowhere, audit_dir=nowhere, node_id="node0", version="", state_dir=nowhere)
    manager = Manager(options, lambda machine, _: MemoryDatastore(SharedLog(), machine, random.Random(1)))
    await manager.store.start()
    try:
        await fill(manager.store, nodes)
        control = _Control(cast("Any", SimpleNamespace(manager=manager)))
        connection: Any = SimpleNamespace(control=control, is_datastore_full=False)
        handles = {"services": orch.Services, "tasks": orch.Tasks, "nodes": orch.Nodes, "networks": orch.Networks}
        client = SimpleNamespace(**{name: handle(connection) for name, handle in handles.items()})
        client.cluster, client.connection = orch.ClusterHandle(connection), connection
        yield manager.store, client
    finally:
        await manager.store.stop()


async def set_state(store: Store, task_id: str, state: TaskState.ValueType = TASK_STATE_FAILED) -> None:
    task = copy_of(cast("Task", store.get(Task, task_id)))
    task.status.state = state
    await store.update(lambda tx: tx.update(task), reason="test")


def at_two_sizes(measure: Callable[[Store, Any], Awaitable[Counter[str]]]) -> list[Counter[str]]:
    async def scenario(nodes: int) -> Counter[str]:
        async with filled(nodes) as (store, client):
            return await measure(store, client)

    return [run(scenario(nodes)) for nodes in (10, 50)]


@pytest.mark.parametrize("where", [{"service": WEB}, {"node": id_of("node-1")}, {"id": id_of("team0_web0.1.0")}])
def test_a_filtered_list_visits_only_its_tasks(where: dict[str, str]) -> None:
    """That is `orch service ps`, `orch node ps` and `docker ps`."""

    async def measure(_store: Store, client: Any) -> Counter[str]:
        with lines_run() as lines:
            tasks = await client.tasks.list(**where)
            assert await client.nodes.by_id([tasks[0].node_id])
        return lines

    assert_no_growth(*at_two_sizes(measure))


def test_a_wait_reads_only_its_tasks() -> None:
    """The manager looks at the awaited service's tasks and their nodes, and at nothing else."""

    async def measure(_store: Store, client: Any) -> Counter[str]:
        reports = client.connection.control.WatchServiceStatus(ServiceStatusRequest(services=["team0_web0"]))
        async with aclosing(reports):
            with lines_run() as lines:
                report = await anext(reports)
        assert [service.running for service in report.services] == [REPLICAS]
        return lines

    assert_no_growth(*at_two_sizes(measure))


def test_paging_takes_linear_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Five times as many tasks, and so pages, take five times as long. Each is listed once, oldest first."""
    monkeypatch.setattr(defaults, "LIST_PAGE_BYTES", 10_000)

    async def measure(store: Store, client: Any) -> Counter[str]:
        with lines_run() as lines:
            tasks = await client.tasks.list()
        assert tasks == sorted(store.all(Task), key=lambda task: (task.meta.created_at_unix_ms, task.id))
        return lines

    assert_no_growth(*at_two_sizes(measure), factor=5.5)


def test_counts_visit_only_the_tasks_of_changed_services() -> None:
    """That is `orch service ls`, `docker service ls`, `docker info` and /metrics."""

    async def measure(store: Store, client: Any) -> Counter[str]:
        await client.services.task_counts()
        await set_state(store, id_of("team0_web0.1.0"))
        with lines_run() as lines:
            assert (await client.services.task_counts(id=WEB))[WEB].running == REPLICAS - 1
        return lines

    assert_no_growth(*at_two_sizes(measure))


def test_counts_are_right_after_any_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """They equal a new count, also if more has happened than the store remembers."""
    monkeypatch.setattr(journal, "_WRITES", 3)
    rng = random.Random(1)

    async def scenario() -> None:
        async with filled(10) as (store, _):
            census = Census(store)
            for _ in range(150):
                item: Any = copy_of(rng.choice(store.all(rng.choice([Task, Task, Node, Service]))))
                if isinstance(item, Service):
                    item.spec_version = rng.randrange(2)
                else:
                    states = TaskState.values() if isinstance(item, Task) else [NODE_STATE_DOWN, NODE_STATE_READY]
                    item.status.state = rng.choice(states)
                if isinstance(item, Task) and rng.random() < 0.3:
                    await store.update(lambda tx, item=item: tx.delete(Task, item.id), reason="test")
                else:
                    await store.update(lambda tx, item=item: tx.update(item), reason="test")
                if rng.random() < 0.4:
                    assert census.by_service() == Census(store).by_service()

    run(scenario())


def test_the_mirror_holds_only_the_tasks_that_were_asked_for() -> None:
    """After a write, it costs the manager only that write."""

    async def measure(store: Store, client: Any) -> Counter[str]:
        mirror, backend = Mirror(), cast("Any", SimpleNamespace(client=client, require_manager=lambda: None))
        assert not (await mirror.state(backend, 0)).tasks
        assert len((await mirror.with_tasks(backend, [WEB])).tasks) == REPLICAS
        await set_state(store, id_of("team0_web0.1.0"))
        await set_state(store, id_of("team0_web1.1.0"))
        await store.update(lambda tx: tx.delete(Task, id_of("team0_web0.2.0")), reason="test")
        with lines_run("orch_manager") as lines:
            state = await mirror.state(backend, float("inf"))
        assert state.tasks == {task.id: task for task in store.find(Task, service_id=WEB)}
        return lines

    assert_no_growth(*at_two_sizes(measure))


def test_a_watch_sends_the_changes_of_one_write_together() -> None:
    """A message for each would cost the leader several times as much during a deploy."""

    async def scenario() -> None:
        async with filled(10) as (store, client):
            request = WatchRequest(kinds=[OBJECT_KIND_TASK], filters=as_filters(service=WEB), batched=True, brief=True)
            async with aclosing(client.connection.control.Watch(request)) as events:
                assert [len((await anext(events)).objects) for _ in range(2)] == [REPLICAS, 0]
                await store.update(lambda tx: [tx.delete(Task, task.id) for task in tx.all(Task)], reason="test")
                assert len((await anext(events)).objects) == REPLICAS

    run(scenario())
