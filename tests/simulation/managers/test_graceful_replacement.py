"""Updates and drains keep the spread, and keep a task serving, on a whole manager in virtual time."""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest

from orch_manager.store.transaction import Transaction
from orch_model.services.rollouts import update_state
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import NODE_STOP_REASON_SHUTDOWN, Node
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN, StackSpec
from support.simulation.cluster import service
from support.simulation.shop_harness import (
    FIRST,
    GLOBAL,
    LARGE,
    ONE_PER_NODE,
    ROLL_BACK,
    START_FIRST,
    TWO,
    V2,
    VOLUME,
    Cluster,
    History,
    deployed,
    shop,
    spread,
    web_tasks,
)
from support.simulation.virtual_time import run

slow = partial(pytest.param, marks=pytest.mark.slow)

ONE = "mode {replicated {replicas: 1}}"
V3 = 'task {container {env: "V=3"}}'
ALL_AT_ONCE = "update {parallelism: 0}"
BACK_FIRST = "rollback {order: UPDATE_ORDER_START_FIRST}"
ZONES = 'task {placement {preferences {spread_descriptor: "node.labels.zone"}}}'
HOST_PORT = "endpoint {ports {target_port: 80 published_port: 80 mode: PUBLISH_MODE_HOST}}"
SHORT_DEADLINE = "update {progress_deadline_ms: 20000}"
TRAEFIK = 'annotations {labels {key: "traefik.http.services.web.loadbalancer.server.port" value: "80"}}'


async def edit_node(cluster: Cluster, node_id: str, change: Callable[[Node], None], wait_s: float = 10) -> None:
    def write(transaction: Transaction) -> None:
        node = transaction.edit(Node, node_id)
        change(node)
        transaction.update(node)

    await cluster.store.update(write, reason="test")
    await asyncio.sleep(wait_s)


def drain(node: Node) -> None:
    node.spec.availability = NODE_AVAILABILITY_DRAIN


def activate(node: Node) -> None:
    node.spec.availability = NODE_AVAILABILITY_ACTIVE


def shut_down(node: Node) -> None:
    node.description.stop_reason = NODE_STOP_REASON_SHUTDOWN


def beside_a_crowd(fields: str) -> StackSpec:
    """Adds a service that makes the first node the busiest."""
    spec, crowd = shop(fields), service("crowd", 4)
    crowd.task.placement.constraints.append("node.id==node0")
    spec.services.insert(0, crowd)
    return spec


@pytest.mark.parametrize("fields", ["", slow("update {parallelism: 2}"), slow(ALL_AT_ONCE)])
def test_start_first_keeps_the_spread(fields: str) -> None:
    """Each node has one replica after every update, after a rollback, and after an update that overtakes another."""
    fields += START_FIRST + BACK_FIRST

    async def scenario() -> None:
        async with deployed(beside_a_crowd(fields)) as cluster:
            history, before = History(cluster), spread(cluster)
            assert len(before) == 3
            for version in (V2, V3):
                await cluster.deploy(beside_a_crowd(fields + version))
                assert spread(cluster) == before
            await cluster.roll_back()
            assert spread(cluster) == before
            await cluster.apply(beside_a_crowd(fields))
            await asyncio.sleep(0.1)
            await cluster.deploy(beside_a_crowd(fields + V2 + V3))
            assert (spread(cluster), history.fewest_serving) == (before, 3)

    run(scenario())


@pytest.mark.parametrize("limit", ["", ONE_PER_NODE])
def test_start_first_keeps_the_spread_over_zones(limit: str) -> None:
    """Each zone keeps its replica, also when the old task's node has no room for the new one."""
    fields = TWO + START_FIRST + ZONES + limit

    async def scenario() -> None:
        cluster = Cluster(1, nodes=4)
        await cluster.start()
        zones = {"node0": "a", "node1": "a", "node2": "b", "node3": "b"}
        for node_id, zone in zones.items():
            await edit_node(cluster, node_id, lambda node, zone=zone: node.spec.annotations.labels.update(zone=zone), 1)
        for version in ("", V2, V3):
            await cluster.deploy(beside_a_crowd(fields + version))
            assert sorted(map(zones.get, spread(cluster).elements())) == ["a", "b"]
        await cluster.finish()

    run(scenario())


def test_a_failed_update_ends_the_graceful_replacement() -> None:
    """After an automatic rollback, the old task counts against its node again."""

    async def scenario() -> None:
        async with deployed(shop(START_FIRST)) as cluster:
            cluster.behaviour.broken_env, before = "V=2", cluster.running()
            await cluster.deploy(shop(START_FIRST + ROLL_BACK + V2))
            assert cluster.running() == before
            assert not any(task.graceful_replacement_since_unix_ms for task in web_tasks(cluster))

    run(scenario())


@pytest.mark.parametrize(
    ("fields", "reason", "fewest_serving"),
    [
        (ONE_PER_NODE, "max replicas per node reached", 2),
        (ONE_PER_NODE + ALL_AT_ONCE, "max replicas per node reached", 1),
        slow(HOST_PORT, "host port 80 in use", 2),
        (LARGE, "insufficient memory", 2),
        (GLOBAL + HOST_PORT, "host port 80 in use", 2),
        slow(GLOBAL + LARGE + ALL_AT_ONCE, "insufficient memory", 1),
        (ONE + VOLUME + ONE_PER_NODE, "max replicas per node reached", 0),
        slow(ONE + VOLUME + HOST_PORT, "host port 80 in use", 0),
    ],
)
def test_start_first_without_room_stops_first(fields: str, reason: str, fewest_serving: int) -> None:
    """The update completes with a note that the plan predicts. No slot runs twice, and not all stop together."""
    fields += START_FIRST

    async def scenario() -> None:
        async with deployed(shop(fields)) as cluster:
            cluster.behaviour.stop_s = 1
            history, before = History(cluster), spread(cluster)
            (plan,) = (await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=shop(fields + V2)))).placements
            await cluster.deploy(shop(fields + V2))
            assert update_state(cluster.web) == types.UPDATE_STATE_COMPLETED
            assert spread(cluster) == before == plan.by_node
            assert reason in plan.stop_first_reason
            assert reason in cluster.web.rollout.update.message
            assert any(reason in task.stop_first_reason for task in web_tasks(cluster))
            assert history.fewest_serving == fewest_serving
            assert history.most_in_slot == 1 or ALL_AT_ONCE in fields

    run(scenario())


def test_start_first_with_a_static_address_stops_first() -> None:
    """The new task gets the address that only the old one can give up."""

    def fixed(version: str) -> StackSpec:
        spec = shop(ONE + START_FIRST + version)
        spec.networks[0].ipam.pools.add(subnet="10.9.0.0/24")
        spec.services[0].task.networks[0].ipv4_address = "10.9.0.9"
        return spec

    async def scenario() -> None:
        async with deployed(fixed(""), fixed(V2)) as cluster:
            await cluster.converge()
            assert any("10.9.0.9" in task.stop_first_reason for task in web_tasks(cluster))

    run(scenario())


def test_start_first_waits_for_room_that_is_coming() -> None:
    """With one spare node, each new task takes the port that the previous slot's old task frees."""

    async def scenario() -> None:
        async with deployed(shop(TWO + HOST_PORT + START_FIRST)) as cluster:
            cluster.behaviour.stop_s, history = 3, History(cluster)
            await cluster.deploy(shop(TWO + HOST_PORT + START_FIRST + V2))
            await cluster.converge()
            assert history.fewest_serving == 2

    run(scenario())


@pytest.mark.parametrize("leave", [drain, slow(shut_down)])
@pytest.mark.parametrize(
    ("fields", "fewest_serving"),
    [(START_FIRST, 3), ("", 2), (START_FIRST + ONE_PER_NODE, 2), (START_FIRST + GLOBAL, 2), (START_FIRST + VOLUME, 2)],
)
def test_a_drain_follows_the_update_order(leave: Callable[[Node], None], fields: str, fewest_serving: int) -> None:
    """The old task serves until its replacement runs. If no node can take a replacement, it stops at once."""

    async def scenario() -> None:
        async with deployed(shop(fields)) as cluster:
            history = History(cluster)
            await edit_node(cluster, "node0", leave)
            assert "node0" not in cluster.running().values()
            assert history.fewest_serving == fewest_serving

    run(scenario())


@pytest.mark.parametrize(("leave", "fields", "deadline_s"), [(drain, SHORT_DEADLINE, 20), slow(shut_down, "", 60)])
def test_a_graceful_replacement_has_a_deadline(leave: Callable[[Node], None], fields: str, deadline_s: int) -> None:
    """Replacements that keep failing are retried with backoff, and the old task serves until the deadline."""

    async def scenario() -> None:
        async with deployed(shop(START_FIRST + V2 + fields)) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await edit_node(cluster, "node0", leave, deadline_s - 2)
            assert spread(cluster)["node0"] == 1
            assert max(task.restart_count for task in web_tasks(cluster)) > 3
            await asyncio.sleep(4)
            assert "node0" not in cluster.running().values()
            cluster.behaviour.broken_env = ""
            await cluster.converge()

    run(scenario())


def test_a_drain_can_be_undone_or_overtaken() -> None:
    """The old task stays if its node is activated again, and serves on if a release arrives during the drain."""

    async def scenario() -> None:
        async with deployed(shop(START_FIRST + V2)) as cluster:
            cluster.behaviour.broken_env, before, history = "V=2", cluster.running(), History(cluster)
            await edit_node(cluster, "node0", drain)
            await edit_node(cluster, "node0", activate)
            await cluster.converge()
            assert cluster.running() == before
            await edit_node(cluster, "node0", drain)
            await cluster.deploy(shop(START_FIRST + V3))
            await cluster.converge()
            assert (spread(cluster)["node0"], history.fewest_serving) == (0, 3)

    run(scenario())


@pytest.mark.parametrize(("labels", "fewest_serving"), [(TRAEFIK, 1), ("", 0)])
def test_a_stop_first_drain_leaves_a_proxy_one_task(labels: str, fewest_serving: int) -> None:
    """If a node has all replicas, the last one stays until another slot serves. Without a proxy, nothing waits."""

    async def scenario() -> None:
        async with deployed(shop(FIRST + labels), shop(labels)) as cluster:
            cluster.behaviour.stop_s, history = 1, History(cluster)
            await edit_node(cluster, "node0", drain)
            await cluster.converge()
            assert (spread(cluster)["node0"], history.fewest_serving, history.most_in_slot) == (0, fewest_serving, 1)
            assert list(history.awaits_proxy.values()) == [bool(labels)] * 3

    run(scenario())


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (TRAEFIK, TRAEFIK + V2, True),
        (TRAEFIK, TRAEFIK + TWO, True),
        (TRAEFIK + GLOBAL, TRAEFIK + GLOBAL + V2, True),
        (TRAEFIK + ONE, TRAEFIK + ONE + START_FIRST + V2, True),
        (TRAEFIK, V2, True),
        ("", TRAEFIK + V2, True),
        ("", V2, False),
        (TRAEFIK + ONE, TRAEFIK + ONE + V2, False),
        (TRAEFIK, TRAEFIK + "mode {replicated {replicas: 0}}", False),
    ],
)
def test_the_proxy_delay_needs_labels_and_another_task(before: str, after: str, expected: bool) -> None:  # noqa: FBT001
    """A task waits for Traefik only if Traefik routes to it and has another task to route to."""

    async def scenario() -> None:
        async with deployed(shop(before)) as cluster:
            cluster.behaviour.stop_s, history = 1, History(cluster)
            await cluster.deploy(shop(after))
            assert set(history.awaits_proxy.values()) == {expected}

    run(scenario())
