"""Converting assignments and sending them to the network process."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from orch_agent.assignments import AssignedObjects, AssignmentDelta
from orch_agent.network.desired_state import LocalNode, desired_network, published_ports, rows_of, service_on_network
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import PacketLink
from orch_model.templates.placeholders import docker_id
from orch_network import protocol
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from support.agent.samples import LOCAL_NODE

SPANNING = {"n1"}


def service(mode: types.PublishMode.ValueType = types.PUBLISH_MODE_INGRESS) -> dispatcher.ServiceEndpoints:
    return dispatcher.ServiceEndpoints(
        service_id="s1",
        name="shop_web",
        mode=types.ENDPOINT_MODE_VIP,
        networks=[
            dispatcher.ServiceOnNetwork(
                network_id="n1",
                virtual_ip="10.0.1.2",
                aliases=["web", "web"],
                endpoints=[
                    dispatcher.TaskEndpoint(
                        task_id="t1",
                        slot=1,
                        address="10.0.1.3/24",
                        node_id="a",
                        hostname="h1",
                        data_path_address="192.0.2.1",
                    ),
                    dispatcher.TaskEndpoint(
                        task_id="t2", slot=2, address="10.0.1.4/24", node_id="b", data_path_address="192.0.2.2"
                    ),
                ],
                silent=[
                    dispatcher.TaskEndpoint(
                        task_id="t3", address="10.0.1.5", node_id="b", data_path_address="192.0.2.2"
                    ),
                    dispatcher.TaskEndpoint(
                        task_id="t4", address="10.0.1.6", node_id="a", data_path_address="192.0.2.1"
                    ),
                ],
            )
        ],
        ports=[
            types.PortConfig(protocol=types.PORT_PROTOCOL_TCP, target_port=80, published_port=8080, mode=mode),
            types.PortConfig(protocol=types.PORT_PROTOCOL_SCTP, target_port=81, published_port=8081, mode=mode),
        ],
        ingress_network_id="n1",
    )


def converted(sent: dispatcher.ServiceEndpoints, node: LocalNode, *, spans: bool = True) -> protocol.Service:
    return service_on_network(sent, sent.networks[0], rows_of(sent.networks[0]), node, spans=spans)


def test_a_network_without_a_pool_needs_no_router() -> None:
    """The host and none networks are not sent to the network process."""
    assert desired_network(objects.Network(id="n"), LOCAL_NODE) is None
    network = objects.Network(
        id="n1", ipam=types.Ipam(pools=[types.IpamPool(subnet="10.0.1.0/24", gateway="10.0.1.1/24")])
    )
    desired = desired_network(network, LOCAL_NODE)
    assert desired is not None
    assert (desired.subnet, desired.gateway) == ("10.0.1.0/24", "10.0.1.1")


def test_overlay_network_uses_the_data_path() -> None:
    """An overlay gets its VNI, the node's data-path address and the overlay MTU. A bridge does not."""
    network = objects.Network(
        id="n1", vni=5000, ipam=types.Ipam(pools=[types.IpamPool(subnet="10.0.1.0/24", gateway="10.0.1.1")])
    )
    desired = desired_network(network, LocalNode("a", "192.0.2.1", 8950))
    assert desired is not None
    assert (desired.vni, desired.underlay, desired.mtu) == (5000, "192.0.2.1", 8950)
    network.spec.driver = "bridge"
    desired = desired_network(network, LocalNode("a", "192.0.2.1", 8950))
    assert desired is not None
    assert (desired.vni, desired.underlay, desired.mtu) == (0, "", 1450)


def test_ipv6_keeps_its_minimum_mtu() -> None:
    """The MTU never drops below the IPv6 minimum, because the kernel would disable IPv6."""
    ipv6 = types.IpamPool(subnet="fd00::/64", gateway="fd00::1")
    for pools, mtu in (([ipv6], 1280), ([types.IpamPool(subnet="10.0.1.0/24", gateway="10.0.1.1")], 1250)):
        desired = desired_network(
            objects.Network(id="n1", vni=5000, ipam=types.Ipam(pools=pools)), LocalNode("a", "192.0.2.1", 1250)
        )
        assert desired is not None
        assert desired.mtu == mtu


def test_encrypted_network_fits_the_path_and_never_sends_plain_text() -> None:
    """The MTU allows for WireGuard's headers in both families. Without a key, the network stays on the node."""
    network = objects.Network(
        id="n1", vni=5000, ipam=types.Ipam(pools=[types.IpamPool(subnet="10.0.1.0/24", gateway="10.0.1.1")])
    )
    network.spec.encrypted = True
    for local_node, vni, mtu in (
        (LocalNode("a", "192.0.2.1", 1450, b"key"), 5000, 1390),
        (LocalNode("a", "2001:db8::1", 1430, b"key"), 5000, 1350),
        (LocalNode("a", "192.0.2.1", 1450), 0, 1450),
    ):
        desired = desired_network(network, local_node)
        assert desired is not None
        assert (desired.vni, desired.mtu, desired.encrypted) == (vni, mtu, True)


def test_service_is_converted_per_network() -> None:
    """Names are deduplicated, addresses lose their prefix lengths, and dnsrr has no virtual IP."""
    known = converted(service(), LOCAL_NODE)
    assert known.aliases == ("web",)
    assert [endpoint.address for endpoint in known.endpoints] == ["10.0.1.3", "10.0.1.4"]
    assert known.vip == "10.0.1.2"
    rotating = service()
    rotating.mode = types.ENDPOINT_MODE_DNSRR
    assert converted(rotating, LOCAL_NODE).vip == ""


def test_task_is_resolvable_by_hostname() -> None:
    """A task's aliases are its container name and its hostname or short ID. Invalid DNS names are omitted."""
    sent = service()
    first, second = sent.networks[0].endpoints
    second.task_id = "0123456789abcdefghijklmno"
    short_ids = docker_id("t1")[:12], docker_id(second.task_id)[:12]
    for configured, expected in (
        ("", short_ids[0]),
        ("web-host", "web-host"),
        ("no host", None),
        ("{{.Node.Hostname}}", None),
    ):
        first.given_hostname = configured
        names = [endpoint.aliases for endpoint in converted(sent, LOCAL_NODE).endpoints]
        assert names == [("h1", expected) if expected else ("h1",), (short_ids[1],)]


def test_every_remote_task_has_a_route() -> None:
    """Remote tasks are routable even when they are not load balanced, and all other nodes are peers."""
    known = converted(service(), LOCAL_NODE)
    assert [(remote.address, remote.node) for remote in known.remotes] == [
        ("10.0.1.4", "192.0.2.2"),
        ("10.0.1.5", "192.0.2.2"),
    ]
    assert known.meshed
    assert not converted(service(types.PUBLISH_MODE_HOST), LOCAL_NODE).meshed


@pytest.mark.parametrize(("local_node", "spanning"), [(LOCAL_NODE, set[str]()), (LocalNode("a"), SPANNING)])
def test_unreachable_nodes_are_omitted(local_node: LocalNode, spanning: set[str]) -> None:
    """A node-local network, or a node without a data path, lists only local tasks."""
    known = converted(service(), local_node, spans=bool(spanning))
    assert [endpoint.address for endpoint in known.endpoints] == ["10.0.1.3"]
    assert not known.remotes


def test_published_ports_prefer_local_tasks() -> None:
    """An ingress port falls back to remote tasks. A host-mode port uses only local ones."""

    def endpoints(mode: types.PublishMode.ValueType, local_node: LocalNode) -> dict[str, tuple[str, ...]]:
        return {port.protocol: port.endpoints for port in published_ports(service(mode), local_node, SPANNING)}

    elsewhere = LocalNode("c", "192.0.2.3")
    own, all_tasks = ("10.0.1.3",), ("10.0.1.3", "10.0.1.4")
    assert endpoints(types.PUBLISH_MODE_INGRESS, LOCAL_NODE) == {"tcp": own, "sctp": own}
    assert endpoints(types.PUBLISH_MODE_INGRESS, elsewhere) == {"tcp": all_tasks, "sctp": all_tasks}
    assert endpoints(types.PUBLISH_MODE_HOST, LOCAL_NODE) == {"tcp": own, "sctp": own}
    assert endpoints(types.PUBLISH_MODE_HOST, elsewhere) == {}


def test_unresponsive_node_is_a_last_resort() -> None:
    """Its tasks still resolve by name, but the routing mesh uses other tasks if there are any."""
    local_node = LocalNode("c", "192.0.2.3", silent=frozenset({"192.0.2.2"}))
    known = converted(service(), local_node)
    assert [endpoint.address for endpoint in known.endpoints] == ["10.0.1.3", "10.0.1.4"]
    assert known.avoided == ("10.0.1.4",)
    assert {port.endpoints for port in published_ports(service(), local_node, SPANNING)} == {("10.0.1.3",)}
    offline = service()
    del offline.networks[0].endpoints[0]
    assert {port.endpoints for port in published_ports(offline, local_node, SPANNING)} == {("10.0.1.4",)}


def test_proxy_handles_only_tcp_ingress_ports() -> None:
    """The proxy is used only if the service requests it. The kernel forwards all other and host-mode ports."""

    def versions(mode: types.PublishMode.ValueType) -> dict[str, int]:
        asking = service(mode)
        asking.proxy_protocol = 2
        return {port.protocol: port.proxy_protocol for port in published_ports(asking, LOCAL_NODE, SPANNING)}

    assert versions(types.PUBLISH_MODE_INGRESS) == {"tcp": 2, "sctp": 0}
    assert versions(types.PUBLISH_MODE_HOST) == {"tcp": 0, "sctp": 0}


class RecordingLink:
    """A fake link to the network process that records requests."""

    connected = True

    def __init__(self, status: dict[str, Any] | None = None) -> None:
        self.sent: list[tuple[str, dict[str, Any]]] = []
        #: The response to a request for the digest.
        self.status = status or {}
        #: Called with each operation before it is recorded.
        self.on_call: Callable[[str], None] = lambda _operation: None

    async def call(self, operation: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Records a request."""
        self.on_call(operation)
        await asyncio.sleep(0)
        self.sent.append((operation, fields))
        return self.status if operation == protocol.OP_DIGEST else {}

    call_now = call

    def last(self, operation: str) -> dict[str, Any]:
        """Returns the fields of the latest request for an operation."""
        return next(fields for sent, fields in reversed(self.sent) if sent == operation)


@pytest.mark.parametrize(
    ("field", "is_silent", "has_route"),
    [("", True, True), ("node_is_down", False, True), ("node_is_down", True, False), ("has_failed_over", False, False)],
)
def test_only_a_dead_task_loses_its_route(field: str, *, is_silent: bool, has_route: bool) -> None:
    """Losing the route resets the task's connections. A node must be both marked down and unresponsive for that."""
    sent = service()
    if field:
        setattr(sent.networks[0].silent[0], field, True)
    node = LocalNode("a", "192.0.2.1", silent=frozenset({"192.0.2.2"} if is_silent else ()))
    assert ("t3" in {remote.task_id for remote in converted(sent, node).remotes}) == has_route


def test_a_local_task_is_detached_when_its_volume_has_failed_over() -> None:
    """Its local clients must not wait for a process that hangs on a failed disk."""

    async def play() -> list[str]:
        link = RecordingLink()
        sync = NetworkSync(cast("PacketLink", link), LocalNode("a", "192.0.2.1"), list)
        assigned = AssignedObjects(networks={"n1": objects.Network(id="n1")}, services={"s1": service()})
        for endpoint in assigned.services["s1"].networks[0].silent:
            endpoint.has_failed_over = True
        async with asyncio.timeout(20):
            sender = asyncio.create_task(sync.run())
            sync.apply(assigned, AssignmentDelta(services={"s1"}), confirm="sent")
            await sync.confirmations.applied()
            sender.cancel()
        return [fields["task_id"] for operation, fields in link.sent if operation == protocol.OP_DETACH]

    assert asyncio.run(play()) == ["t4"]


def test_update_removes_a_service_from_a_network() -> None:
    """The service is removed from that network only."""

    async def play() -> list[tuple[str, dict[str, Any]]]:
        link = RecordingLink()
        sync = NetworkSync(cast("PacketLink", link), LOCAL_NODE, list)
        assigned = AssignedObjects(
            networks={key: objects.Network(id=key) for key in ("n1", "n2")}, services={"s1": service()}
        )
        assigned.services["s1"].networks.add(network_id="n2")
        async with asyncio.timeout(20):
            sender = asyncio.create_task(sync.run())
            for confirm in ("before", "after"):
                link.sent.clear()
                sync.apply(assigned, AssignmentDelta(services={"s1"}), confirm=confirm)
                while await sync.confirmations.applied() != confirm:
                    pass
                assigned.services["s1"] = service()
            sender.cancel()
        return link.sent

    sent = asyncio.run(play())
    removed = [fields for operation, fields in sent if operation == protocol.OP_SERVICE_REMOVE]
    assert removed == [{"network_id": "n2", "service_id": "s1"}]


async def _apply(sync: NetworkSync, assigned: AssignedObjects, delta: AssignmentDelta, confirm: str) -> None:
    """Applies a change and waits until it has been sent."""
    requests = sync.apply(assigned, delta, confirm=confirm)
    while await sync.confirmations.applied() != confirm:
        pass
    await asyncio.gather(*requests)


def _with_pool(network_id: str, number: int) -> objects.Network:
    pool = types.IpamPool(subnet=f"10.0.{number}.0/24", gateway=f"10.0.{number}.1")
    return objects.Network(id=network_id, ipam=types.Ipam(pools=[pool]))


def test_refused_network_does_not_close_other_ports() -> None:
    """Ports are set in one request, which omits those on a network that could not be created."""

    async def play() -> dict[str, Any]:
        link = RecordingLink({"networks": {"n1": {}}})
        sync = NetworkSync(cast("PacketLink", link), LOCAL_NODE, list)
        other = service()
        other.service_id, other.ingress_network_id, other.ports[0].published_port = "s2", "n2", 8090
        assigned = AssignedObjects(networks={"n1": _with_pool("n1", 1), "n2": _with_pool("n2", 2)})
        assigned.services.update(s1=service(), s2=other)
        async with asyncio.timeout(20):
            sender = asyncio.create_task(sync.run())
            await _apply(sync, assigned, AssignmentDelta(complete=True), "all")
            sender.cancel()
        return link.last(protocol.OP_PORTS_SET)

    assert {port["network_id"] for port in asyncio.run(play())["ports"]} == {"n1"}


@pytest.mark.parametrize(
    ("mode", "expected"), [(types.PUBLISH_MODE_INGRESS, {"192.0.2.9"}), (types.PUBLISH_MODE_HOST, set())]
)
def test_the_path_to_a_node_without_tasks_is_measured_if_it_forwards_a_port(
    mode: types.PublishMode.ValueType, expected: set[str]
) -> None:
    """Otherwise, large responses to the clients of that node would be lost on a path with a small MTU."""

    async def play() -> set[str]:
        sync = NetworkSync(cast("PacketLink", RecordingLink()), LOCAL_NODE, list)
        assigned = AssignedObjects(services={"s1": service(mode)}, tasks={"t1": objects.Task(service_id="s1")})
        assigned.peers.update({LOCAL_NODE.data_path_address: b"", "192.0.2.9": b""})
        await asyncio.gather(*sync.apply(assigned, AssignmentDelta(complete=True)))
        return sync.mtu_peers()

    assert asyncio.run(play()) == expected


def test_forwarded_port_stays_open_until_its_last_address_is_removed() -> None:
    """In rootless mode, all host addresses share one internal port."""

    async def play() -> list[str]:
        link = RecordingLink()
        sync = NetworkSync(cast("PacketLink", link), LOCAL_NODE, list, forwarded=True)
        assigned = AssignedObjects(networks={"n1": _with_pool("n1", 1)}, services={"s1": service()})
        del assigned.services["s1"].ports[1]
        assigned.services["s1"].ports[0].host_ip = "127.0.0.1"
        assigned.services["s1"].ports.add().CopyFrom(assigned.services["s1"].ports[0])
        assigned.services["s1"].ports[1].host_ip = "192.0.2.7"
        async with asyncio.timeout(20):
            sender = asyncio.create_task(sync.run())
            for confirm in ("two", "one", "none"):
                await _apply(sync, assigned, AssignmentDelta(services={"s1"}), confirm)
                link.sent.append((confirm, {}))
                if assigned.services["s1"].ports:
                    assigned.services["s1"].ports.pop()
            sender.cancel()
        return [operation for operation, _ in link.sent if operation in ("two", "one", protocol.OP_PORT_REMOVE)]

    assert asyncio.run(play()) == ["two", "one", protocol.OP_PORT_REMOVE]


def test_service_removed_during_a_sync_stays_removed() -> None:
    """The service may be sent once more, so a full sync without it follows."""

    async def play() -> list[dict[str, Any]]:
        link = RecordingLink({"networks": {"n1": {"s1": 1}}})
        sync = NetworkSync(cast("PacketLink", link), LOCAL_NODE, list)
        assigned = AssignedObjects(networks={"n1": _with_pool("n1", 1)}, services={"s1": service()})

        def remove(operation: str) -> None:
            if operation == protocol.OP_SERVICE_PATCH and assigned.services:
                gone = assigned.services.pop("s1")
                requests.extend(sync.apply(assigned, AssignmentDelta(services_removed={"s1": gone}), confirm="gone"))

        requests: list[asyncio.Task[Any]] = []
        link.on_call = remove
        async with asyncio.timeout(20):
            sender = asyncio.create_task(sync.run())
            requests += sync.apply(assigned, AssignmentDelta(services={"s1"}), confirm="there")
            while await sync.confirmations.applied() != "gone":
                pass
            sender.cancel()
        return link.last(protocol.OP_SERVICES_KEEP)["ids"]  # type: ignore[no-any-return]

    assert asyncio.run(play()) == []


def test_starting_tasks_are_named_and_stopping_ones_are_not() -> None:
    """A task that gets no traffic yet has its names, including the one with its domain."""
    sent = service()
    starting, stopping = sent.networks[0].silent
    starting.given_hostname, starting.domainname, stopping.stopping = "mail", "example.test", True
    (known,) = converted(sent, LOCAL_NODE).starting
    assert (known.address, known.aliases) == ("10.0.1.5", ("mail", "mail.example.test"))


def test_routes_are_not_reported_before_the_first_assignments() -> None:
    """A restarted agent without a leader must not conclude that it has no routes, and stop HAProxy."""

    async def scenario() -> None:
        sync, calls = NetworkSync(cast("PacketLink", RecordingLink()), LOCAL_NODE, list), asyncio.Queue[set[str]]()
        sync.confirmations.on_flushed = calls.put
        running = asyncio.create_task(sync.run())
        sync.set_local_node(LOCAL_NODE)
        for _ in range(20):
            await asyncio.sleep(0)
        routed = service()
        routed.routes.add(host="shop.test", port=80)
        assigned = AssignedObjects(services={"s1": routed}, ingress=dispatcher.AssignedIngress())
        sync.apply(assigned, AssignmentDelta(complete=True))
        assert await calls.get() == {"s1"}
        running.cancel()

    asyncio.run(scenario())
