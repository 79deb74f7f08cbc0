"""Changes that reach the network process one by one leave the same state as a complete set."""

import asyncio
import copy
import json
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from orch_agent.assignments import AssignedObjects, AssignmentDelta, EndpointRow
from orch_agent.network import sent_services
from orch_agent.network.desired_state import LocalNode, rows_of
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import PacketLink
from orch_network import protocol
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2 import AssignedIngress, ServiceEndpoints, TaskEndpoint
from orch_proto.objects_pb2 import Network
from orch_support.cancellation import TaskGroup
from support.network.lab import Lab
from support.network.netlab import FRONT, addresses, resolve, task, tool

NODES = [f"198.51.100.{number}" for number in range(1, 7)]
NAMES = ("web", "db", "queue")
SLOTS = range(1, 4)


class Cluster:
    """Assignments that change at random. Addresses, virtual IPs and task IDs come from small pools, and are reused."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        network = Network(id=FRONT.id, vni=4711)
        network.spec.annotations.name = FRONT.name
        network.ipam.pools.add(subnet=FRONT.subnet, gateway=FRONT.gateway)
        self.assigned = AssignedObjects(networks={FRONT.id: network}, ingress=AssignedIngress())
        self.silent = frozenset[str]()

    def change(self) -> AssignmentDelta:
        name, kind = self.random.choice(NAMES), self.random.random()
        if name not in self.assigned.services or kind < 0.1:
            return self._change_settings(name)
        if kind < 0.13:
            return AssignmentDelta(services_removed={name: self.assigned.services.pop(name)})
        if kind < 0.23:
            self.silent = frozenset(self.random.sample(NODES, self.random.randrange(3)))
            return AssignmentDelta()
        if kind < 0.35:
            node = self.random.choice(NODES)
            if self.assigned.peers.pop(node, None) is None:
                self.assigned.peers[node] = b""
            return AssignmentDelta(peers={node})
        return self._change_tasks(name)

    def _change_settings(self, name: str) -> AssignmentDelta:
        old = self.assigned.services.pop(name, None)
        taken = {each.networks[0].virtual_ip for each in self.assigned.services.values()}
        service = self.assigned.services[name] = ServiceEndpoints(service_id=name, name=name)
        on = service.networks.add(network_id=FRONT.id)
        if old is not None:
            on.CopyFrom(old.networks[0])
        on.virtual_ip = self.random.choice(["", *sorted({"10.0.1.2", "10.0.1.3", "10.0.1.4"} - taken)])
        on.aliases[:] = self.random.choice([[], ["shared"]])
        if self.random.random() < 0.5:
            service.ingress_network_id = FRONT.id
            service.ports.add(protocol=types.PORT_PROTOCOL_TCP, target_port=80, published_port=8080 + NAMES.index(name))
        if self.random.random() < 0.5:
            service.routes.add(host=f"{name}.test", port=80)
        return AssignmentDelta(services={name})

    def _change_tasks(self, name: str) -> AssignmentDelta:
        service = self.assigned.services[name] = copy.deepcopy(self.assigned.services[name])
        on, changed = service.networks[0], dict[tuple[str, str], EndpointRow | None]()
        rows = {row.endpoint.task_id: copy.deepcopy(row) for row in rows_of(on)}
        for number in self.random.sample(range(8), self.random.randint(1, 3)):
            task_id, row = f"{name}{number}", None
            old = rows.pop(task_id, None)
            if self.random.random() < 0.7:
                endpoint = old.endpoint if old is not None else self._endpoint(task_id, rows)
                endpoint.stopping = self.random.random() < 0.3
                row = rows[task_id] = EndpointRow(endpoint, is_serving=self.random.random() < 0.7)
            changed[FRONT.id, task_id] = row
        del on.endpoints[:], on.silent[:]
        for row in rows.values():
            (on.endpoints if row.is_serving else on.silent).append(row.endpoint)
        return AssignmentDelta(endpoints={name: changed})

    def _endpoint(self, task_id: str, siblings: dict[str, EndpointRow]) -> TaskEndpoint:
        others = (row for each in self.assigned.services.values() for row in rows_of(each.networks[0]))
        taken = {row.endpoint.address for row in (*others, *siblings.values())}
        node = self.random.choice([*NODES, Lab.NODE_ADDRESS])
        return TaskEndpoint(
            task_id=task_id,
            slot=self.random.choice(SLOTS),
            address=self.random.choice(sorted({f"10.0.1.{number}" for number in range(10, 40)} - taken)),
            node_id=node,
            data_path_address=node,
            given_hostname=self.random.choice(["", "host", "web"]),
            takes_requests=True,
        )


@asynccontextmanager
async def agent(lab: Lab) -> AsyncIterator[tuple[NetworkSync, PacketLink]]:
    link = PacketLink("network", lab.root / "network.sock")
    sync = NetworkSync(link, LocalNode(Lab.NODE_ADDRESS, Lab.NODE_ADDRESS), lambda: ["asker"])
    link.on_connected = sync.connected

    placed: dict[str, str] = {}

    def tasks_of(service_id: str) -> dict[str, str]:
        return {each.task_id: each.address for each in sync.routes.route_endpoints(service_id)}

    async def set_targets(service_ids: set[str]) -> None:
        for key in service_ids:
            await asyncio.sleep(0.01)  # changes merge meanwhile
            # A real task keeps its address, so an ID that has come back with another one is a new task.
            tasks = None
            while tasks is None or tasks != tasks_of(key):  # that can also happen during the call
                tasks = tasks_of(key)
                kept = [(each, 80) for each in tasks if placed.get(each) == tasks[each]]
                await sync.routes.set_route_targets(key, kept)
            await sync.routes.set_route_targets(key, [(each, 80) for each in tasks])
            placed.update(tasks)

    sync.confirmations.on_flushed = set_targets
    async with asyncio.timeout(60), TaskGroup() as group:
        loops = [group.create_task(sync.run()), group.create_task(link.run())]
        await link.call(protocol.OP_PING)
        yield sync, link
        for loop in loops:
            loop.cancel()


async def settle(sync: NetworkSync, cluster: Cluster, delta: AssignmentDelta) -> None:
    await asyncio.gather(*sync.apply(cluster.assigned, delta, confirm="set"))
    await sync.confirmations.applied()


def state(lab: Lab) -> dict[str, Any]:
    """Returns the router's tables and the DNS answers. Which slot or port leads to a task depends on the past."""
    router, asker = lab.router_path(FRONT.id), lab.task_path("asker")
    found: dict[str, Any] = {
        command: sorted(tool(router, *command.split()).splitlines())
        for command in ("ip -4 route show table all", "ip -4 neigh show dev vx0", "bridge fdb show dev vx0")
    }
    for item in json.loads(tool(router, "nft", "-j", "list", "ruleset"))["nftables"]:
        if "map" in item:
            elements = item["map"].get("elem", ())
            is_routes = item["map"]["name"] == "routes"
            found[item["map"]["name"]] = {str((is_routes or key["concat"][:-1], data)) for key, data in elements}
        elif "set" in item:
            found[item["set"]["name"]] = Counter(map(str, item["set"].get("elem", ())))
    names = [f"{prefix}{name}" for name in (*NAMES, "shared") for prefix in ("", "tasks.", "1.", "2.", "3.")]
    for name in (*names, "host", *(f"{name}{number}" for name in NAMES for number in range(8))):
        found[name] = sorted(addresses(resolve(asker, name)))
    return found


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_deltas_equal_a_complete_set(lab: Lab, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """No periodic check has anything to repair, and neither a restart nor a new node ends up with anything else."""
    monkeypatch.setattr(sent_services, "TASKS_PER_PATCH", 2)
    cluster, fresh = Cluster(seed), Lab()

    async def send(node: Lab, steps: int) -> None:
        async with agent(node) as (sync, link):
            sync.set_unresponsive_peers(cluster.silent)
            await settle(sync, cluster, AssignmentDelta(complete=True))
            await sync.attach(protocol.OP_ATTACH, task("asker", "10.0.1.5"))
            for _ in range(steps):
                requests = sync.apply(cluster.assigned, cluster.change())
                sync.set_unresponsive_peers(cluster.silent)
                await asyncio.gather(*requests)
                for _ in range(cluster.random.randrange(3)):  # the next change may arrive at any point
                    await link.call(protocol.OP_PING)
            await settle(sync, cluster, AssignmentDelta())
            assert await link.call(protocol.OP_RECONCILE) == {"repairs": []}

    monkeypatch.setattr("orch_agent.network.sync.SEND_INTERVAL_S", 0)
    try:
        lab.start()
        fresh.start()
        asyncio.run(send(lab, 150))
        asyncio.run(send(fresh, 0))
        expected = state(fresh)
        assert state(lab) == expected
        lab.kill()
        lab.start()
        with lab.connect() as net:
            assert net.stats()["repairs"].keys() <= {"task-sockets"}
        assert state(lab) == expected
        # An agent that was away finds the state of earlier assignments.
        for _ in range(30):
            cluster.change()
        cluster.silent = frozenset()
        asyncio.run(send(lab, 0))
        with fresh.connect() as net:
            net.services_set(FRONT.id, [])
        asyncio.run(send(fresh, 0))
        assert state(lab) == state(fresh)
    finally:
        fresh.close()
