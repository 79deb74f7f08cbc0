"""What a change costs a node does not depend on the size of the cluster."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Any, cast
from unittest import mock

import pytest

from orch_agent.assignments import AssignedObjects, AssignmentDelta, EndpointRow
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import PacketLink
from orch_network import protocol, validation
from orch_network.datapath.remotes import Remotes
from orch_network.dns.zone import Zone
from orch_network.fields import read
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2 import AssignedIngress, ServiceEndpoints, TaskEndpoint
from orch_proto.objects_pb2 import Network
from support.simulation.costs import assert_no_growth, lines_run


class NetworkProcess:
    """The parts of the network process that need no kernel. It counts the bytes that it receives."""

    connected = True

    def __init__(self) -> None:
        self.received_bytes = 0
        #: The number of peers that the network reaches before each request.
        self.reached: list[int] = []
        self._services: dict[str, protocol.Service] = {}
        self._peers: dict[str, str] = {}
        self._ports: dict[object, protocol.PublishedPort] = {}
        self._zone, self._remotes = Zone("net"), Remotes()

    async def call(self, operation: str, fields: dict[str, Any]) -> dict[str, Any]:
        self.received_bytes += len(json.dumps(fields))
        self.reached.append(len(self._peers) if self._services else 0)
        if operation == protocol.OP_SERVICE_PATCH:
            service = read(fields["service"], protocol.Service, "service")
            validation.check_service(service, "service")
            if fields["base"]:
                service = self._services[service.id].patched(service, fields.get("removed", ()))
            self._services[service.id] = service
            self._zone.put(service)
            self._remotes.change({service.id: service})
        elif operation == protocol.OP_PEERS_SET:
            self._peers |= {peer["node"]: peer["key"] for peer in fields["peers"]}
        elif operation == protocol.OP_PORT_PATCH:
            port = validation.read_port(fields["port"])
            self._ports[port.key] = port
        elif operation == protocol.OP_DIGEST:
            return {
                "networks": {"net": {key: service.version for key, service in self._services.items()}},
                "peers": protocol.checksum(self._peers.items()),
                "ports": protocol.checksum(self._ports.values()),
            }
        return {}

    call_now = call


def endpoint(number: int, nodes: int) -> TaskEndpoint:
    address, node = f"10.1.{100 + number // 100}.{100 + number % 100}", f"198.18.{100 + number % nodes}.1"
    return TaskEndpoint(task_id=f"t{number:05}", slot=1, address=address, node_id=node, data_path_address=node)


def cluster(nodes: int, replicas: int) -> AssignedObjects:
    """Returns a published service for every two nodes. The first has a local task."""
    network = Network(id="net", vni=1, ipam=types.Ipam(pools=[types.IpamPool(subnet="10.0.0.0/8", gateway="10.0.0.1")]))
    assigned = AssignedObjects(networks={"net": network}, peers={f"198.18.{100 + n}.1": b"k" for n in range(nodes)})
    for number in range(nodes // 2):
        service = assigned.services[f"s{number}"] = ServiceEndpoints(service_id=f"s{number}", name=f"web{number}")
        tasks = [endpoint(number * replicas + slot, nodes) for slot in range(replicas)]
        service.networks.add(network_id="net", endpoints=tasks)
        service.ingress_network_id = "net"
        service.ports.add(protocol=types.PORT_PROTOCOL_TCP, target_port=80, published_port=8000 + number)
    assigned.services["s0"].networks[0].endpoints[0].node_id = "local"
    return assigned


def replace_task(assigned: AssignedObjects) -> AssignmentDelta:
    old, new = assigned.services["s0"].networks[0].endpoints[1], endpoint(9999, 1)
    rows = {("net", old.task_id): None, ("net", new.task_id): EndpointRow(new, is_serving=True)}
    old.CopyFrom(new)
    return AssignmentDelta(endpoints={"s0": rows})


def join(assigned: AssignedObjects) -> AssignmentDelta:
    assigned.peers["198.19.0.1"] = b"k"
    return AssignmentDelta(peers={"198.19.0.1"})


def reconnect(assigned: AssignedObjects) -> AssignmentDelta:
    return AssignmentDelta(complete=True, networks={"net"}, services=set(assigned.services))


def cost(assigned: AssignedObjects, change: Callable[[AssignedObjects], AssignmentDelta]) -> tuple[int, Counter[str]]:
    """Returns the bytes that the network process gets for a change, and the lines that run."""

    async def scenario() -> tuple[int, Counter[str]]:
        process = NetworkProcess()
        sync = NetworkSync(cast("PacketLink", process), LocalNode("local", "198.18.0.1"), list)
        running = asyncio.create_task(sync.run())
        await asyncio.gather(*sync.apply(assigned, reconnect(assigned), confirm="first"))
        await sync.confirmations.applied()
        process.received_bytes = 0
        with lines_run("orch_") as lines:
            await asyncio.gather(*sync.apply(assigned, change(assigned), confirm="second"))
            await sync.confirmations.applied()
        running.cancel()
        return process.received_bytes, lines

    return asyncio.run(asyncio.wait_for(scenario(), 20))


@pytest.mark.parametrize("change", [replace_task, join])
def test_a_change_costs_the_same_in_a_larger_cluster(change: Callable[[AssignedObjects], AssignmentDelta]) -> None:
    """Other services and nodes add neither bytes nor work."""
    small, large = cost(cluster(10, 10), change), cost(cluster(100, 10), change)
    assert large[0] <= small[0] + 10  # versions are random numbers
    assert_no_growth(small[1], large[1])


@pytest.mark.parametrize("change", [replace_task, reconnect])
def test_unchanged_tasks_are_not_sent_again(change: Callable[[AssignedObjects], AssignmentDelta]) -> None:
    """That holds for the other tasks of a service, and for a COMPLETE set."""
    assert cost(cluster(4, 250), change)[0] <= cost(cluster(4, 10), change)[0] + 10


@pytest.mark.parametrize("is_complete", [True, False])
def test_many_peers_arrive_in_small_steps(*, is_complete: bool) -> None:
    """No request makes a network reach all of them at once, because DNS queries wait during a request."""
    assigned, process = cluster(2, 1), NetworkProcess()
    assigned.peers = {f"198.19.{number // 250}.{1 + number % 250}": b"k" for number in range(1000)}
    delta = AssignmentDelta(complete=is_complete, services={"s0"}, peers=set(assigned.peers))

    async def scenario() -> None:
        sync = NetworkSync(cast("PacketLink", process), LocalNode("local", "198.18.0.1"), list)
        running = asyncio.create_task(sync.run())
        await asyncio.gather(*sync.apply(assigned, delta, confirm="first"))
        await sync.confirmations.applied()
        running.cancel()

    asyncio.run(asyncio.wait_for(scenario(), 20))
    assert process.reached[-1] == 1000
    assert max(after - before for before, after in pairwise([0, *process.reached])) <= 100


def test_a_service_that_is_removed_while_it_is_sent_leaves_no_routes() -> None:
    """The node would otherwise keep its tasks as targets until the agent restarts."""
    assigned, process = cluster(2, 1), NetworkProcess()
    assigned.ingress = AssignedIngress()
    assigned.services["s0"].routes.add(host="shop.test", port=80)
    sync = NetworkSync(cast("PacketLink", process), LocalNode("local", "198.18.0.1"), list)

    async def remove_during_patch(operation: str, fields: dict[str, Any]) -> dict[str, Any]:
        if operation == protocol.OP_SERVICE_PATCH:
            sync.apply(assigned, AssignmentDelta(services_removed={"s0": assigned.services.pop("s0")}), confirm="gone")
        return await process.call(operation, fields)

    async def scenario() -> None:
        running = asyncio.create_task(sync.run())
        await asyncio.gather(*sync.apply(assigned, reconnect(assigned)))
        await sync.confirmations.applied()
        running.cancel()

    with mock.patch.object(process, "call_now", remove_during_patch):
        asyncio.run(asyncio.wait_for(scenario(), 20))
    assert not sync.is_forwarding
