"""No stored object can stop the leader: an exception marks that object, and everything else continues."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from orch_manager.control_loops.allocator.loop import Allocator
from orch_manager.control_loops.cleanup import reaper, removal
from orch_manager.control_loops.orchestrator import slots
from orch_manager.dispatcher import assignments, feed, task_statuses
from orch_manager.dispatcher.service import _Stream
from orch_manager.scheduling import placement
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.service_status.task_progress import evaluate_service
from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.dispatcher_pb2 import TaskStatusUpdate
from orch_proto.objects_pb2 import Cluster, Network, Service, Task
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

pytestmark = pytest.mark.guarantee("nothing stalls the leader")

#: Where an exception is injected, and the stage that the mark must name.
SITES: dict[str, tuple[Any, str, str]] = {
    "deciding": (slots, "decide", "orchestrator"),
    "allocating": (Allocator, "_attach", "allocator"),
    "rebuilding allocations": (Allocator, "_observe_task", "allocator"),
    "placing": (placement, "_place_group", "scheduler"),
    "accounting": (NodeSet, "put_task", "scheduler"),
    "reaping": (reaper.TaskReaper, "observe", "task reaper"),
    "storing": (Transaction, "_record_create", "orchestrator"),
    "endpoints": (feed, "header_of", "dispatcher"),
    "assigning": (assignments, "_needs", "dispatcher"),
}


def break_function(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, is_bad: Callable[[Any], bool]) -> None:
    original = getattr(owner, name)

    def broken(*arguments: Any) -> Any:
        if any(map(is_bad, arguments)):
            raise ValueError("a bug")
        return original(*arguments)

    monkeypatch.setattr(owner, name, broken)


def is_bad_work(value: Any) -> bool:
    """Returns whether an argument is a task of the image bad:1, or holds its service."""
    value = value[0] if isinstance(value, list) and value else value
    if isinstance(value, Task):
        return value.spec.container.image == "bad:1"
    return isinstance(found := getattr(value, "service", None), Service) and is_bad_service(found)


def is_bad_service(value: Any) -> bool:
    return isinstance(value, Service) and value.spec.task.container.image == "bad:1"


async def started() -> SimulatedCluster:
    cluster = SimulatedCluster(3, nodes=2)
    cluster.invariants.allows_reconcile_errors = True
    await cluster.start()
    return cluster


def named(cluster: SimulatedCluster, name: str) -> Service:
    (found,) = cluster.store.find(Service, name=name)
    return found


def running(cluster: SimulatedCluster, name: str) -> int:
    tasks = cluster.store.find(Task, service_id=named(cluster, name).id)
    return sum(task.status.state == task.desired_state == task_states.RUNNING for task in tasks)


async def settle(cluster: SimulatedCluster, seconds: float = 4) -> None:
    await asyncio.sleep(seconds)
    cluster._fail_on_dead_loops()


@pytest.mark.slow
@pytest.mark.parametrize("site", SITES)
@pytest.mark.parametrize("ending", ["update", "remove"])
def test_an_exception_marks_one_service(site: str, ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The others converge, also under a new leader. The service recovers with an update, and can be removed."""
    owner, name, stage = SITES[site]
    break_function(monkeypatch, owner, name, is_bad_service if site == "endpoints" else is_bad_work)

    async def scenario() -> None:
        cluster = await started()
        await cluster.apply(stack(service("bad", 3), service("web", 2)))
        await settle(cluster)
        assert named(cluster, "shop_bad").reconcile_error == f"the {stage} failed: ValueError: a bug"
        assert evaluate_service(named(cluster, "shop_bad"), []).state == ServiceStatus.STATE_FAILED
        assert (named(cluster, "shop_web").reconcile_error, running(cluster, "shop_web")) == ("", 2)
        await cluster.stop()
        await cluster.start()
        await cluster.scale("shop_web", 3)
        await settle(cluster)
        assert (named(cluster, "shop_web").reconcile_error, running(cluster, "shop_web")) == ("", 3)
        if ending == "update":
            fixed = service("bad", 3)
            fixed.task.container.image = "good:1"
            await cluster.apply(stack(fixed, service("web", 3)))
        else:
            await cluster.remove("shop")
        await cluster.converge()
        assert len(cluster.store.all(Service)) == (2 if ending == "update" else 0)
        await cluster.finish()

    run(scenario())


def test_a_delay_that_overflows_is_harmless() -> None:
    """A stored value that admission would refuse marks the service, and an update clears the mark in the same write."""

    def store_delay(transaction: Transaction) -> None:
        for task in transaction.all(Task):
            failed = transaction.edit(Task, task.id)
            failed.status.state = task_states.FAILED
            failed.spec.restart.delay_ms = failed.spec.restart.max_delay_ms = 2**63 - 1
            transaction.update(failed)
        edited = transaction.edit(Service, transaction.all(Service)[0].id)
        edited.spec.task.restart.delay_ms = edited.spec.task.restart.max_delay_ms = 2**63 - 1
        transaction.update(edited)

    async def scenario() -> None:
        cluster = await started()
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        await cluster.store.update(store_delay, reason="test")
        await settle(cluster)
        assert "Value out of range" in named(cluster, "shop_web").reconcile_error
        assert [task.desired_state for task in cluster.store.all(Task)] == [task_states.RUNNING]  # no partial write
        await cluster.apply(stack(service("web", 1)))
        assert not named(cluster, "shop_web").reconcile_error
        await settle(cluster, 10)
        assert (named(cluster, "shop_web").reconcile_error, running(cluster, "shop_web")) == ("", 1)
        await cluster.finish()

    run(scenario())


def test_retries_back_off_and_clear_the_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retries become rare, and the first one that succeeds clears the mark."""
    break_function(monkeypatch, slots, "decide", is_bad_work)

    async def scenario() -> None:
        cluster = await started()
        await cluster.apply(stack(service("bad", 1)))
        await settle(cluster, 20)
        assert (
            4
            <= (cluster.manager.metrics.registry.get_sample_value("orch_faults_total", {"stage": "orchestrator"}) or 0)
            <= 7
        )
        monkeypatch.undo()
        await settle(cluster, 35)
        assert (named(cluster, "shop_bad").reconcile_error, running(cluster, "shop_bad")) == ("", 1)
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_a_task_too_large_to_store_marks_its_service(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store's refusal of the whole step is traced to the largest object."""
    new_task = task_states.new_task

    def inflated(owner: Service, *arguments: Any, **options: Any) -> Task:
        task = new_task(owner, *arguments, **options)
        task.service_labels["filler"] = "x" * defaults.TRANSACTION_BYTES * is_bad_service(owner)
        return task

    monkeypatch.setattr(task_states, "new_task", inflated)

    async def scenario() -> None:
        cluster = await started()
        await cluster.apply(stack(service("bad", 1), service("web", 1)))
        await settle(cluster, 1)
        assert "TransactionTooLarge" in named(cluster, "shop_bad").reconcile_error
        assert running(cluster, "shop_web") == 1
        await cluster.finish()

    run(scenario())


def test_a_bad_network_marks_itself_and_its_services() -> None:
    """Other networks still get subnets."""

    def store_network(transaction: Transaction) -> None:
        network, user = Network(id="bad"), Service(id="user", spec=service("user", 1, stack="odd"), spec_version=1)
        network.spec.annotations.name = "odd"
        network.spec.ipam.pools.add(subnet="10.0.0.0/99")
        user.spec.task.networks[0].target = "bad"
        transaction.create(network)
        transaction.create(user)
        good, web = Network(id="good"), Service(id="web", spec=service("web", 1), spec_version=1)
        good.spec.annotations.name = web.spec.task.networks[0].target = "good"
        transaction.create(good)
        transaction.create(web)

    async def scenario() -> None:
        cluster = await started()
        await cluster.store.update(store_network, reason="test")
        await settle(cluster)
        assert "network odd has a reconcile error" in named(cluster, "odd_user").reconcile_error
        assert running(cluster, "shop_web") == 1
        await cluster.finish()

    run(scenario())


def test_an_exception_without_an_object_pauses_one_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster carries the mark, and the other loops continue."""
    break_function(monkeypatch, removal.RemovalLoop, "step", bool)

    async def scenario() -> None:
        cluster = await started()
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        assert cluster.store.all(Cluster)[0].reconcile_error == "the removal loop failed: ValueError: a bug"
        await cluster.finish()

    run(scenario())


def test_a_status_that_cannot_be_written_spares_the_rest_of_its_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node keeps its session, and its other statuses are stored."""

    async def scenario() -> None:
        cluster = await started()
        await cluster.apply(stack(service("bad", 2), service("web", 2)))
        await cluster.converge()
        break_function(monkeypatch, task_statuses, "drop_reason", is_bad_work)
        tasks = cluster.store.find(Task, node_id="node0")
        updates = [TaskStatusUpdate(task_id=task.id, status=task.status) for task in tasks]
        for update in updates:
            update.status.message = "reported"
        registry = cluster.manager.registry
        await _Stream(registry, registry.sessions["node0"], None, cluster.manager.leader)._commit_statuses([], updates)
        await settle(cluster, 0.1)
        assert [task.service_name for task in cluster.store.all(Task) if task.status.message == "reported"] == [
            "shop_web"
        ]
        assert named(cluster, "shop_bad").reconcile_error == "the dispatcher failed: ValueError: a bug"
        await cluster.finish()

    run(scenario())
