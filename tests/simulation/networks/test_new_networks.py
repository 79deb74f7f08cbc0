"""New networks get the encryption and IPv6 that the nodes need, and `orch status` names the networks that lack them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from orch_model.network.new_networks import new_network
from orch_model.status.problems import ClusterProblem, find_problems
from orch_proto.control_pb2 import (
    CHANGE_KIND_NONE,
    ApplyStackRequest,
    ApplyStackResponse,
    CreateRequest,
    Spec,
)
from orch_proto.objects_pb2 import Network, Node, NodeDescription, Stack
from orch_proto.specs_pb2 import NetworkSpec, StackSpec
from orch_proto.types_pb2 import Annotations
from support.simulation.cluster import service, stack
from support.simulation.reports import snapshot
from support.simulation.shop_harness import Cluster, spread
from support.simulation.virtual_time import run


def host(
    number: int, prefix: str = "192.88.99.", *, wireguard: bool = True, ipv6_only: bool = False
) -> NodeDescription:
    """Returns the description of a node, by default with a public address."""
    features = ["wireguard"] if wireguard else []
    return NodeDescription(data_path_address=f"{prefix}{number}", features=features, is_ipv6_only=ipv6_only)


PUBLIC = (host(1), host(2))
PRIVATE = (host(1, "10.9.0."), host(2, "10.9.0."))
IPV6_ONLY = (host(1, "2001:db8::", ipv6_only=True), host(2, "2001:db8::"))


async def change_hosts(cluster: Cluster, hosts: tuple[NodeDescription, ...]) -> None:
    """Restarts the manager, to which the agents then report these addresses and features."""
    await cluster.stop()
    await start(cluster, hosts)


async def start(cluster: Cluster, hosts: tuple[NodeDescription, ...]) -> None:
    for agent, description in zip(cluster.agents, hosts, strict=True):
        agent.description.ClearField("features")
        agent.description.MergeFrom(description)
    await cluster.start()
    await asyncio.sleep(15)


@asynccontextmanager
async def cluster_on(hosts: tuple[NodeDescription, ...]) -> AsyncIterator[Cluster]:
    cluster = Cluster(1, nodes=len(hosts))
    await start(cluster, hosts)
    try:
        yield cluster
    finally:
        await cluster.finish()


def shop(replicas: int = 2, *, port: int = 0, **network: bool) -> StackSpec:
    spec = stack(service("web", replicas))
    if port:
        spec.services[0].endpoint.ports.add(target_port=80, published_port=port)
    for name, value in network.items():
        setattr(spec.networks[0], name, value)
    return spec


async def deploy(cluster: Cluster, spec: StackSpec) -> ApplyStackResponse:
    response = await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=spec))
    await asyncio.sleep(15)
    return response


async def assert_no_change(cluster: Cluster, spec: StackSpec) -> None:
    (before,) = cluster.store.all(Stack)
    response = await deploy(cluster, spec)
    assert {change.change for change in response.changes} == {CHANGE_KIND_NONE}
    assert not response.warnings
    assert cluster.store.all(Stack)[0].current.number == before.current.number


async def problems(cluster: Cluster) -> dict[str, ClusterProblem]:
    """Returns the problems, by their object's name and the last part of their key."""
    info = await cluster.manager.control.cluster.info(stale=False)
    found = find_problems(replace(snapshot(cluster), info=info))
    return {f"{each.name} {each.key.rpartition('/')[2]}": each for each in found if each.kind != "cluster"}


@pytest.mark.parametrize(
    ("hosts", "spec", "expected"),
    [
        ([host(1)], NetworkSpec(), "encrypted"),
        ([host(1, "2a01:4f8::")], NetworkSpec(internal=True), "encrypted"),
        ([host(1), PRIVATE[1], NodeDescription()], NetworkSpec(), "encrypted"),
        ([*PRIVATE, host(3, "100.64.0."), host(4, "198.51.100.")], NetworkSpec(), ""),
        (PUBLIC, NetworkSpec(disable_encryption=True), ""),
        (PUBLIC, NetworkSpec(driver="bridge"), ""),
        ([host(1), host(2, "10.9.0.", wireguard=False)], NetworkSpec(), "warning"),
        ([host(1, wireguard=False)], NetworkSpec(disable_encryption=True), ""),
        (IPV6_ONLY, NetworkSpec(), "ipv6"),
        (IPV6_ONLY, NetworkSpec(driver="bridge"), "ipv6"),
        (IPV6_ONLY, NetworkSpec(disable_ipv6=True), ""),
        (IPV6_ONLY, NetworkSpec(driver="macvlan"), ""),
        (IPV6_ONLY, NetworkSpec(internal=True), ""),
        (IPV6_ONLY, NetworkSpec(mtu=1200), ""),
    ],
)
def test_the_defaults(hosts: list[NodeDescription], spec: NetworkSpec, expected: str) -> None:
    """A default applies only where the nodes need it, the network can use it, and the user has not decided."""
    decided = new_network(spec, [Node(id="node", description=each) for each in hosts])
    got = {"encrypted": decided.spec.encrypted, "ipv6": decided.spec.enable_ipv6, "warning": decided.warnings}
    assert " ".join(name for name, value in got.items() if value) == expected


def test_every_way_to_create_a_network_applies_the_defaults_once() -> None:
    """A stack's network, a single network and the ingress network get them, and keep them when the nodes change."""

    async def scenario() -> None:
        async with cluster_on((host(1, ipv6_only=True),)) as cluster:
            spec = shop()
            spec.services.append(service("bare", 1))
            del spec.services[1].task.networks[:]
            remarks = "".join(change.remark for change in (await deploy(cluster, spec)).changes)
            assert remarks == (
                "encrypted, because nodes use public addresses; "
                "with IPv6, because there is no IPv4 default route on node0"
            )
            single = NetworkSpec(annotations=Annotations(name="single"))
            await cluster.manager.control.objects.create(CreateRequest(spec=Spec(network=single)))
            await change_hosts(cluster, PRIVATE[:1])
            await assert_no_change(cluster, spec)
            (stored,) = cluster.store.all(Stack)
            await assert_no_change(cluster, stored.current.spec)
            networks = cluster.store.all(Network)
            assert [(each.spec.encrypted, len(each.ipam.pools)) for each in networks] == [(True, 2)] * 3
            assert not await problems(cluster)
            (warning,) = (await deploy(cluster, shop(disable_encryption=True))).warnings[:1]
            assert "driver_opts.encrypted of a network cannot change" in warning

    run(scenario())


def test_an_old_network_is_reported_only_while_it_crosses_the_internet() -> None:
    """It stays unencrypted. Tasks on two nodes or the routing mesh raise a warning, which the file can turn off."""

    async def scenario() -> None:
        async with cluster_on(PRIVATE) as cluster:
            await deploy(cluster, shop(1))
            await change_hosts(cluster, PUBLIC)
            await assert_no_change(cluster, shop(1))
            assert not await problems(cluster)
            for spec in (shop(1, port=8080), shop(2)):
                await deploy(cluster, spec)
                assert list(await problems(cluster)) == ["shop_default encryption"]
            await assert_no_change(cluster, shop(2, disable_encryption=True))
            assert not await problems(cluster)

    run(scenario())


def test_a_node_without_wireguard() -> None:
    """It gets no tasks of an encrypted network, new networks are plain, and the deploy and status say so."""

    async def scenario() -> None:
        async with cluster_on(PUBLIC) as cluster:
            await deploy(cluster, shop(0))
            await change_hosts(cluster, (host(1), host(2, wireguard=False)))
            await deploy(cluster, shop(4))
            assert spread(cluster) == {"node0": 4}
            assert list(await problems(cluster)) == ["node1 wireguard"]
            (warning,) = (await deploy(cluster, stack(name="blog"))).warnings
            assert "blog_default is not encrypted" in warning
            assert "WireGuard is missing on node1" in warning

    run(scenario())


def test_an_old_network_is_reported_on_a_node_without_ipv4() -> None:
    """The warning names the node, and the file can turn it off."""

    async def scenario() -> None:
        async with cluster_on(PRIVATE) as cluster:
            await deploy(cluster, shop())
            await change_hosts(cluster, IPV6_ONLY)
            assert "its tasks on node0 cannot" in (await problems(cluster))["shop_default ipv6"].summary
            await assert_no_change(cluster, shop(disable_ipv6=True))
            assert not await problems(cluster)

    run(scenario())
