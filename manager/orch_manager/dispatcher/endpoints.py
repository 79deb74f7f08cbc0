"""Builds the service discovery data for nodes: names, virtual IPs and the tasks that may receive traffic."""

from __future__ import annotations

from orch_manager import task_states
from orch_manager.store.tables import StoreReader
from orch_model.modes import slot_of
from orch_model.network.addressing import by_family
from orch_model.network.features import DIRECT_DRIVERS
from orch_model.templates.placeholders import NodeFacts, expand, hostname_problem
from orch_proto.dispatcher_pb2 import ClusterSubnets, DataPathKey, ServiceEndpoints, ServiceOnNetwork, TaskEndpoint
from orch_proto.objects_pb2 import Network, Node, Service, Stack, Task
from orch_proto.types_pb2 import EndpointMode, HealthState, PublishMode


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


def describe(reader: StoreReader, service: Service) -> ServiceEndpoints:
    """Returns the current endpoints of a service."""
    spec = service.spec
    described = ServiceEndpoints(
        service_id=service.id,
        stack_id=service.stack_id,
        name=spec.annotations.name,
        mode=spec.endpoint.mode or EndpointMode.ENDPOINT_MODE_VIP,
        ports=service.endpoint.ports,
        proxy_protocol=spec.endpoint.proxy_protocol,
    )
    addresses: dict[str, list[str]] = {}
    for vip in service.endpoint.virtual_ips:
        addresses.setdefault(vip.network_id, []).append(vip.address)
    short = alias_in_stack(service, reader.get(Stack, service.stack_id))
    on: dict[str, ServiceOnNetwork] = {}
    for wish in spec.task.networks:
        network = reader.get(Network, wish.target)
        if network is None:
            continue
        aliases = dict.fromkeys([short, *wish.aliases])
        aliases.pop("", None)
        aliases.pop(described.name, None)
        ipv4, ipv6 = by_family(addresses.get(network.id, ()))
        on[network.id] = described.networks.add(
            network_id=network.id, virtual_ip=ipv4, virtual_ip6=ipv6, aliases=list(aliases)
        )
    for task in sorted(reader.find(Task, service_id=service.id), key=lambda each: (each.slot, each.id)):
        node = reader.get(Node, task.node_id)
        # Tasks on an unreachable node may still be running, but traffic sent to them would be lost.
        if _is_on_network(task) and node is not None and task_states.node_is_up(node):
            _add_former_networks(reader, task, described, on, short)
            _add_task(task, node, on)
    described.ingress_network_id = _ingress_network(reader, described)
    if routing_mesh_network(described):
        nodes = (node.description.data_path_address for node in reader.all(Node))
        described.mesh_addresses.extend(sorted({address for address in nodes if address}))
    if any(network.spec.encrypted for each in on if (network := reader.get(Network, each)) is not None):
        described.data_path_keys.extend(
            DataPathKey(data_path_address=node.description.data_path_address, key=node.description.data_path_key)
            for node in sorted(reader.all(Node), key=lambda each: each.id)
            if node.description.data_path_key
        )
    return described


def _add_former_networks(
    reader: StoreReader, task: Task, described: ServiceEndpoints, on: dict[str, ServiceOnNetwork], short: str
) -> None:
    """Adds networks that the service has left but that an old task is still attached to.

    The service has no virtual IP there any more, so its names resolve directly to the tasks.
    """
    for attachment in task.networks:
        if attachment.network_id not in on and reader.get(Network, attachment.network_id) is not None:
            on[attachment.network_id] = described.networks.add(
                network_id=attachment.network_id, aliases=[short] if short else []
            )


def _ingress_network(reader: StoreReader, described: ServiceEndpoints) -> str:
    """Returns the network for published ports. An update may move tasks, so the one with the most tasks wins."""
    if not described.ports:
        return ""
    open_ones = []
    for on in described.networks:
        network = reader.get(Network, on.network_id)
        if network is not None and not network.spec.internal and network.spec.driver not in DIRECT_DRIVERS:
            open_ones.append(on)
    return max(open_ones, key=lambda on: len(on.endpoints)).network_id if open_ones else ""


def routing_mesh_network(described: ServiceEndpoints) -> str:
    """Returns the network that every node needs for the service's ingress ports, or an empty string."""
    is_meshed = any(port.mode != PublishMode.PUBLISH_MODE_HOST for port in described.ports)
    return described.ingress_network_id if is_meshed else ""


def _add_task(task: Task, node: Node, on: dict[str, ServiceOnNetwork]) -> None:
    hostname = expand(task.spec.container.hostname, task, NodeFacts.of(node))
    if hostname_problem(hostname):
        hostname = ""  # The node rejects the task and reports why. The name could be huge, so it is not sent around.
    for attachment in task.networks:
        there = on.get(attachment.network_id)
        if there is not None and attachment.addresses:
            ipv4, ipv6 = by_family(attachment.addresses)
            endpoint = TaskEndpoint(
                task_id=task.id,
                slot=task.slot,
                address=ipv4,
                address6=ipv6,
                node_id=task.node_id,
                hostname=f"{task.service_name}.{slot_of(task)}.{task.id}",
                data_path_address=node.description.data_path_address,
                given_hostname=hostname,
            )
            (there.endpoints if gets_traffic(task) else there.silent).append(endpoint)


class EndpointCache:
    """A lazily filled cache of service endpoints, shared by all sessions."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._described: dict[str, ServiceEndpoints | None] = {}
        self._subnets: ClusterSubnets | None = None

    def subnets(self) -> ClusterSubnets:
        """Returns the subnets that exist only inside the cluster. Those of macvlan and ipvlan belong to a LAN."""
        if self._subnets is None:
            routed = (each for each in self._reader.all(Network) if each.spec.driver not in DIRECT_DRIVERS)
            self._subnets = ClusterSubnets(subnets=sorted({pool.subnet for each in routed for pool in each.ipam.pools}))
        return self._subnets

    def get(self, service_id: str) -> ServiceEndpoints | None:
        """Returns a service's endpoints, or None if it does not exist."""
        if service_id not in self._described:
            service = self._reader.get(Service, service_id)
            self._described[service_id] = describe(self._reader, service) if service is not None else None
        return self._described[service_id]

    def forget(self, service_id: str) -> None:
        """Invalidates one service."""
        self._described.pop(service_id, None)

    def clear(self) -> None:
        """Invalidates everything."""
        self._described.clear()
        self._subnets = None


def changes_endpoints(old: Task | None, new: Task | None) -> bool:
    """Returns whether a task change affects its service's endpoints."""
    return _endpoint_state(old) != _endpoint_state(new)


def _endpoint_state(task: Task | None) -> tuple[bool, bool]:
    return (_is_on_network(task), gets_traffic(task)) if task is not None else (False, False)
