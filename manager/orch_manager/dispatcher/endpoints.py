"""Builds the service discovery data for nodes: names, virtual IPs and the tasks that may receive traffic."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import cache, partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

from orch_manager.dispatcher.routes import previous_ports, route_network, takes_requests
from orch_manager.state import task_states
from orch_manager.state.faults import tolerate
from orch_manager.state.objects import is_guest, joined_networks
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.addressing import by_family
from orch_model.network.features import DIRECT_DRIVERS
from orch_model.services.canary import has_canary
from orch_model.services.modes import is_standalone, slot_of
from orch_model.services.stop_delay import fixed_stop_delay_ms
from orch_model.templates.placeholders import NodeFacts, expand, hostname_problem, short_id
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import (
    CanaryShare,
    ClusterSubnets,
    DataPathKey,
    ServiceEndpoints,
    ServiceOnNetwork,
    TaskEndpoint,
)
from orch_proto.objects_pb2 import Network, Node, Service, Stack, Task
from orch_proto.types_pb2 import CANARY_STAGE_WITHDRAWN, EndpointMode, HealthState, PublishMode

_TASKS_PER_TURN: Final = 1000
#: Describing a service costs about as much as this many of its tasks.
_SERVICE_COST: Final = 5


def alias_in_stack(service: Service, stack: Stack | None) -> str:
    """Returns a service's short name, such as "web" for "shop_web", or an empty string outside a stack."""
    name = service.spec.annotations.name
    prefix = f"{stack.annotations.name}_" if stack is not None else ""
    return name.removeprefix(prefix) if prefix and name.startswith(prefix) else ""


def gets_traffic(task: Task) -> bool:
    """Returns whether a task belongs in the load balancers: running, healthy and not being stopped."""
    return (
        task.status.state == task_states.RUNNING
        and task.desired_state <= task_states.RUNNING
        and task.status.health.state != HealthState.HEALTH_STATE_UNHEALTHY
    )


def _is_on_network(task: Task) -> bool:
    return task.status.state >= task_states.ASSIGNED and not task_states.is_terminal(task)


class _TaskEntry(NamedTuple):
    """What one version of a task adds to its service's endpoints, as long as its node stays the same too."""

    task: Task
    node_id: str
    node: Node | None
    order: tuple[int, str]
    gets_traffic: bool
    #: By the ID of each of its networks. None if it has no address there.
    endpoints: dict[str, TaskEndpoint | None]


def describe(reader: StoreReader, service: Service, entries: dict[str, _TaskEntry] | None = None) -> ServiceEndpoints:
    """Returns the current endpoints of a service.

    Args:
        reader: the cluster state.
        service: the service.
        entries: by task ID, updated in place. Passing them again saves the work on the tasks that have not changed.
    """
    spec = service.spec
    description = ServiceEndpoints(
        service_id=service.id,
        stack_id=service.stack_id,
        name=spec.annotations.name,
        mode=spec.endpoint.mode or EndpointMode.ENDPOINT_MODE_VIP,
        ports=service.endpoint.ports,
        proxy_protocol=spec.endpoint.proxy_protocol,
        canary=_canary_share(service),
    )
    if spec.endpoint.routes and not service.pending_delete:
        description.routes.extend(spec.endpoint.routes)
        description.stack_name = spec.annotations.labels.get(NAMESPACE_LABEL, "")
        description.idle_after_ms = spec.idle_after_ms
        description.previous_ports.update(previous_ports(service))
        description.previous_spec_version = service.previous_spec_version
    addresses: dict[str, list[str]] = {}
    for vip in service.endpoint.virtual_ips:
        addresses.setdefault(vip.network_id, []).append(vip.address)
    short = alias_in_stack(service, reader.get(Stack, service.stack_id))
    on_network: dict[str, ServiceOnNetwork | None] = {}
    for requested in joined_networks(reader, spec.task):
        network = reader.get(Network, requested.target)
        if network is None or not (service.unrouted_at_unix_ms or _concerns_others(network, description)):
            continue
        aliases = dict.fromkeys([short, *requested.aliases])
        aliases.pop("", None)
        aliases.pop(description.name, None)
        ipv4, ipv6 = by_family(addresses.get(network.id, ()))
        on_network[network.id] = description.networks.add(
            network_id=network.id, virtual_ip=ipv4, virtual_ip6=ipv6, aliases=list(aliases)
        )
    is_routed, route_network_of = takes_requests(service), cache(partial(route_network, reader))
    # The service's own network stays on the nodes while it has no tasks, so that the first one is reachable at once.
    carriers = {route_network_of(tuple(on_network))} if is_routed else set()
    for entry in _refreshed(reader, service, {} if entries is None else entries):
        for network_id, endpoint in entry.endpoints.items():
            if network_id not in on_network:
                on_network[network_id] = _former_network(reader, network_id, description, short)
            if endpoint is not None and (listed := on_network[network_id]) is not None:
                (endpoints := listed.endpoints if entry.gets_traffic else listed.silent).append(endpoint)
                if is_routed and network_id == route_network_of(tuple(entry.endpoints)):
                    endpoints[-1].takes_requests, endpoints[-1].spec_version = True, entry.task.spec_version
                    endpoints[-1].ends_streams = endpoint.stopping and fixed_stop_delay_ms(entry.task) is None
                    carriers.add(network_id)
    for on in description.networks:
        on.carries_routes = on.network_id in carriers
        on.guest = is_guest(reader, service, reader.get(Network, on.network_id) or Network())
    description.ingress_network_id = _ingress_network(reader, description)
    _add_nodes(reader, description)
    if description.ByteSize() > defaults.MESSAGE_BYTES // 2:
        raise ValueError("its endpoints are too large to send to the nodes")
    return description


def _add_nodes(reader: StoreReader, description: ServiceEndpoints) -> None:
    """Adds the addresses and keys of the nodes that may exchange traffic with a service's tasks."""
    if routing_mesh_network(description) or any(on.carries_routes for on in description.networks):
        nodes = (node.description.data_path_address for node in reader.all(Node))
        description.mesh_addresses.extend(sorted({address for address in nodes if address}))
    if any(network.spec.encrypted for on in description.networks if (network := reader.get(Network, on.network_id))):
        description.data_path_keys.extend(
            DataPathKey(data_path_address=node.description.data_path_address, key=node.description.data_path_key)
            for node in sorted(reader.all(Node), key=lambda node: node.id)
            if node.description.data_path_key
        )


def _canary_share(service: Service) -> CanaryShare | None:
    """Returns the share from the write that starts the update, so nodes have it before any canary exists."""
    if service.update_status.canary == CANARY_STAGE_WITHDRAWN:
        return CanaryShare(stable_version=service.spec_version)
    if has_canary(service) and service.spec.canary.HasField("traffic"):
        return CanaryShare(stable_version=service.previous_spec_version, traffic=service.spec.canary.traffic)
    return None


def _concerns_others(network: Network, description: ServiceEndpoints) -> bool:
    """Returns whether other nodes need a service's tasks on a network. Ingress carries only ports and routes."""
    return not network.spec.ingress or bool(description.ports or description.routes)


def _former_network(
    reader: StoreReader, network_id: str, description: ServiceEndpoints, short: str
) -> ServiceOnNetwork | None:
    """Adds a network that the service has left but that an old task is still attached to, if it concerns others.

    The service no longer has a virtual IP there, so its names resolve directly to the tasks.
    """
    network = reader.get(Network, network_id)
    if network is None or not _concerns_others(network, description):
        return None
    return description.networks.add(network_id=network_id, aliases=[short] if short else [])


def _ingress_network(reader: StoreReader, description: ServiceEndpoints) -> str:
    """Returns the network for published ports. An update may move tasks, so the one with the most tasks wins."""
    if not description.ports:
        return ""
    ranks = {}
    for on in description.networks:
        network = reader.get(Network, on.network_id)
        if network is not None and network.spec.driver not in DIRECT_DRIVERS:
            ranks[network.id] = (len(on.endpoints), not network.spec.internal)
    return max(ranks, key=ranks.__getitem__, default="")


def routing_mesh_network(description: ServiceEndpoints) -> str:
    """Returns the network that every node needs for the service's ingress ports, or an empty string."""
    is_meshed = any(port.mode != PublishMode.PUBLISH_MODE_HOST for port in description.ports)
    return description.ingress_network_id if is_meshed else ""


def _refreshed(reader: StoreReader, service: Service, entries: dict[str, _TaskEntry]) -> list[_TaskEntry]:
    """Brings the entries up to date, and returns them by slot. Stored objects are replaced, never changed."""
    before, node_of = entries.copy(), cache(partial(reader.get, Node))
    entries.clear()
    for task in reader.find(Task, service_id=service.id):
        entry = before.get(task_id := task.id)
        if entry is None or entry.task is not task or entry.node is not node_of(entry.node_id):
            node = node_of(task.node_id)
            # Tasks on an unreachable node may still be running, but traffic sent to them would be lost.
            is_reachable = _is_on_network(task) and node is not None and task_states.node_is_up(node)
            endpoints = _task_endpoints(task, node) if node and is_reachable else {}
            entry = _TaskEntry(task, task.node_id, node, (task.slot, task_id), gets_traffic(task), endpoints)
        entries[task_id] = entry
    return sorted(entries.values(), key=attrgetter("order"))


def _task_endpoints(task: Task, node: Node) -> dict[str, TaskEndpoint | None]:
    hostname = task.spec.container.hostname and expand(task.spec.container.hostname, task, NodeFacts.of(node))
    if is_standalone(task):
        hostname = hostname or short_id(task.service_id)
    if hostname and hostname_problem(hostname):
        # The node rejects the task and reports why. The name could be huge, so it is not sent to other nodes.
        hostname = ""
    endpoints: dict[str, TaskEndpoint | None] = {}
    for attachment in task.networks:
        endpoints[attachment.network_id] = None
        if attachment.addresses:
            ipv4, ipv6 = by_family(attachment.addresses)
            endpoints[attachment.network_id] = TaskEndpoint(
                task_id=task.id,
                slot=task.slot,
                address=ipv4,
                address6=ipv6,
                node_id=task.node_id,
                hostname=f"{task.service_name}.{slot_of(task)}.{task.id}",
                data_path_address=node.description.data_path_address,
                given_hostname=hostname,
                domainname=task.spec.container.domainname,
                stopping=not task_states.should_run(task),
            )
    return endpoints


class EndpointCache:
    """A lazily filled cache of service endpoints, shared by all sessions.

    Args:
        reader: the cluster state.
        tolerate: runs the dispatcher's work on one object, and returns None if it fails.
    """

    def __init__(self, reader: StoreReader, tolerate: Callable[..., Any] = tolerate) -> None:
        self.tolerate = tolerate
        self._reader = reader
        self._described: dict[str, ServiceEndpoints | None] = {}
        self._entries: dict[str, dict[str, _TaskEntry]] = {}
        self._subnets: ClusterSubnets | None = None

    def subnets(self) -> ClusterSubnets:
        """Returns the subnets that exist only inside the cluster. Those of macvlan and ipvlan belong to a LAN."""
        if self._subnets is None:
            routed = (network for network in self._reader.all(Network) if network.spec.driver not in DIRECT_DRIVERS)
            self._subnets = ClusterSubnets(subnets=sorted({pool.subnet for item in routed for pool in item.ipam.pools}))
        return self._subnets

    def get(self, service_id: str) -> ServiceEndpoints | None:
        """Returns a service's endpoints, or None if it does not exist or they cannot be built."""
        if service_id not in self._described:
            service = self._reader.get(Service, service_id)
            if service is None:
                return None
            entries = self._entries.setdefault(service_id, {})
            self._described[service_id] = self.tolerate(service, describe, self._reader, service, entries)
        return self._described[service_id]

    async def fill(self, service_ids: Iterable[str]) -> None:
        """Builds the missing endpoints of these services, and lets other work run in between."""
        work = 0
        for service_id in service_ids:
            if service_id not in self._described and self.get(service_id):
                work += _SERVICE_COST + len(self._entries[service_id])
            if work >= _TASKS_PER_TURN:
                work = 0
                await asyncio.sleep(0)

    def forget(self, service_id: str) -> None:
        """Invalidates one service."""
        self._described.pop(service_id, None)
        if self._reader.get(Service, service_id) is None:
            self._entries.pop(service_id, None)

    def clear(self) -> None:
        """Invalidates everything."""
        self._described.clear()
        self._entries = {key: entries for key, entries in self._entries.items() if self._reader.get(Service, key)}
        self._subnets = None


def changes_endpoints(old: Task | None, new: Task | None) -> bool:
    """Returns whether a task change affects its service's endpoints."""
    if old and new and _is_on_network(new) and old.networks != new.networks:
        return True
    return _endpoint_state(old) != _endpoint_state(new)


def _endpoint_state(task: Task | None) -> tuple[bool, bool, int] | None:
    if task is None or not _is_on_network(task):
        return None
    return gets_traffic(task), task_states.should_run(task), task.spec_version
