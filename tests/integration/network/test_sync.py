"""The agent keeps a real network process in line with its assignments."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from orch_agent.assignments import AssignedObjects, AssignmentDelta
from orch_agent.errors import LinkRefused
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import JsonObject, PacketLink
from orch_network import limits, protocol
from orch_proto.dispatcher_pb2 import AssignedIngress, ServiceEndpoints
from orch_proto.objects_pb2 import Network
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PUBLISH_MODE_INGRESS
from orch_support.cancellation import TaskGroup
from support import polling
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import BACK, FRONT, addresses, call_echo, resolve, task, tool, until


class Agent:
    """The network part of an agent, with one network and one service."""

    def __init__(self, lab: Lab, packet_bytes: int = limits.MAX_MESSAGE_BYTES) -> None:
        path = lab.root / "network.sock"
        self.link = PacketLink("network", path, on_connected=self._connected, max_request_bytes=packet_bytes)
        self.sync = NetworkSync(self.link, LocalNode("node", lab.NODE_ADDRESS), lambda: ["asker"])
        self.requests: list[asyncio.Task[JsonObject]] = []
        self.network = Network(id=FRONT.id)
        self.network.spec.annotations.name = FRONT.name
        self.network.ipam.pools.add(subnet=FRONT.subnet, gateway=FRONT.gateway)
        self.web = ServiceEndpoints(service_id="web", name="web")
        self.web.networks.add(network_id=FRONT.id, virtual_ip="10.0.1.2")

    async def _connected(self) -> None:
        await self.sync.connected()

    def assign(self) -> None:
        held = AssignedObjects(networks={FRONT.id: self.network}, services={"web": self.web})
        self.requests += self.sync.apply(held, AssignmentDelta(networks={FRONT.id}, services={"web"}))

    def withdraw(self) -> None:
        delta = AssignmentDelta(networks_removed={FRONT.id}, services_removed={"web": self.web})
        self.requests += self.sync.apply(AssignedObjects(), delta)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.timeout(60), TaskGroup() as group:
            loops = [
                group.create_task(coroutine) for coroutine in (self.sync.run(), self.link.run(), self.sync.reconcile())
            ]
            yield
            for loop_task in loops:
                loop_task.cancel()

    async def expect_web(self, net: NetworkClient) -> None:
        await asyncio.gather(*self.requests, return_exceptions=True)
        await asyncio.to_thread(until, lambda: FRONT.id in net.status()["networks"])
        path = net.attach(task("asker", "10.0.1.5"))
        await asyncio.to_thread(until, lambda: addresses(resolve(path, "web")) == ["10.0.1.2"])


@pytest.fixture(autouse=True)
def no_reconciliation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the periodic repair from hiding an ordering bug."""
    monkeypatch.setattr(limits, "RECONCILE_EVERY_S", 3600)


def test_removals_from_before_the_connection_are_not_replayed(lab: Lab, net: NetworkClient) -> None:
    """After a quick reboot a network is withdrawn and assigned again before the process is up. Its names resolve."""

    async def scenario() -> None:
        agent = Agent(lab)
        agent.assign()
        agent.withdraw()
        agent.assign()
        async with agent.running():
            await agent.expect_web(net)

    asyncio.run(scenario())


def test_an_update_that_overtakes_a_removal_is_repeated(lab: Lab, net: NetworkClient) -> None:
    """Names resolve when the sender is already awake while a network is withdrawn and assigned again."""

    async def scenario() -> None:
        agent = Agent(lab)
        async with agent.running():
            await agent.link.call("status")
            agent.assign()
            agent.withdraw()
            agent.assign()
            await agent.expect_web(net)

    asyncio.run(scenario())


def test_reconciliation_restores_lost_state(lab: Lab, net: NetworkClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A service that is missing from the process's desired state comes back without a new assignment."""
    monkeypatch.setattr(limits, "RECONCILE_EVERY_S", 0.1)

    async def scenario() -> None:
        agent = Agent(lab)
        agent.assign()
        async with agent.running():
            for _ in range(3):
                await agent.expect_web(net)
                net.services_set(FRONT.id, [])

    asyncio.run(scenario())


def publish(service: ServiceEndpoints, numbers: range) -> None:
    service.ingress_network_id = FRONT.id
    for number in numbers:
        service.ports.add(protocol=PORT_PROTOCOL_TCP, target_port=80, published_port=number, mode=PUBLISH_MODE_INGRESS)


def test_a_resend_in_several_packets_closes_only_unwanted_ports(
    lab: Lab, net: NetworkClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Desired ports stay open after every request, even though they do not fit into one packet."""

    async def scenario() -> None:
        agent = Agent(lab, packet_bytes=800)
        publish(agent.web, range(8080, 8090))
        agent.assign()
        send, open_ports = agent.link.call_now, []

        async def send_and_count(operation: str, fields: JsonObject) -> JsonObject:
            answer = await send(operation, fields)
            open_ports.append(net.status()["desired"]["ports"])
            return answer

        async with agent.running():
            await agent.link.call("status")
            monkeypatch.setattr(agent.link, "call_now", send_and_count)
            del agent.web.ports[0]
            await agent.sync.connected()
        assert (open_ports[0], min(open_ports), open_ports[-1]) == (10, 9, 9)

    asyncio.run(scenario())


def test_a_refused_service_does_not_block_the_others(lab: Lab, net: NetworkClient) -> None:
    """A service with a task in a subnet that the node does not know yet affects only its own name and port."""

    async def scenario() -> None:
        agent = Agent(lab)
        early = ServiceEndpoints(service_id="early", name="early")
        early.networks.add(network_id=FRONT.id).endpoints.add(task_id="t", node_id="node", address="10.0.9.3")
        publish(early, range(8080, 8081))
        publish(agent.web, range(8081, 8082))
        held = AssignedObjects(networks={FRONT.id: agent.network}, services={"early": early, "web": agent.web})
        agent.sync.apply(held, AssignmentDelta(complete=True))
        async with agent.running():
            desired = (await agent.link.call("status"))["desired"]
        assert (desired["services"], desired["ports"]) == (1, 1)

    asyncio.run(scenario())


@pytest.mark.parametrize("is_in_use", [False, True])
def test_a_network_takes_over_the_vni_of_a_removed_one(lab: Lab, net: NetworkClient, *, is_in_use: bool) -> None:
    """One stack goes while another comes. The new network works, even while a task of the old one is stopping."""

    async def scenario() -> None:
        agent = Agent(lab)
        old = Network(id=BACK.id, vni=4097)
        old.spec.annotations.name = BACK.name
        old.ipam.pools.add(subnet=BACK.subnet, gateway=BACK.gateway)
        agent.network.vni = old.vni
        agent.sync.apply(AssignedObjects(networks={old.id: old}), AssignmentDelta(complete=True))
        async with agent.running():
            await agent.link.call("status")
            if is_in_use:
                net.attach(task("stopping", "10.0.2.5", BACK))
            delta = AssignmentDelta(networks={FRONT.id}, networks_removed={old.id})
            requests = agent.sync.apply(AssignedObjects(networks={FRONT.id: agent.network}), delta)
            await asyncio.gather(*requests, return_exceptions=True)
            net.attach(task("asker", "10.0.1.5"))

    asyncio.run(scenario())
    assert "vxlan id 4097" in tool(lab.router_path(FRONT.id), "ip", "-d", "link")
    assert net.reconcile() == []


def test_a_task_sets_up_a_missing_network_or_reports_why_not(lab: Lab, net: NetworkClient) -> None:
    """After a network was refused, a task gets the real reason while that lasts, and then its network."""

    async def scenario() -> None:
        agent = Agent(lab)
        agent.network.vni = 4097
        tool(lab.node_path, "ip", "link", "add", "foreign", "type", "vxlan", "id", "4097", "dstport", "4789")
        tool(lab.node_path, "ip", "link", "set", "foreign", "up")
        agent.assign()
        async with agent.running():
            with pytest.raises(LinkRefused, match=r"(?i)vxlan|in use"):
                await agent.sync.attach(protocol.OP_ATTACH, task("asker", "10.0.1.5"))
            tool(lab.node_path, "ip", "link", "del", "foreign")
            await agent.sync.attach(protocol.OP_ATTACH, task("asker", "10.0.1.5"))
            await agent.expect_web(net)

    asyncio.run(scenario())


def test_a_resend_spares_a_network_that_is_assigned_meanwhile(
    lab: Lab, net: NetworkClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the complete state is being sent, unused networks are removed one by one. One is needed again."""

    async def scenario() -> None:
        agent = Agent(lab)
        agent.sync.apply(AssignedObjects(), AssignmentDelta(complete=True))
        send, removed = agent.link.call_now, []

        async def send_and_assign(operation: str, fields: JsonObject) -> JsonObject:
            if operation == protocol.OP_NETWORK_REMOVE:
                removed.append(fields["id"])
                if len(removed) == 1:
                    agent.network.id = FRONT.id if fields["id"] == BACK.id else BACK.id
                    held = AssignedObjects(networks={agent.network.id: agent.network})
                    agent.sync.apply(held, AssignmentDelta())
            return await send(operation, fields)

        async with agent.running():
            await agent.link.call("status")
            net.network_set(FRONT)
            net.network_set(BACK)
            monkeypatch.setattr(agent.link, "call_now", send_and_assign)
            await agent.sync.connected()
        assert list(net.status()["networks"]) == [agent.network.id]

    asyncio.run(scenario())


def test_a_port_passes_from_one_service_to_another(lab: Lab, net: NetworkClient) -> None:
    """The port stays open if the node learns of its new service first."""

    async def scenario() -> None:
        agent = Agent(lab)
        new_service = ServiceEndpoints(service_id="new", name="new")
        new_service.networks.add(network_id=FRONT.id).endpoints.add(task_id="t", node_id="node", address="10.0.1.5")
        publish(agent.web, range(8080, 8081))
        publish(new_service, range(8080, 8081))
        agent.assign()
        held = AssignedObjects(networks={FRONT.id: agent.network}, services={"web": agent.web, "new": new_service})
        async with agent.running():
            await agent.expect_web(net)
            for changed in ("new", "web"):
                agent.sync.apply(held, AssignmentDelta(services={changed}), confirm=changed)
                await agent.sync.confirmations.applied()
                del agent.web.ports[:]

    asyncio.run(scenario())
    lab.serve(lab.task_path("asker"), "new", 80)
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "new"


def test_no_request_overtakes_its_network(lab: Lab, net: NetworkClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A sender that is already awake when a network arrives sends the network's services after it."""

    async def scenario() -> None:
        agent = Agent(lab)
        send, sent = agent.link.call_now, []

        async def record(operation: str, fields: JsonObject) -> JsonObject:
            sent.append(operation)
            return await send(operation, fields)

        async with agent.running():
            await agent.link.call("status")
            monkeypatch.setattr(agent.link, "call_now", record)
            agent.sync.apply(AssignedObjects(), AssignmentDelta())
            agent.assign()
            await agent.expect_web(net)
        assert sent[:2] == [protocol.OP_NETWORK_SET, protocol.OP_SERVICE_PATCH]

    asyncio.run(scenario())


def test_an_assignment_is_confirmed_after_the_proxy_has_it(lab: Lab, net: NetworkClient) -> None:
    """The hook can reach a new task. While it waits, the network continues and nothing is confirmed."""

    async def scenario() -> None:
        agent, calls, replies = Agent(lab), asyncio.Queue[set[str]](), asyncio.Queue[None]()

        async def hook(changed: set[str]) -> None:
            calls.put_nowait(changed)
            if changed:
                await replies.get()

        async def next_change() -> set[str]:
            return await calls.get() or await next_change()

        agent.sync.confirmations.on_flushed = hook
        agent.web.routes.add(host="shop.example.com", port=80)
        agent.web.networks[0].endpoints.add(task_id="asker", node_id="node", address="10.0.1.5", takes_requests=True)
        held = AssignedObjects(
            networks={FRONT.id: agent.network}, services={"web": agent.web}, ingress=AssignedIngress()
        )
        async with agent.running():
            await agent.link.call("status")
            applied = asyncio.create_task(agent.sync.confirmations.applied())
            agent.requests += agent.sync.apply(held, AssignmentDelta(complete=True), confirm="1")
            assert await next_change() == {"web"}
            assert [endpoint.task_id for endpoint in agent.sync.routes.route_endpoints("web")] == ["asker"]
            reached = await agent.sync.routes.set_route_targets("web", [("asker", 80), ("asker", 22), ("unknown", 80)])
            assert list(reached) == [("asker", 80)]
            await agent.expect_web(net)
            agent.web.networks[0].ClearField("endpoints")
            agent.sync.apply(held, AssignmentDelta(services={"web"}))
            await polling.until(lambda: not agent.sync.routes.route_endpoints("web"))
            assert await agent.sync.routes.set_route_targets("web", [("asker", 80)]) == reached
            assert not applied.done()
            replies.put_nowait(None)
            assert await applied == "1"
            assert await next_change() == {"web"}

    asyncio.run(scenario())
