"""The dispatcher's work, messages and bytes grow with a change and with the nodes that it concerns."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from orch_manager.dispatcher import broadcast
from orch_manager.state import task_states
from orch_proto.dispatcher_pb2 import StatusBatch
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Cluster, Node, Secret, Service, Task
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, HEALTH_STATE_UNHEALTHY, TaskState
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.feed_harness import Harness, attached, network, node_id_of, service, task
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

WEB, DB = service("web", "front"), service("db", "back")


@asynccontextmanager
async def cluster(nodes: int, replicas: int) -> AsyncIterator[Harness]:
    """Nodes 0 and 1 run `replicas` tasks of db, with a secret. Every other node runs a task of web."""
    tasks = [task(DB, slot + 1, node_id_of(slot % 2)) for slot in range(replicas)]
    tasks[0].spec.container.secrets.add(secret_id="key")
    tasks += [task(WEB, number, node_id_of(number)) for number in range(2, nodes)]
    async with attached(nodes, network("front"), network("back"), WEB, DB, Secret(id="key"), *tasks) as harness:
        yield harness


async def stop(harness: Harness, of: Service, slot: int) -> str:
    await harness.edit(
        Task, task_id := task(of, slot, "").id, lambda item: setattr(item, "desired_state", task_states.SHUTDOWN)
    )
    return task_id


async def replace(harness: Harness, of: Service, slot: int, node_id: str) -> None:
    """Fails a task and starts its replacement."""
    new = task(of, 1000 + slot, node_id)
    new.status.state, new.restart_count = task_states.ASSIGNED, 1
    failed = task(of, slot, "").id
    await asyncio.gather(
        harness.edit(Task, failed, lambda item: setattr(item.status, "state", task_states.FAILED)), harness.create(new)
    )
    await asyncio.sleep(0.5)
    await harness.edit(Task, new.id, lambda item: setattr(item.status, "state", task_states.RUNNING))


def test_a_change_for_two_nodes_costs_the_same_in_any_cluster() -> None:
    """Neither the other nodes nor the other tasks of the service add to the work, or learn of it."""

    async def work(nodes: int, replicas: int) -> Counter[str]:
        async with cluster(nodes, replicas) as harness:
            harness.order.clear()
            with lines_run("orch_manager.dispatcher") as lines:
                await replace(harness, DB, 3, node_id_of(0))
                await stop(harness, DB, 4)
                await harness.edit(Secret, "key", lambda item: item.spec.annotations.labels.update(a="b"))
                await harness.edit(Cluster, "cluster", lambda item: item.spec.annotations.labels.update(a="b"))
                await harness.edit(Node, node_id_of(0), lambda item: item.spec.annotations.labels.update(a="b"))
                await harness.settle()
            assert set(harness.order) == {node_id_of(0), node_id_of(1)}
            return lines

    assert_no_growth(run(work(4, 6)), run(work(30, 100)))


def test_a_new_node_costs_each_node_on_an_overlay_one_small_message() -> None:
    """They admit its VXLAN before it has a task."""

    async def work() -> None:
        async with cluster(30, 6) as harness:
            await harness.create(Node(id="new", description={"data_path_address": "198.51.100.1"}))
            messages = await harness.settle()
            assert len(messages) == 30
            assert max(message.ByteSize() for message in messages) < 150
            assert all("198.51.100.1" in node.agent.assigned.peers for node in harness.nodes.values())

    run(work())


def test_a_failed_task_costs_each_node_two_small_messages() -> None:
    """It does not matter how large its service is."""

    async def check(nodes: int) -> None:
        async with cluster(nodes, 2) as harness:
            await replace(harness, WEB, 2, node_id_of(3))
            await asyncio.sleep(1)
            received = harness.node(4).received
            assert len(received) <= 2
            assert sum(message.ByteSize() for message in received) <= 400

    run(check(5))
    run(check(60))


def test_a_replacement_goes_ahead_of_a_large_change() -> None:
    """The other orders wait for the broadcast, which brings each node its task and all endpoints in one message."""

    async def scenario() -> None:
        async with cluster(40, 2) as harness:
            tasks = [task(WEB, 100 + number, node_id_of(number)) for number in range(2, 40)]
            tasks[-1].status.state, tasks[-1].restart_count = task_states.ASSIGNED, 1
            harness.order.clear()
            await harness.create(*tasks)
            assert len(await harness.settle()) == len(tasks)
            assert harness.order[0] == tasks[-1].node_id

    run(scenario())


def test_orders_gather_while_the_control_loops_have_a_backlog() -> None:
    """Several steps of a large change reach each node in one message."""

    async def scenario() -> None:
        async with cluster(22, 2) as harness:
            for step in (100, 200, 300):
                harness.registry.distributor.broadcaster.note_backlog(has_backlog=True)
                await harness.create(*(task(WEB, step + number, node_id_of(number)) for number in range(2, 22)))
                await asyncio.sleep(0.1)
            harness.registry.distributor.broadcaster.note_backlog(has_backlog=False)
            assert len(await harness.settle()) == 20

    run(scenario())


@pytest.mark.parametrize("fate", ["failed", "deleted"])
def test_a_backlog_does_not_hold_back_the_news_of_a_dead_task(fate: str) -> None:
    """Nodes would keep sending it requests."""

    async def scenario() -> None:
        async with cluster(22, 2) as harness:
            broadcaster = harness.registry.distributor.broadcaster
            broadcaster.note_backlog(has_backlog=True)
            await harness.create(*(task(WEB, 100 + number, node_id_of(number)) for number in range(2, 22)))
            dead = task(WEB, 2, "").id
            if fate == "failed":
                await harness.edit(Task, dead, lambda item: setattr(item.status, "state", task_states.FAILED))
            else:
                await harness.store.update(lambda transaction: transaction.delete(Task, dead), reason="test")
            await asyncio.sleep(0)
            broadcaster.note_backlog(has_backlog=True)
            await asyncio.sleep(0.5)
            endpoints = harness.node(5).agent.assigned.services["web"].networks[0].endpoints
            assert dead not in {endpoint.task_id for endpoint in endpoints}

    run(scenario())


def test_a_task_waits_only_for_the_endpoints_that_were_committed_before_it() -> None:
    """Otherwise each node of a broadcast would publish a version, which all later nodes must be sent."""

    async def scenario() -> None:
        async with cluster(22, 2) as harness:
            distributor, assignments = harness.registry.distributor, harness.node(5).session.assignments
            distributor.broadcaster.note_backlog(has_backlog=True)
            await harness.create(*(task(WEB, 100 + number, node_id_of(number)) for number in range(2, 22)))
            await asyncio.sleep(0.1)
            assert assignments.needs_publication
            await distributor._catch_up()
            await harness.edit(Service, "web", lambda item: item.spec.task.networks[0].aliases.append("www"))
            assert not assignments.needs_publication
            await harness.edit(Task, task(WEB, 105, "").id, lambda item: setattr(item.status, "message", "newer"))
            assert assignments.needs_publication

    run(scenario())


def test_an_acknowledgement_that_may_wait_comes_with_the_endpoints() -> None:
    """If none follow, it comes alone."""

    async def scenario() -> None:
        async with cluster(2, 2) as harness:
            stream = harness.node(0).stream
            writer = asyncio.create_task(stream._write_statuses())
            for number, health in enumerate((HEALTH_STATE_HEALTHY, HEALTH_STATE_UNHEALTHY), 1):
                batch = StatusBatch(batch=number, ack_may_wait=True)
                status = batch.updates.add(task_id=task(DB, 1, "").id).status
                status.state, status.health.state = task_states.RUNNING, health
                stream._batches.put_nowait(batch)
                await asyncio.sleep(1)
            writer.cancel()
            acks = [(each.status_ack.batch, each.assignments.acknowledged_batch) for each in harness.node(0).received]
            assert [each for each in acks if any(each)] == [(1, 0), (0, 2)]

    run(scenario())


def test_stuck_nodes_delay_no_other_and_get_no_queue() -> None:
    """Only so many messages are in flight at first. Once a stuck node reads again, one more brings it up to date."""

    async def scenario() -> None:
        async with cluster(60, 2) as harness:
            *stuck, last = (harness.nodes[key] for key in sorted(map(node_id_of, range(2, 60))))
            for node in stuck:
                node.is_reading.clear()
            before = sum(node.session.assignments.number for node in stuck)
            await harness.edit(Service, "web", lambda item: item.spec.task.networks[0].aliases.append("www"))
            await asyncio.sleep(0.05)
            assert sum(node.session.assignments.number for node in stuck) - before == broadcast._SENDING_SESSIONS
            for slot in range(100, 105):
                await harness.create(task(WEB, slot, last.node_id))
                await asyncio.sleep(1)
            assert len(last.agent.assigned.services["web"].networks[0].endpoints) == 63
            stuck[0].is_reading.set()
            await asyncio.sleep(1)
            assert len(stuck[0].received) == 2
            assert stuck[0].agent.assigned.services == last.agent.assigned.services

    run(scenario())


def test_only_a_detached_follower_holds_up_a_drain() -> None:
    """It does so until it has confirmed in a new session, or is down."""

    async def scenario() -> None:
        async with cluster(4, 8) as harness:
            harness.node(3).detach()
            first = await stop(harness, DB, 1)
            await harness.settle()
            assert harness.node(0).drained == [first]
            harness.node(1).detach()
            second = await stop(harness, DB, 3)
            await harness.settle()
            assert harness.node(0).drained == [first]
            await harness.node(1).attach()
            await harness.settle()
            assert harness.node(0).drained == [first, second]
            harness.node(1).detach()
            third = await stop(harness, DB, 5)
            await harness.edit(Node, node_id_of(1), lambda item: setattr(item.status, "state", NODE_STATE_DOWN))
            fourth = await stop(harness, DB, 7)
            await harness.settle()
            assert set(harness.node(0).drained) == {first, second, third, fourth}

    run(scenario())


def test_a_new_leader_waits_for_every_node_once() -> None:
    """It cannot know what a node that has not attached was told."""

    async def scenario() -> None:
        async with cluster(3, 4) as harness:
            await harness.new_term()
            await asyncio.gather(harness.node(0).attach(), harness.node(1).attach())
            first = await stop(harness, DB, 1)
            await harness.settle()
            assert harness.node(0).drained == []
            await harness.node(2).attach()
            await harness.settle()
            harness.node(2).detach()
            second = await stop(harness, DB, 3)
            await harness.settle()
            assert harness.node(0).drained == [first, second]

    run(scenario())


@pytest.mark.parametrize("desired_state", [task_states.SHUTDOWN, task_states.REMOVE])
def test_removing_a_service_ends_its_drains(desired_state: TaskState.ValueType) -> None:
    """Whether a task was being replaced or scaled away, it no longer waits for a node that does not confirm."""

    async def scenario() -> None:
        async with cluster(3, 4) as harness:
            harness.node(1).is_reading.clear()
            task_id = task(DB, 1, "").id
            await harness.edit(Task, task_id, lambda stored: setattr(stored, "desired_state", desired_state))
            await harness.settle()
            assert harness.node(0).drained == []
            await harness.edit(Service, DB.id, lambda stored: setattr(stored, "pending_delete", True))
            await harness.edit(Task, task_id, lambda stored: setattr(stored, "desired_state", task_states.REMOVE))
            await harness.settle()
            assert harness.node(0).drained == [task_id]

    run(scenario())


def test_a_drain_waits_for_the_followers_of_a_topic_that_its_service_has_left() -> None:
    """A node that has not applied the end of a published port still sends its traffic to the task."""

    async def scenario() -> None:
        async with cluster(3, 4) as harness:
            await harness.edit(Service, "db", lambda item: item.endpoint.ports.add(published_port=80))
            await harness.settle()
            harness.node(2).is_reading.clear()
            await harness.edit(Service, "db", lambda item: item.endpoint.ClearField("ports"))
            await harness.settle()
            stopped = await stop(harness, DB, 1)
            await harness.settle()
            assert harness.node(0).drained == []
            harness.node(2).is_reading.set()
            await harness.settle()
            assert harness.node(0).drained == [stopped]

    run(scenario())


def test_tasks_that_stop_together_share_one_confirmation() -> None:
    """Each follower is asked once, and their node learns of them in one message."""

    async def scenario() -> None:
        async with cluster(3, 8) as harness:
            stopped = await asyncio.gather(*(stop(harness, DB, slot) for slot in (1, 3, 5)))
            messages = await harness.settle()
            assert sum(message.assignments.confirm for message in messages) == 2
            assert [set(each.traffic_drained.task_ids) for each in messages if each.HasField("traffic_drained")] == [
                set(stopped)
            ]

    run(scenario())


def test_a_node_that_never_confirms_holds_up_the_drains_of_others_only_for_a_while() -> None:
    """It keeps holding up those of the services that it follows."""

    async def scenario() -> None:
        async with cluster(4, 4) as harness:
            await harness.new_term()
            harness.node(3).is_reading.clear()
            await asyncio.gather(*(node.attach() for node in harness.nodes.values()))
            await stop(harness, DB, 1)
            await asyncio.sleep(60)
            stopped = await stop(harness, DB, 3)
            await stop(harness, WEB, 2)
            await harness.settle()
            assert (harness.node(0).drained, harness.node(2).drained) == ([stopped], [])

    run(scenario())
