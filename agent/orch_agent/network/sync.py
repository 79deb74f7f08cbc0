"""Sends the desired state (networks, services and published ports) to the network process.

Requests are executed in the order in which they are sent, so a network exists before a task attaches to it. Frequent
changes, such as a service's endpoints, are coalesced: while one patch is in flight, only the latest state is queued.
The full state is resent after a reconnect, after each COMPLETE assignment set, periodically, and whenever requests may
have been sent out of order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial

from orch_agent.assignments import AssignedObjects, AssignmentDelta
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.network.desired_state import (
    LocalNode,
    desired_network,
    is_remote,
    published_ports,
    services_on_networks,
    spans_nodes,
)
from orch_agent.network.port_conflicts import addresses_at
from orch_agent.network.route_endpoints import RoutedTasks, route_endpoints
from orch_agent.packet_client import JsonObject, PacketLink
from orch_builder.containers import step_containers
from orch_model.network.features import DIRECT_DRIVERS
from orch_model.network.published_ports import is_interface_name
from orch_network import limits, protocol
from orch_network.errors import UnknownObject
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import types_pb2 as types
from orch_support import loggers

#: The minimum interval between service updates. During a deploy, every task that becomes healthy changes its service,
#: and each update lists all endpoints. The first change after a quiet period is sent immediately.
SEND_INTERVAL_S = 0.02
_SETTLE_INTERVAL_S = 0.005
_ATTACH_TIMEOUT_S = 15.0
#: The interval between address checks for interfaces that have published ports.
POLL_INTERVAL_S = 5.0
log = loggers.get("network")
_PortKey = tuple[str, str, int]
_PORT_KEY_FIELDS = ("host_ip", "protocol", "published")


class NetworkSync:
    """Keeps the network process in sync with the node's assignments.

    Args:
        link: the connection to the network process.
        local_node: this node.
        alive: returns the IDs of the tasks that still need their network.
        forwarded: whether another process forwards connections from the host. Ports are then published on all of the
            node's addresses, and `published` returns the requested host addresses.
    """

    def __init__(
        self, link: PacketLink, local_node: LocalNode, alive: Callable[[], Collection[str]], *, forwarded: bool = False
    ) -> None:
        self._link = link
        self._forwarded = forwarded
        self._local_node = local_node
        self._alive = alive
        self._assigned_objects = AssignedObjects()
        self._has_assignments = False
        self._ports_closed = False
        self._all_dirty = False
        #: Whether a request was refused since the complete state was last sent.
        self._was_refused = False
        self._dirty_services: set[str] = set()
        self._sent_ports: dict[str, dict[_PortKey, protocol.PublishedPort]] = {}
        self._sent_keys: dict[str, bytes] | None = None
        #: For each service, the networks on which it was last configured. It may have left some since.
        self._sent_networks: dict[str, set[str]] = {}
        self._wake = asyncio.Event()
        #: The number of requests that `apply` has scheduled and that have not been sent yet.
        self._scheduled = 0
        #: Held while services are being sent. A service removed during that time may be sent once more.
        self._send_lock = asyncio.Lock()
        #: The latest assignment set that the leader wants confirmed, and the latest one that has been applied.
        self._to_confirm = ""
        self._confirmed = ""
        self._has_confirmed = asyncio.Event()
        #: Awaited after any assignment has reached the network process, and before it is confirmed. It gets the IDs of
        #: the changed services that have or had routes, which may be none. It must limit its wait, but does not
        #: delay the network.
        self.on_flushed: Callable[[set[str]], Awaitable[None]] | None = None
        self.routes = RoutedTasks(link)
        #: The assignment set that waits for `on_flushed`.
        self._flushed = ""
        self._has_flushed = asyncio.Event()
        #: Until the first full state, `on_flushed` would take the node to have no routes.
        self._knows_routes = False

    async def connected(self) -> None:
        """Sends the full state after a connection is established, provided that assignments have arrived.

        A restarted network process keeps its last desired state. An agent that has not heard from the leader yet must
        not remove anything that tasks are using.

        Raises:
            LinkLost: the link broke again. This method is called again after the next connection.
        """
        if self._has_assignments:
            async with self._send_lock:
                self._all_dirty = True
                # Tasks attach as soon as this returns, so networks that were assigned meanwhile must exist too.
                while self._all_dirty:
                    await self._send_full_state()
            self._has_flushed.set()

    async def _send_full_state(self) -> None:
        self._all_dirty = self._was_refused = False
        self._dirty_services.clear()
        assigned = self._assigned_objects
        self._sent_keys = None
        await self._send_keys()
        await self._send(protocol.OP_SUBNETS_SET, subnets=self._assigned_objects.cluster_subnets)
        # Assignments can change during each request, so every step looks at the latest ones.
        desired = []
        for network_id in list(assigned.networks):
            if (network := self._desired_network(network_id)) is not None:
                desired.append(network_id)
                await self._send_about(network_id, protocol.OP_NETWORK_SET, network=protocol.to_json(network))
        by_network: dict[str, list[JsonObject]] = {network_id: [] for network_id in desired}
        self._sent_networks = {service.service_id: _network_ids(service) for service in assigned.services.values()}
        sent_services = dict(assigned.services)
        for service in sent_services.values():
            for network_id, known in self._on_networks(service).items():
                if network_id in by_network:
                    by_network[network_id].append(protocol.to_json(known))
        for network_id, services in by_network.items():
            await self._send_services(network_id, services)
        for service_id in self.routes.endpoints.keys() | sent_services.keys():
            self._record_routes(service_id, sent_services.get(service_id))
        self._knows_routes = True
        await self._send(protocol.OP_TARGETS_KEEP, ids=[*(self.routes.endpoints.keys() | self.routes.with_targets)])
        # Update ports first: a network cannot be removed while a port refers to it.
        self._sent_ports = self._desired_ports()
        present = await self._send(protocol.OP_STATUS)
        # Ports are set in one request, so a refused network must not keep all other ports closed.
        existing = present.get("networks", desired)
        sent = (port for ports in self._sent_ports.values() for port in ports.values() if port.network_id in existing)
        await self._set_ports([protocol.to_json(self._effective_port(port)) for port in sent])
        # The leader may have reassigned the address of a finished task.
        not_ended = {
            task_id for task_id, task in assigned.tasks.items() if task.status.state < types.TASK_STATE_COMPLETE
        }
        alive = {*self._alive(), *filter(step_containers.is_in_use, present.get("networks", ()))}
        for task_id in set(present.get("tasks", ())) - alive - not_ended:
            await self._send(protocol.OP_DETACH, task_id=task_id)
        # The temporary network of a doctor run or a build has the same ID as its task.
        for network_id in set(present.get("networks", ())) - {*alive, *self._alive()}:
            if network_id not in self._assigned_objects.networks:
                await self._send(protocol.OP_NETWORK_REMOVE, id=network_id)

    async def _send_keys(self) -> None:
        """Sends the peers' encryption keys. They must arrive before the routes that need them."""
        desired = {
            address: key
            for address, key in self._assigned_objects.peers.items()
            if key and address != self._local_node.data_path_address
        }
        if self._local_node.key and desired != self._sent_keys:
            self._sent_keys = desired
            keys = [protocol.to_json(protocol.NodeKey(node, key.hex())) for node, key in sorted(desired.items())]
            await self._send(protocol.OP_KEYS_SET, keys=keys)

    async def _send_services(self, network_id: str, services: list[JsonObject]) -> None:
        """Replaces all services of a network, in one request if possible."""
        if await self._try_bulk(protocol.OP_SERVICES_SET, network_id=network_id, services=services):
            return
        ids = [service["id"] for service in services]
        await self._send_about(network_id, protocol.OP_SERVICES_KEEP, network_id=network_id, ids=ids)
        for service in services:
            await self._send_about(network_id, protocol.OP_SERVICE_PATCH, network_id=network_id, service=service)

    async def _set_ports(self, ports: list[JsonObject]) -> None:
        """Replaces all published ports, in one request if possible. Unchanged ports stay open throughout."""
        if await self._try_bulk(protocol.OP_PORTS_SET, ports=ports):
            return
        keys = [{name: port[name] for name in _PORT_KEY_FIELDS} for port in ports]
        await self._send(protocol.OP_PORTS_KEEP, ports=keys)
        for port in ports:
            await self._send_about(port["network_id"], protocol.OP_PORT_PATCH, port=port)

    async def _try_bulk(self, operation: str, **fields: object) -> bool:
        """Sends a whole list. Returns False if it is too large for a packet, or if one of its items is refused."""
        try:
            await self._link.call_now(operation, fields)
        except LinkRefused:
            return False
        return True

    def _desired_network(self, network_id: str) -> protocol.Network | None:
        if (network := self._assigned_objects.networks.get(network_id)) is not None:
            with FaultBoundary(network_id):
                return desired_network(network, self._local_node)
        return None

    async def attach(self, operation: str, task: protocol.Task) -> str:
        """Sends ``attach`` or ``reattach``, and returns the path of the task's namespace.

        A network that is missing was refused earlier. It is sent again, so that the task runs or learns the reason.

        Raises:
            LinkRefused: the task or one of its networks was refused.
            LinkLost: the network process does not respond.
        """
        call = partial(self._link.call, timeout_s=_ATTACH_TIMEOUT_S, retry=True)
        fields = {"task": protocol.to_json(task)}
        try:
            return protocol.read_attached(await call(operation, fields))
        except LinkRefused as error:
            if error.kind != UnknownObject.kind:
                raise
        for address in task.networks:
            if (network := self._desired_network(address.network_id)) is not None:
                await call(protocol.OP_NETWORK_SET, {"network": protocol.to_json(network)})
                self._resend_everything()  # its services and ports were refused too
        return protocol.read_attached(await call(operation, fields))

    def _spanning(self) -> set[str]:
        return {
            network.id for network in self._assigned_objects.networks.values() if spans_nodes(network, self._local_node)
        }

    def peers(self) -> set[str]:
        """Returns the data-path addresses of the other nodes that run tasks of the assigned services."""
        endpoints = (
            endpoint
            for service in self._assigned_objects.services.values()
            for attachment in service.networks
            for endpoint in (*attachment.endpoints, *attachment.silent)
        )
        return {endpoint.data_path_address for endpoint in endpoints if is_remote(endpoint, self._local_node)}

    def set_local_node(self, local_node: LocalNode) -> None:
        """Applies new data-path settings to all networks and their running tasks."""
        self._local_node = replace(local_node, silent=self._local_node.silent)
        self._resend_everything()

    def set_unresponsive_peers(self, silent: frozenset[str]) -> None:
        """Updates the set of unresponsive nodes and rebalances the affected services."""
        changed = silent ^ self._local_node.silent
        self._local_node = replace(self._local_node, silent=silent)
        self._dirty_services |= {
            service_id
            for service_id, service in self._assigned_objects.services.items()
            if any(
                endpoint.data_path_address in changed
                for attachment in service.networks
                for endpoint in attachment.endpoints
            )
        }
        self._wake.set()

    def _on_networks(self, service: dispatcher.ServiceEndpoints) -> dict[str, protocol.Service]:
        direct = {
            network.id for network in self._assigned_objects.networks.values() if network.spec.driver in DIRECT_DRIVERS
        }
        with FaultBoundary(service.service_id):
            return services_on_networks(
                service, self._local_node, self._spanning(), direct, self._assigned_objects.peers
            )
        return {}

    def apply(
        self, assigned: AssignedObjects, delta: AssignmentDelta, *, confirm: str = ""
    ) -> list[asyncio.Task[JsonObject]]:
        """Applies changed assignments. Network requests are scheduled immediately, ahead of any task's attachment.

        Args:
            assigned: all assigned objects.
            delta: the changes.
            confirm: the value that `applied` returns once the changes have taken effect. Empty for no confirmation.

        Returns:
            The requests in flight, which the caller must await.
        """
        self._assigned_objects = assigned
        self._has_assignments = True
        self._to_confirm = confirm or self._to_confirm
        self._all_dirty |= delta.complete or (self._send_lock.locked() and bool(delta.services_removed))
        # A service may arrive before its network, or before the subnet that was added for its tasks.
        self._all_dirty |= self._was_refused and bool(delta.networks)
        if delta.networks:
            self._dirty_services.update(
                key for key, service in assigned.services.items() if _network_ids(service) & delta.networks
            )
        requests = []
        if delta.subnets_changed:
            requests.append(self._start(protocol.OP_SUBNETS_SET, {"subnets": assigned.cluster_subnets}))
        for network_id in delta.networks:
            network = self._desired_network(network_id)
            if network is not None:
                requests.append(self._start(protocol.OP_NETWORK_SET, {"network": protocol.to_json(network)}))
        self._dirty_services |= delta.services | delta.endpoints.keys()
        if delta.peers:
            self._dirty_services.update(key for key, each in assigned.services.items() if each.ports or each.routes)
        if delta.ingress_changed:
            self._dirty_services.update(key for key, service in assigned.services.items() if service.routes)
        for service_id, old in delta.services_removed.items():
            self._dirty_services.discard(service_id)
            self._record_routes(service_id, None)
            requests.extend(self._start(*request) for request in self._port_requests(service_id))
            requests.extend(
                self._start(protocol.OP_SERVICE_REMOVE, {"network_id": network_id, "service_id": service_id})
                for network_id in _network_ids(old) | self._sent_networks.pop(service_id, set())
                if network_id in assigned.networks
            )
        for service_id, ports in list(self._sent_ports.items()):
            if any(port.network_id in delta.networks_removed for port in ports.values()):
                requests.extend(self._start(*request) for request in self._port_requests(service_id))
        # A removed network is kept until no service publishes ports through it.
        kept_for_ports = {
            attachment.network_id for old in delta.services_removed.values() for attachment in old.networks
        }
        requests.extend(
            self._start(protocol.OP_NETWORK_REMOVE, {"id": network_id})
            for network_id in {*delta.networks_removed, *(kept_for_ports - assigned.networks.keys())}
        )
        self._wake.set()
        return requests

    async def run(self) -> None:
        """Sends changed services and ports until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_changes())
            group.create_task(self._confirm_changes())

    async def _send_changes(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            confirm, self._to_confirm = self._to_confirm, ""
            try:
                async with self._send_lock:
                    await self._flush()
                if confirm:
                    # UDP flows stick to a task after it leaves the load balancer, so the task must keep running until
                    # they have been moved.
                    await self._settle_flows()
            except LinkLost:
                continue  # The full state is resent after reconnecting.
            self._flushed = confirm or self._flushed
            self._has_flushed.set()
            await asyncio.sleep(SEND_INTERVAL_S)

    async def _confirm_changes(self) -> None:
        while True:
            await self._has_flushed.wait()
            self._has_flushed.clear()
            confirm, self._flushed = self._flushed, ""
            if self.on_flushed is not None and self._knows_routes:
                changed, self.routes.changed = self.routes.changed, set()
                with FaultBoundary("routes"):
                    await self.on_flushed(changed)
            if confirm:
                self._confirmed = confirm
                self._has_confirmed.set()

    def _record_routes(self, service_id: str, service: dispatcher.ServiceEndpoints | None) -> None:
        """Records a service as it was sent to the network process, or None if it was removed."""
        if service is not None and service.routes and self._assigned_objects.ingress is not None:
            self.routes.record(service_id, route_endpoints(service, self._local_node, self._spanning()))
        else:
            self.routes.record(service_id, None)

    async def reconcile(self) -> None:
        """Sends the complete state periodically, until cancelled.

        The network process only compares the kernel with its own copy of the desired state. This repairs that copy,
        and retries requests that were refused.
        """
        while True:
            await asyncio.sleep(limits.RECONCILE_EVERY_S)
            self._resend_everything()

    def _resend_everything(self) -> None:
        self._all_dirty = self._has_assignments
        self._wake.set()

    async def _settle_flows(self) -> None:
        """Waits until no flow uses a removed backend. The network process waits for their final replies."""
        settled = False
        while not settled:
            settled = (await self._send(protocol.OP_FLOWS_SETTLE)).get("settled") is not False
            if not settled:
                await asyncio.sleep(_SETTLE_INTERVAL_S)

    async def applied(self) -> str:
        """Waits until an assignment set that needs confirmation has taken effect, and returns the latest such set."""
        await self._has_confirmed.wait()
        self._has_confirmed.clear()
        return self._confirmed

    async def _flush(self) -> None:
        if self._all_dirty:
            await self._send_full_state()
            return
        await self._send_keys()
        dirty, self._dirty_services = self._dirty_services, set()
        for service_id in dirty:
            service = self._assigned_objects.services.get(service_id)
            if service is None:
                continue
            for network_id, known in self._on_networks(service).items():
                await self._send_about(
                    network_id, protocol.OP_SERVICE_PATCH, network_id=network_id, service=protocol.to_json(known)
                )
            self._record_routes(service_id, service)
            for operation, fields in self._port_requests(service_id):
                if operation == protocol.OP_PORT_PATCH:
                    await self._send_about(fields["port"]["network_id"], operation, **fields)
                else:
                    await self._send(operation, **fields)
            left = self._sent_networks.get(service_id, set()) - _network_ids(service)
            self._sent_networks[service_id] = _network_ids(service)
            for network_id in left:
                await self._send_about(
                    network_id, protocol.OP_SERVICE_REMOVE, network_id=network_id, service_id=service_id
                )

    def _port_requests(self, service_id: str) -> list[tuple[str, JsonObject]]:
        """Returns the requests that bring a service's ports up to date, and records the ports as sent."""
        sent = self._sent_ports.pop(service_id, {})
        desired = self._service_ports(service_id)
        # Several host addresses may map to a single forwarded port.
        remaining = {self._effective_port(port).key for port in desired.values()}
        closed = [key for port in sent.values() if (key := self._effective_port(port).key) not in remaining]
        # Another service may have taken a port over already.
        others = {port.key: port for port in map(self._effective_port, self.published())} if closed else {}
        requests: list[tuple[str, JsonObject]] = [
            (protocol.OP_PORT_PATCH, {"port": protocol.to_json(others[key])})
            if key in others
            else (protocol.OP_PORT_REMOVE, dict(zip(_PORT_KEY_FIELDS, key, strict=True)))
            for key in closed
        ]
        requests += [
            (protocol.OP_PORT_PATCH, {"port": protocol.to_json(self._effective_port(port))})
            for key, port in desired.items()
            if sent.get(key) != port
        ]
        if desired:
            self._sent_ports[service_id] = desired
        return requests

    def _desired_ports(self) -> dict[str, dict[_PortKey, protocol.PublishedPort]]:
        desired = {service_id: self._service_ports(service_id) for service_id in self._assigned_objects.services}
        return {service_id: ports for service_id, ports in desired.items() if ports}

    def _service_ports(self, service_id: str) -> dict[_PortKey, protocol.PublishedPort]:
        """Returns a service's ports by key. Empty until its ingress network is assigned to this node."""
        service = self._assigned_objects.services.get(service_id)
        if self._ports_closed or service is None or service.ingress_network_id not in self._assigned_objects.networks:
            return {}
        with FaultBoundary(service_id):
            ports = published_ports(service, self._local_node, self._spanning())
            at_addresses = (replace(port, host_ip=address) for port in ports for address in addresses_at(port.host_ip))
            return {port.key: port for port in at_addresses}
        return {}

    async def follow_interfaces(self) -> None:
        """Republishes ports that are bound to an interface whenever its addresses change. Runs until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for service_id, service in self._assigned_objects.services.items():
                if any(is_interface_name(port.host_ip) for port in service.ports) and (
                    self._service_ports(service_id) != self._sent_ports.get(service_id, {})
                ):
                    self._dirty_services.add(service_id)
                    self._wake.set()

    def _effective_port(self, port: protocol.PublishedPort) -> protocol.PublishedPort:
        return replace(port, host_ip="") if self._forwarded else port

    def close_ports(self) -> None:
        """Stops accepting new connections on all published ports. Established connections are unaffected."""
        self._ports_closed = True
        self._dirty_services |= self._sent_ports.keys()
        self._wake.set()

    @property
    def is_forwarding(self) -> bool:
        """Whether this node has published ports or serves routes."""
        return bool(self._sent_ports or self.routes.endpoints)

    def published(self) -> list[protocol.PublishedPort]:
        """Returns the ports sent to the network process, with the host addresses that were originally requested."""
        return [port for ports in self._sent_ports.values() for port in ports.values()]

    def _start(self, operation: str, fields: JsonObject) -> asyncio.Task[JsonObject]:
        request = asyncio.get_running_loop().create_task(self._send_if_connected(operation, fields))
        self._scheduled += 1
        asyncio.get_running_loop().call_soon(self._count_as_sent)
        return request

    def _count_as_sent(self) -> None:
        self._scheduled -= 1

    async def _send_about(self, concerned_id: str, operation: str, **fields: object) -> None:
        """Sends a request that concerns a network after the one that creates it, and not if it has been withdrawn."""
        while self._scheduled:  # noqa: ASYNC110 -- they are sent in the next turn of the loop
            await asyncio.sleep(0)
        if concerned_id in self._assigned_objects.networks:
            await self._send(operation, **fields)

    async def _send_if_connected(self, operation: str, fields: JsonObject) -> JsonObject:
        """Sends a request only if connected. A queued request would undo the newer state sent on reconnecting."""
        if not self._link.connected:
            self._resend_everything()
            return {}
        if self._send_lock.locked():
            self._resend_everything()  # Newer state may have overtaken this request.
        return await self._link.call(operation, fields)

    async def _send(self, operation: str, **fields: object) -> JsonObject:
        """Sends a request. A refusal is logged and does not prevent later requests."""
        try:
            return await self._link.call_now(operation, fields)
        except LinkRefused as error:
            self._was_refused = True
            log.warning("network.refused", operation=operation, why=str(error))
            return {}


def _network_ids(service: dispatcher.ServiceEndpoints) -> set[str]:
    return {attachment.network_id for attachment in service.networks}
