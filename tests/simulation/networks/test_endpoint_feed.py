"""A snapshot plus deltas equals the current state, through any changes, slow readers and disconnects."""

import asyncio
import copy
from compression import zstd
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_agent.assignments import AssignmentDelta, Assignments, AssignmentSequenceError
from orch_agent.endpoint_topics import EndpointTopics
from orch_manager.dispatcher import feed, topics
from orch_manager.dispatcher.endpoints import gets_traffic
from orch_manager.state import task_states
from orch_manager.state.routes import is_ingress
from orch_manager.state.volumes.copies import DIVERGED
from orch_manager.state.volumes.copy_changes import new_copy
from orch_proto.dispatcher_pb2 import EndpointBatch, Renumbering, ServiceEndpoints
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Cluster, Node, Service, Task, VolumeCopy
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_rpc.batching import by_size
from support.followers import describe
from support.simulation.feed_harness import Harness, Reader, attached, network, node_id_of, service, task
from support.simulation.virtual_time import run

NETWORKS = ((), ("a",), ("b",), ("a", "b"), ("secret",))
STEPS = """start start advance advance stop delete address networks publish route rename remove
key down ingress pause resume attach detach term overflow wait"""


def toggle(items: Any, **fields: Any) -> None:
    if items:
        del items[:]
    else:
        items.add(**fields)


async def change_service(harness: Harness, step: str, name: str, pick: int) -> None:
    joined, edit = NETWORKS[pick % len(NETWORKS)], partial(harness.edit, Service, name)
    if (stored := harness.store.get(Service, name)) is None:
        await harness.create(service(name, *joined))
    elif step == "start":
        await harness.create(task(stored, harness.store.index, node_id_of(pick % 3)))
    elif step == "networks":
        await edit(lambda item: item.spec.task.CopyFrom(service(name, *joined).spec.task))
    elif step == "publish":
        await edit(lambda item: toggle(item.endpoint.ports, published_port=80))
    elif step == "route":
        await edit(lambda item: toggle(item.spec.endpoint.routes, host=name, port=80))
    elif step == "rename":
        await edit(lambda item: setattr(item.spec.annotations, "name", f"{name}{pick}"))
    else:
        await harness.store.update(lambda transaction: transaction.delete(Service, name), reason="test")


async def change_task(harness: Harness, step: str, chosen: Task, pick: int) -> None:
    edit = partial(harness.edit, Task, chosen.id)
    if step == "advance":
        await edit(lambda item: setattr(item.status.health, "state", pick % 4))
        await edit(lambda item: setattr(item.status, "state", task_states.FAILED) if pick > 8 else None)
    elif step == "stop":
        await edit(lambda item: setattr(item, "desired_state", task_states.SHUTDOWN))
    elif step == "address":
        await edit(lambda item: [each.addresses.insert(0, f"10.0.9.{pick}/16") for each in item.networks])
    else:
        await harness.store.update(lambda transaction: transaction.delete(Task, chosen.id), reason="test")


async def perform(harness: Harness, step: str, number: int, pick: int) -> None:
    node, tasks = harness.node(number), harness.store.all(Task)
    if step in ("start", "networks", "publish", "route", "rename", "remove"):
        await change_service(harness, step, f"web{number}", pick)
    elif step in ("advance", "stop", "delete", "address") and tasks:
        await change_task(harness, step, tasks[(pick + number) % len(tasks)], pick)
    elif step == "key":
        moved = {"data_path_key": bytes([pick]), "data_path_address": f"192.0.{pick % 2}.{number}"}
        await harness.edit(Node, node.node_id, lambda item: item.MergeFrom(Node(description=moved)))
    elif step == "down":
        node.detach()
        await harness.edit(Node, node.node_id, lambda item: setattr(item.status, "state", NODE_STATE_DOWN))
    elif step == "ingress":
        config = Cluster(spec={"ingress": {"constraints": [f"node.hostname == host{number}"]}}).spec.ingress
        await harness.edit(Cluster, "cluster", lambda item: item.spec.ingress.CopyFrom(config))
    elif step == "overflow":
        harness.store._feed.resync(harness.store.index)
    elif step in ("pause", "resume", "detach"):
        {"pause": node.is_reading.clear, "resume": node.is_reading.set, "detach": node.detach}[step]()
    else:
        await {"attach": node.attach, "term": harness.new_term}.get(step, partial(asyncio.sleep, 0.5))()


def rows_in(item: ServiceEndpoints) -> dict[tuple[str, str], object]:
    return {
        (on.network_id, each.task_id): (each, is_serving)
        for on in item.networks
        for is_serving, endpoints in ((True, on.endpoints), (False, on.silent))
        for each in endpoints
    }


class Mirror:
    """Follows only what the deltas name, as the node's network does."""

    def __init__(self, node: Reader) -> None:
        self.node, node.on_delta = node, self.apply
        self.rows = {key: rows_in(item) for key, item in node.agent.assigned.services.items()}
        self.peers = dict(node.agent.assigned.peers)

    def apply(self, delta: AssignmentDelta) -> None:
        assigned = self.node.agent.assigned
        self.rows = {key: rows for key, rows in self.rows.items() if key not in delta.services_removed}
        self.rows |= {key: rows_in(assigned.services[key]) for key in delta.services}
        for key, rows in delta.endpoints.items():
            self.rows[key] = {place: row for place, row in (self.rows[key] | rows).items() if row}
        self.peers = {address: key for address, key in self.peers.items() if address not in delta.peers}
        self.peers |= {address: assigned.peers[address] for address in delta.peers & assigned.peers.keys()}
        assert self.rows == {key: rows_in(item) for key, item in assigned.services.items()}
        assert self.peers == assigned.peers


def check(harness: Harness, node: Reader) -> None:
    """Compares what a node has with what it should have, and nothing else."""
    store, assigned = harness.store, node.agent.assigned
    live = [each for each in store.all(Task) if not task_states.is_terminal(each)]
    own = {joined.network_id for each in live if each.node_id == node.node_id for joined in each.networks}
    expected = {
        item.id: described
        for item in store.all(Service)
        if (described := describe(store, item)).ports
        or (described.routes and is_ingress(store, node.node_id))
        or own & {on.network_id for on in described.networks}
    }
    assert assigned.services == expected
    nodes = {each.id: each for each in store.all(Node)}
    assert {
        (each.task_id, each.address, each.data_path_address)
        for item in assigned.services.values()
        for on in item.networks
        for each in on.endpoints
    } == {
        (each.id, joined.addresses[0].split("/")[0], nodes[each.node_id].description.data_path_address)
        for each in live
        for joined in each.networks
        if each.service_id in expected and gets_traffic(each) and task_states.node_is_up(nodes[each.node_id])
    }
    needs_peers = any(item.networks for item in expected.values())
    peers = {each.description.data_path_address: each.description.data_path_key for each in nodes.values()}
    assert assigned.peers == (peers if needs_peers else {})


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 2, deadline=None)
@given(
    steps=st.lists(st.tuples(st.sampled_from(STEPS.split()), st.integers(0, 2), st.integers(0, 11)), min_size=25),
    is_cramped=st.booleans(),
)
def test_nodes_end_up_with_the_current_state(steps: list[tuple[str, int, int]], *, is_cramped: bool) -> None:
    """Also with logs, batches and iterations so small that they overflow. Unused topics are freed."""

    async def scenario() -> None:
        secret, web = network("secret"), service("web0", "a")
        secret.spec.encrypted = True
        tasks = [task(web, 200 + number, node_id_of(number % 2)) for number in range(3)]
        async with attached(3, network("a"), network("b"), secret, web, service("web1", "b"), *tasks) as harness:
            for node in harness.nodes.values():
                Mirror(node)
            for step in steps:
                await perform(harness, *step)
            for node in harness.nodes.values():
                node.is_reading.set()
            await harness.settle()
            for node in (node for node in harness.nodes.values() if node.sender):
                check(harness, node)
            await asyncio.gather(*(node.attach() for node in harness.nodes.values() if not node.sender))
            await harness.settle()
            for node in harness.nodes.values():
                check(harness, node)
            await harness.new_term()
            await asyncio.gather(*(node.attach() for node in harness.nodes.values()))
            await harness.settle()
            for each in harness.store.all(Task)[::2]:  # by the handles that the new leader has given them
                await change_task(harness, "stop", each, 0)
            await harness.settle()
            for node in harness.nodes.values():
                check(harness, node)
            used = {harness.registry.distributor.feed.topic_of(item.id) for item in harness.store.all(Service)} - {None}
            assert set(harness.registry.distributor.feed._topics.values()) == used

    with pytest.MonkeyPatch.context() as patch:
        if is_cramped:
            patch.setattr(topics, "_SHORTEST_LOG_BYTES", 0)
            patch.setattr(topics, "by_size", partial(by_size, limit_bytes=100))
            patch.setattr(feed, "_TASKS_PER_ITERATION", 1)
        run(scenario())


@pytest.mark.parametrize("mounted_by", ["the task", "its sidecar"])
def test_nodes_learn_that_a_peer_is_down_and_that_its_volume_has_failed_over(mounted_by: str) -> None:
    """The task leaves the load balancers, but stays listed, so that each node can decide when to reset connections."""

    async def scenario() -> None:
        app, db = service("app", "a"), service("db", "a")
        writer = task(db, 2, node_id_of(1))
        side = service("side")
        side.spec.task.container.namespaces.network = "service:db"
        sidecar = task(side, 2, writer.node_id)
        sidecar.target_task_id = writer.id
        mounting = writer if mounted_by == "the task" else sidecar
        mounting.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
        data = new_copy("data", writer.node_id)
        async with attached(
            2, network("a"), app, db, side, task(app, 1, node_id_of(0)), writer, sidecar, data
        ) as harness:

            async def flags() -> tuple[bool, bool]:
                await harness.settle()
                (endpoint,) = harness.node(0).agent.assigned.services["db"].networks[0].silent
                return endpoint.node_is_down, endpoint.has_failed_over

            harness.node(1).detach()
            await harness.edit(Node, writer.node_id, lambda item: setattr(item.status, "state", NODE_STATE_DOWN))
            await harness.edit(Task, writer.id, lambda item: setattr(item, "desired_state", task_states.SHUTDOWN))
            assert await flags() == (True, False)
            await harness.edit(VolumeCopy, data.id, lambda item: setattr(item, "state", DIVERGED))
            assert await flags() == (True, True)

    run(scenario())


def test_a_new_leader_does_not_send_the_endpoints_again() -> None:
    """That also holds for a node that arrives after a change. Later changes refer to the new leader's handles."""

    def frame_bytes(node: Reader) -> int:
        return sum(len(frame) for message in node.received for frame in message.assignments.endpoint_batches)

    async def scenario() -> None:
        web = service("web0", "a")
        async with attached(3, network("a"), web) as harness:
            tasks = [task(web, number, node_id_of(number % 3)) for number in range(200, 0, -1)]
            for each in tasks:
                await harness.create(each)
                await asyncio.sleep(0.1)
            await harness.new_term()
            early, late, restarted = harness.nodes.values()
            restarted.agent = Assignments()
            for node, changed in zip(harness.nodes.values(), tasks, strict=False):
                node.received.clear()
                await node.attach()
                await asyncio.sleep(1)
                await change_task(harness, "stop", changed, 0)
                await asyncio.sleep(1)
            assert max(frame_bytes(early), frame_bytes(late)) < frame_bytes(restarted) / 2
            for node in harness.nodes.values():
                check(harness, node)

    run(scenario())


def test_a_missed_version_ends_the_session() -> None:
    """The node does not apply a delta on top of a gap."""
    topic, node = topics.Topic(1, frozenset()), EndpointTopics()
    node.apply(topic.since(None), ())
    for address in ("192.0.2.1", "192.0.2.2"):
        topic.set_peer(address, b"")
        topic.commit()
    broken = copy.deepcopy(node)
    with pytest.raises(AssignmentSequenceError):
        broken.apply(topic.since(1), ())
    assert not broken.digests()  # so its next session gets everything
    assert len(node.apply(topic.since(0), ()).peers) == 2


@pytest.mark.parametrize(("is_known", "steps"), [(False, []), (True, [1])], ids=["unknown digest", "too many handles"])
def test_a_renumbering_that_does_not_fit_ends_the_session(steps: list[int], *, is_known: bool) -> None:
    """The node does not guess what the leader refers to, and asks for everything in its next session."""
    topic, node = topics.Topic(1, frozenset()), EndpointTopics()
    topic.set_peer("192.0.2.1", b"")
    topic.commit()
    node.apply(topic.since(None), ())
    (digest,) = node.digests()
    batch = EndpointBatch(topic=1, digest=digest if is_known else "other", renumbering=Renumbering(steps=steps))
    with pytest.raises(AssignmentSequenceError, match="does not have the endpoints"):
        node.apply([zstd.compress(batch.SerializeToString())], (), is_complete=True)
    assert not node.digests()


def test_every_node_learns_the_addresses_of_all_nodes() -> None:
    """Even a node without tasks does, also for a host that has not connected yet, and across a change of leader."""

    async def scenario() -> None:
        async with attached(2) as harness:

            async def further_addresses() -> set[str]:
                await harness.settle()
                (known,) = {node.agent.assigned.node_addresses for node in harness.nodes.values()}
                assert known >= {"192.0.2.1", "192.0.2.2"}
                return set(known - {"192.0.2.1", "192.0.2.2"})

            behind_nat = {"address": "198.51.100.7"}
            await harness.create(
                Node(id="new", status=behind_nat, description={"source_addresses": ["fd00::7", "not an address"]}),
                Node(id="neighbour", status=behind_nat),
            )
            assert await further_addresses() == {"198.51.100.7", "fd00::7"}
            await harness.new_term()
            for node in harness.nodes.values():
                await node.attach()
            assert await further_addresses() == {"198.51.100.7", "fd00::7"}
            await harness.store.update(lambda transaction: transaction.delete(Node, "new"), reason="test")
            assert await further_addresses() == {"198.51.100.7"}
            await harness.edit(Node, "neighbour", lambda node: setattr(node.status, "address", "198.51.100.8"))
            assert await further_addresses() == {"198.51.100.8"}

    run(scenario())
