"""The cluster of `many_nodes.py`: real managers, nodes that only speak the protocol, and checks of what they hold."""

import argparse
import asyncio
import random
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from bench.probed_manager import ProbedManager
from bench.protocol_node import RUNNING, Node, Observations
from bench.stall_probe import PATIENCE
from orch_agent.assignments import Assignments
from orch_agent.daemon.bootstrap import create_trust
from orch_consensus.datastore import Member
from orch_manager import datastores
from orch_model.access.certificate_roles import CertificateRole
from orch_proto import control_pb2 as control
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc.certificates import Authority, Subject, new_key, new_request
from orch_rpc.channels import unix_channel
from orch_rpc.identity import Identity
from orch_support.clock import now_unix_ms
from support.manager.manager_cluster import ManagerCluster

CLUSTER_ID = "cluster"


def _new_id() -> str:
    return f"{random.getrandbits(100):025x}"


def _new_identity(authority: Authority, *, is_manager: bool) -> Identity:
    key, role = new_key(), CertificateRole.MANAGER if is_manager else CertificateRole.WORKER
    subject = Subject(_new_id(), role, CLUSTER_ID)
    certificate = authority.issue(new_request(key), subject, lifetime_ms=90 * 86_400_000, now_unix_ms=now_unix_ms())
    return Identity(certificate, key, authority.certificate_pem)


class ProtocolCluster:
    """Managers and nodes with their certificates, already members of one cluster. One spare node has not attached."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder = options, folder
        self.seen = Observations()
        #: How many tasks should be running.
        self.expected = 0
        self.checked: dict[str, tuple[object, list[str]]] = {}
        self.replicas = options.tasks // options.services
        trust = create_trust(CLUSTER_ID, _new_id())
        authority = Authority(trust.root_ca.certificate_pem, trust.root_ca.key_pem)
        first, self.nodes, self.managers = objects.StoreChanges(), [], []
        cluster = first.changes.add(action=objects.CHANGE_ACTION_CREATE).object.cluster
        cluster.CopyFrom(objects.Cluster(id=CLUSTER_ID, root_ca=trust.root_ca))
        cluster.spec.annotations.name = "default"
        for number in range(options.nodes + 1):
            is_manager = number < options.managers
            identity = _new_identity(authority, is_manager=is_manager) if number else trust.identity
            role = specs.NODE_ROLE_MANAGER if is_manager else specs.NODE_ROLE_WORKER
            node = first.changes.add(action=objects.CHANGE_ACTION_CREATE).object.node
            node.id, node.role, node.spec.desired_role = identity.name, role, role
            node.spec.availability, node.status.state = specs.NODE_AVAILABILITY_ACTIVE, objects.NODE_STATE_DOWN
            node.status.since_unix_ms = now_unix_ms()
            node.certificate.CopyFrom(trust.node_certificate)
            node.certificate.role, node.certificate.certificate_pem = role, identity.certificate_pem
            self.nodes.append(Node(self.seen, number, identity))
            if is_manager:
                self.managers.append(ProbedManager(folder, f"m{number + 1}", identity))
        (folder / "first.pb").write_bytes(first.SerializeToString())
        self.spare = self.nodes.pop()
        self.witnesses = [self.nodes[0], self.nodes[len(self.nodes) // 2], self.nodes[-1]]
        for node in self.witnesses:
            node.witness = Assignments()
        #: The leader.
        self.manager = self.managers[0]

    async def start_managers(self, datastore: DatastoreSpec | None) -> None:
        first = self.manager
        if datastore is not None:
            member = Member(datastores.new_raft_id(), first.node_id, str(first.address))
            await datastores.create_state(first.directory / "state", member, CLUSTER_ID, datastore)
        first.startup_args += ["--bootstrap", self.folder / "first.pb"]
        for manager in self.managers[1:]:
            manager.startup_args += ["--join", str(first.address)]
        for manager in self.managers:
            await manager.start()
        await self.find_leader()

    async def find_leader(self) -> None:
        """Waits until all managers vote and agree on a leader."""
        cluster = ManagerCluster(self.folder)
        cluster.nodes = self.managers
        await cluster.voters(len(self.managers))
        self.manager = await cluster.leader()
        self.control = ControlStub(unix_channel(self.manager.socket))

    def start_node(self, node: Node) -> None:
        node.start([str(manager.address) for manager in (self.manager, *self.managers)])

    def stack(self, release: int = 1) -> specs.StackSpec:
        """Returns the stack. The services are dealt out to the networks, and the first ones publish a port."""
        options, spec = self.options, specs.StackSpec(name="shop")
        for number in range(options.networks):
            network = spec.networks.add()
            network.annotations.name = f"shop_net{number}"
            subnet = "10.64.0.0/14" if options.networks == 1 else f"10.{64 + number // 16}.{number % 16 * 16}.0/20"
            network.ipam.pools.add(subnet=subnet)
        for number in range(options.services):
            service = spec.services.add()
            service.annotations.name, service.mode.replicated.replicas = f"shop_web{number}", self.replicas
            service.task.container.image, service.task.restart.delay_ms = "web:1", 0
            service.task.container.env.append(f"RELEASE={1 if number else release}")
            service.task.container.env.extend(f"SETTING_{n:04}={'x' * 35}" for n in range(options.spec_bytes // 50))
            service.task.networks.add(target=f"shop_net{number % options.networks}")
            service.update.parallelism, service.update.monitor_ms = 10, 0
            if number < options.published:
                service.endpoint.ports.add(
                    target_port=80,
                    published_port=8000 + number,
                    protocol=types.PORT_PROTOCOL_TCP,
                    mode=types.PUBLISH_MODE_INGRESS,
                )
        return spec

    async def until(self, condition: Callable[[], object], poll_s: float = 0.05 * PATIENCE**0.5) -> None:
        while not condition():
            if not self.manager.is_running:
                raise RuntimeError("the manager exited: " + self.manager.log[-2000:])
            await asyncio.sleep(poll_s)

    async def settled(self, condition: Callable[[], object] = lambda: True) -> float:
        """Waits until all tasks run and the manager has nothing more to say. Returns the time of its last message."""
        while True:
            await self.until(
                lambda: (
                    len(self.seen.running) == self.expected
                    and time.monotonic() - self.seen.active_s > 0.4 + 0.1 * PATIENCE
                    and all(node.is_complete and not node.in_flight for node in self.nodes)
                    and condition()
                    and not any(map(self.wrong_services, self.witnesses))
                )
            )
            active_s, cpu_s = self.seen.active_s, self.manager.cpu_s()
            await asyncio.sleep(0.25)
            if active_s == self.seen.active_s and self.manager.cpu_s() - cpu_s < 0.1:
                return active_s

    def needs(self, node: Node, names: Iterable[str]) -> set[str]:
        """Returns the services that a node must know: those on the networks of its tasks, and the published ones."""
        number, networks = lambda name: int(name.removeprefix("shop_web")), self.options.networks
        own = {number(task.service) % networks for task in node.tasks.values() if task.state == RUNNING}
        return {name for name in names if number(name) % networks in own or number(name) < self.options.published}

    def wrong_services(self, node: Node) -> list[str]:
        """Returns the services whose endpoints a witness does not have yet. The answer is cached for each set."""
        if self.checked.get(node.id, ("",))[0] != (key := (node.holds, self.seen.active_s)):
            truth: dict[str, set[str]] = {}
            for task_id, task in self.seen.running.items():
                truth.setdefault(task.service, set()).add(task_id)
            seen = {
                service.name: {item.task_id for network in service.networks for item in network.endpoints}
                for service in node.witness.assigned.services.values()
            }
            names = self.needs(node, truth) | seen.keys()
            self.checked[node.id] = key, [name for name in names if seen.get(name, set()) != truth.get(name, set())]
        return self.checked[node.id][1]

    async def verify(self) -> None:
        """Compares each witness's endpoints with the running tasks that the manager lists."""
        request = control.ListRequest(kind=types.OBJECT_KIND_TASK, paged=True, brief=True)
        truth: dict[str, dict] = {}
        address_of = {node.id: node.description.data_path_address for node in self.nodes}
        while True:
            page = await self.control.List(request, wait_for_ready=True)
            for task in (item.task for item in page.objects):
                if task.status.state == task.desired_state == RUNNING:
                    place = task.slot, task.networks[0].addresses[0].split("/")[0], address_of.get(task.node_id)
                    truth.setdefault(task.service_name, {})[task.id] = place
            if not (token := page.next_page_token):
                break
            request.page_token = token
        if (count := sum(map(len, truth.values()))) != self.expected:
            raise RuntimeError(f"the manager lists {count} running tasks, not {self.expected}")
        for node in self.witnesses:
            seen = {
                service.name: {
                    item.task_id: (item.slot, item.address.split("/")[0], item.data_path_address)
                    for network in service.networks
                    for item in network.endpoints
                }
                for service in node.witness.assigned.services.values()
            }
            if wrong := [name for name in self.needs(node, truth) | seen.keys() if seen.get(name) != truth.get(name)]:
                raise RuntimeError(f"{node.description.hostname} has wrong endpoints for {sorted(wrong)[:3]}")
