"""Sends the desired state (networks, services and published ports) to the network process.

Assignments change while requests are in flight, either process can restart, and any request can be refused. The
network process must still end up with the latest state.

Requests are executed in the order in which they are sent, so a network exists before a task attaches to it. Frequent
changes, such as a service's endpoints, are coalesced: while one patch is in flight, only the latest state is queued.
The full state is compared with the network process's digest after a reconnect, after each COMPLETE assignment set,
periodically, and whenever requests may have been sent out of order. Only what differs is sent.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import islice

from orch_agent.assignments import AssignedObjects, AssignmentDelta
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.network.confirmations import Confirmations
from orch_agent.network.desired_state import (
    LocalNode,
    desired_network,
    has_ingress_ports,
    is_peer_address,
    network_ids_of,
    rows_of,
    spanning_networks,
)
from orch_agent.network.port_sync import PortSync
from orch_agent.network.requests import NetworkRequests
from orch_agent.network.route_endpoints import RoutedTasks, route_endpoints
from orch_agent.network.sent_services import Rows, SentServices
from orch_agent.packet_client import JsonObject, PacketLink
from orch_builder.containers import step_containers
from orch_network import limits, protocol
from orch_network.errors import Conflict, UnknownObject
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import types_pb2 as types
from orch_support.cancellation import TaskGroup

#: The minimum interval between service updates. During a deploy, every task that becomes healthy changes its service.
#: The first change after a quiet period is sent immediately.
SEND_INTERVAL_S = 0.02
#: The most peers that one request adds. Each may need several kernel entries, and DNS queries wait meanwhile.
_PEERS_PER_REQUEST = 100
_SETTLE_INTERVAL_S = 0.005
_ATTACH_TIMEOUT_S = 15.0
#: The interval between address checks for interfaces that have published ports.
POLL_INTERVAL_S = 5.0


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
        self._local_node = local_node
        self._alive = alive
        self._assigned_objects = AssignedObjects()
        self._has_assignments = False
        self._all_dirty = False
        #: The services that must be sent, each with its changed task rows, or None if anything may have changed.
        self._dirty_services: dict[str, Rows | None] = {}
        self._dirty_peers: set[str] = set()
        self._services = SentServices()
        self._requests = NetworkRequests(link, lambda network_id: network_id in self._assigned_objects.networks)
        self._ports = PortSync(link, self._requests, forwarded=forwarded)
        self._wake = asyncio.Event()
        #: Held while services are being sent. A service removed during that time may be sent once more.
        self._send_lock = asyncio.Lock()
        #: The latest assignment set that the leader wants confirmed.
        self._to_confirm = ""
        self.routes = RoutedTasks(link)
        self.confirmations = Confirmations(self.routes)

    async def connected(self) -> None:
        """Sends the full state to the network process after connecting to it, provided that assignments have arrived.

        A restarted network process keeps its last desired state. An agent that has no assignments from the leader yet
        must not remove anything that tasks are using.

        Raises:
            LinkLost: the link broke again. This method is called again after the next connection.
        """
        self.routes.addresses.clear()
        self.routes.sources.clear()
        if self._has_assignments:
            async with self._send_lock:
                self._all_dirty = True
                # Tasks attach as soon as this returns, so networks that were assigned meanwhile must exist too.
                while self._all_dirty:
                    await self._send_full_state()
            self.confirmations.flushed()

    async def set_forwarding(self, mode: protocol.ForwardingMode) -> None:
        """Sets the network process's IP forwarding mode, which decides whose packets the host forwards.

        Raises:
            LinkLost: the network process does not respond.
        """
        await self._requests.send(protocol.OP_FORWARDING_SET, mode=mode.value)

    async def set_firewall(self, *, is_enabled: bool) -> None:
        """Tells the network process whether it may add its rule to the host's firewall.

        Raises:
            LinkLost: the network process does not respond.
        """
        await self._requests.send(protocol.OP_FIREWALL_SET, enabled=is_enabled)

    async def _send_full_state(self) -> None:
        self._all_dirty = self._requests.was_refused = False
        assigned = self._assigned_objects
        await self._requests.send(protocol.OP_SUBNETS_SET, subnets=assigned.cluster_subnets)
        # Assignments can change during each request, so every step reads the latest assignments.
        for network_id in list(assigned.networks):
            if (network := self._desired_network(network_id)) is not None:
                await self._requests.send_about(network_id, protocol.OP_NETWORK_SET, network=protocol.to_json(network))
        present = await self._requests.send(protocol.OP_DIGEST)
        await self._compare_peers(present)
        await self._compare_services(present)
        self.confirmations.include_routes()
        await self._requests.send(protocol.OP_TARGETS_KEEP, ids=self.routes.check_targets())
        present = await self._requests.send(protocol.OP_DIGEST)
        # Update ports first: a network cannot be removed while a port refers to it.
        await self._ports.compare(present)
        await self._remove_unused(present, assigned)

    async def _compare_peers(self, present: JsonObject) -> None:
        peers = self._desired_peers(self._assigned_objects.peers)
        if not present.get("peers"):
            # The network process has no peers to remove, so the peers can be sent in several requests.
            self._dirty_peers = set(peers)
            return
        self._dirty_peers = set()
        if protocol.checksum(peers.items()) != present["peers"]:
            await self._send_peers(peers)

    async def _compare_services(self, present: JsonObject) -> None:
        for network_id, versions in present.get("networks", {}).items():
            self._services.compare(network_id, versions)
            ids = [key for key in versions if network_id in network_ids_of(self._assigned_objects.services.get(key))]
            if len(ids) < len(versions):
                await self._requests.send_about(network_id, protocol.OP_SERVICES_KEEP, network_id=network_id, ids=ids)
        known = (*self._services.ids(), *self.routes.endpoints, *self._assigned_objects.services)
        self._dirty_services = dict.fromkeys(known)
        await self._send_services()

    async def _remove_unused(self, present: JsonObject, assigned: AssignedObjects) -> None:
        """Detaches the tasks and removes the networks that the network process still has but nothing needs any more.

        `present` is the network process's digest of its state.
        """
        # Finished tasks are detached, because the leader may have reassigned their addresses.
        not_ended = {
            task_id for task_id, task in assigned.tasks.items() if task.status.state < types.TASK_STATE_COMPLETE
        }
        # The temporary network of a doctor run or a build has the same ID as its task, so `alive` protects both.
        alive = set(self._alive())
        alive.update(each for each in present.get("networks", ()) if step_containers.is_in_use(each))
        for task_id in set(present.get("tasks", ())) - alive - not_ended:
            await self._requests.send(protocol.OP_DETACH, task_id=task_id)
        alive.update(self._alive())  # More tasks may have started during those requests.
        for network_id in set(present.get("networks", ())) - alive:
            if network_id not in self._assigned_objects.networks:
                await self._requests.send(protocol.OP_NETWORK_REMOVE, id=network_id)

    def _desired_peers(self, addresses: Iterable[str]) -> dict[str, str]:
        """Returns the public WireGuard key in hex, by address, for the given addresses that are assigned peers."""
        peers = self._assigned_objects.peers
        node = self._local_node
        return {each: peers[each].hex() for each in addresses if each in peers and is_peer_address(each, node)}

    async def _send_peers(self, keys: dict[str, str], **fields: object) -> None:
        await self._requests.send(
            protocol.OP_PEERS_SET, peers=[{"node": node, "key": keys[node]} for node in keys], **fields
        )

    async def _send_some_peers(self) -> None:
        keys = self._desired_peers(self._dirty_peers)
        gone = [each for each in self._dirty_peers - keys.keys() if is_peer_address(each, self._local_node)]
        self._dirty_peers = set(islice(keys, _PEERS_PER_REQUEST, None))
        await self._send_peers(dict(islice(keys.items(), _PEERS_PER_REQUEST)), removed=gone)

    async def _send_services(self) -> None:
        # Peers' keys are sent before the network routes that need them. If there are many, the rest follow after the
        # services, because a meshed service (one that reaches all peers) would add the kernel entries for all of them
        # in one request.
        if self._dirty_peers:
            await self._send_some_peers()
        for service_id in list(self._dirty_services):
            rows = self._dirty_services.pop(service_id, None)
            assigned = self._assigned_objects
            service = assigned.services.get(service_id)
            if service is None or rows is not None:
                # The service has certainly changed, so its tasks need not be hashed.
                self._services.invalidate(service_id)
            elif not self._services.has_changed(service, assigned, self._local_node):
                continue
            try:
                await self._send_service(service_id, service, rows)
            except LinkLost:
                self._services.invalidate(service_id)
                raise
            await asyncio.sleep(0)  # Yield to the event loop, in case this service needed no request.
        while self._dirty_peers:
            await self._send_some_peers()

    async def _send_service(
        self, service_id: str, service: dispatcher.ServiceEndpoints | None, rows: Rows | None
    ) -> None:
        if service is not None:
            for attachment in list(service.networks):
                had_expected_version = await self._send_patches(service, attachment, rows)
                if not had_expected_version:
                    await self._send_patches(service, attachment, None)
            await self._detach_failed_over(service, rows)
        self._record_routes(service_id, service, is_whole=rows is None)
        await self._ports.send(service_id, self._assigned_objects, self._local_node)
        left = self._services.networks(service_id) - network_ids_of(service)
        self._services.remove(service_id, left)
        for network_id in left:
            await self._requests.send_about(
                network_id, protocol.OP_SERVICE_REMOVE, network_id=network_id, service_id=service_id
            )

    async def _detach_failed_over(self, service: dispatcher.ServiceEndpoints, rows: Rows | None) -> None:
        """Detaches this node's tasks whose volume has failed over, which resets the connections of local clients.

        This cannot wait until such a task has stopped, because a process that waits for a failed disk may never exit.
        """
        if rows is None:
            changed = [row for attachment in service.networks for row in rows_of(attachment)]
        else:
            changed = [row for row in rows.values() if row is not None]
        for endpoint, _ in changed:
            if endpoint.has_failed_over and endpoint.node_id == self._local_node.node_id:
                await self._requests.send(protocol.OP_DETACH, task_id=endpoint.task_id)

    async def _send_patches(
        self, service: dispatcher.ServiceEndpoints, attachment: dispatcher.ServiceOnNetwork, rows: Rows | None
    ) -> bool:
        """Sends the patches that update a service on one network.

        Returns:
            False if the network process had an unexpected version of the service, which must then be sent in full.
        """
        await self._requests.wait_for_scheduled()
        try:
            patches = self._services.patches(service, attachment, rows, self._assigned_objects, self._local_node)
            for patch in _until_fault(service.service_id, patches):
                await self._link.call_now(protocol.OP_SERVICE_PATCH, patch)
        except LinkRefused as error:
            self._services.invalidate(service.service_id, attachment.network_id)
            self._requests.report_refusal(protocol.OP_SERVICE_PATCH, error)
            return error.kind != Conflict.kind
        return True

    def _desired_network(self, network_id: str) -> protocol.Network | None:
        if (network := self._assigned_objects.networks.get(network_id)) is not None:
            with FaultBoundary(network_id):
                return desired_network(network, self._local_node)
        return None

    async def attach(self, operation: str, task: protocol.Task) -> str:
        """Connects a task to its networks with ``attach`` or ``reattach``, and returns its network namespace's path.

        If the network process lacks one of the networks, it has refused that network earlier. The network is then sent
        again, so that the task either runs or fails with the real reason.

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
                self._resend_everything()  # The network's services and ports were refused too.
        return protocol.read_attached(await call(operation, fields))

    def peers(self) -> list[str]:
        """Returns the data-path addresses of the other nodes that run tasks of the assigned services."""
        return [address for address in self._services.nodes if is_peer_address(address, self._local_node)]

    def down_peers(self) -> set[str]:
        """Returns the `peers` that the leader has marked down."""
        return self._services.down_nodes

    def mtu_peers(self) -> set[str]:
        """Returns the data-path addresses of the nodes to which this node must measure the path MTU.

        Normally these are the `peers`. If a local task has a published port, they are all other nodes, because any node
        can forward a client's connection to that task, and the responses go back through that node.
        """
        assigned = self._assigned_objects
        local_services = (assigned.services.get(task.service_id) for task in assigned.tasks.values())
        if any(service is not None and has_ingress_ports(service) for service in local_services):
            return {*self.peers(), *(each for each in assigned.peers if is_peer_address(each, self._local_node))}
        return set(self.peers())

    def set_local_node(self, local_node: LocalNode) -> None:
        """Applies new data-path settings to all networks and their running tasks."""
        self._local_node = replace(local_node, silent=self._local_node.silent)
        self._resend_everything()

    def set_unresponsive_peers(self, silent: frozenset[str]) -> None:
        """Updates the set of unresponsive nodes and rebalances the affected services."""
        changed = silent ^ self._local_node.silent
        self._local_node = replace(self._local_node, silent=silent)
        self._mark_dirty(self._services.on_nodes(changed))

    def set_lost_peers(self, lost: frozenset[str]) -> None:
        """Updates the set of lost nodes, and notifies the proxy so that it aborts its open requests to their tasks."""
        affected = self._services.on_nodes(lost ^ self.routes.lost_nodes)
        self.routes.lost_nodes = lost
        self.routes.changed |= self.routes.endpoints.keys() & affected
        self.confirmations.flushed()

    def _mark_dirty(self, service_ids: Iterable[str]) -> None:
        self._dirty_services.update(dict.fromkeys(service_ids))
        self._wake.set()

    def apply(
        self, assigned: AssignedObjects, delta: AssignmentDelta, *, confirm: str = ""
    ) -> list[asyncio.Task[JsonObject]]:
        """Takes changed assignments, and schedules their delivery to the network process.

        Requests for networks are scheduled immediately, ahead of any task's attachment. `run` sends the changed
        services and ports.

        Args:
            assigned: all assigned objects.
            delta: the changes.
            confirm: the value that `Confirmations.applied` returns once the changes have taken effect. Empty for no
                confirmation.

        Returns:
            The requests in flight, which the caller must await.
        """
        self._assigned_objects = assigned
        self._has_assignments = True
        self._to_confirm = confirm or self._to_confirm
        self._all_dirty |= delta.complete
        # A service that is being sent right now could come back after its removal.
        self._all_dirty |= self._send_lock.locked() and bool(delta.services_removed)
        # A service may arrive before its network, or before the subnet that was added for its tasks.
        self._all_dirty |= self._requests.was_refused and bool(delta.networks)
        if delta.networks:
            self._mark_dirty(
                key for key, service in assigned.services.items() if network_ids_of(service) & delta.networks
            )
        requests = []
        if delta.subnets_changed:
            requests.append(self._start(protocol.OP_SUBNETS_SET, {"subnets": assigned.cluster_subnets}))
        for network_id in delta.networks:
            network = self._desired_network(network_id)
            if network is not None:
                requests.append(self._start(protocol.OP_NETWORK_SET, {"network": protocol.to_json(network)}))
        self._dirty_services.update(dict.fromkeys(delta.services))
        for service_id, rows in delta.endpoints.items():
            pending = self._dirty_services.setdefault(service_id, {})
            if pending is not None:  # None means that all of the service's rows will be compared anyway.
                pending.update(rows)
        self._dirty_peers |= delta.peers
        if delta.ingress_changed:
            self._mark_dirty(key for key, service in assigned.services.items() if service.routes)
        requests += self._start_removals(assigned, delta)
        self._wake.set()
        return requests

    def _start_removals(self, assigned: AssignedObjects, delta: AssignmentDelta) -> list[asyncio.Task[JsonObject]]:
        """Schedules the requests that remove unassigned services and networks, each after its published ports."""
        requests: list[asyncio.Task[JsonObject]] = []
        for service_id, old in delta.services_removed.items():
            self._dirty_services.pop(service_id, None)
            self._record_routes(service_id, None)
            requests.extend(
                self._start(*request) for request in self._ports.changes(service_id, assigned, self._local_node)
            )
            network_ids = network_ids_of(old) | self._services.networks(service_id)
            self._services.remove(service_id, network_ids)
            requests.extend(
                self._start(protocol.OP_SERVICE_REMOVE, {"network_id": network_id, "service_id": service_id})
                for network_id in network_ids
                if network_id in assigned.networks
            )
        for network_id in delta.networks_removed:
            self._services.compare(network_id, {})
            for service_id in {port.service_id for port in self.published() if port.network_id == network_id}:
                requests.extend(
                    self._start(*request) for request in self._ports.changes(service_id, assigned, self._local_node)
                )
        # The network process refuses to remove a network that still has published ports, so an earlier removal may have
        # failed. It is repeated for the removed services' networks that are no longer assigned. If a network is already
        # gone, that has no effect.
        kept_for_ports = {
            attachment.network_id for old in delta.services_removed.values() for attachment in old.networks
        }
        requests.extend(
            self._start(protocol.OP_NETWORK_REMOVE, {"id": network_id})
            for network_id in {*delta.networks_removed, *(kept_for_ports - assigned.networks.keys())}
        )
        return requests

    async def run(self) -> None:
        """Sends changed services and ports to the network process and the proxy, until cancelled."""
        async with TaskGroup() as group:
            group.create_task(self._send_changes())
            group.create_task(self.confirmations.run())

    async def _send_changes(self) -> None:
        """Sends pending changes to the network process in a loop, and reports each batch to `confirmations`."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            # An assignment set that arrives while this one is being sent is confirmed in the next iteration.
            confirm = self._to_confirm
            self._to_confirm = ""
            try:
                async with self._send_lock:
                    if self._all_dirty:
                        await self._send_full_state()
                    else:
                        await self._send_services()
                if confirm:
                    # UDP flows stick to a task after it leaves the load balancer, so the task must keep running until
                    # they have been moved.
                    await self._settle_flows()
            except LinkLost:
                continue  # The full state is resent after reconnecting.
            self.confirmations.flushed(confirm)
            await asyncio.sleep(SEND_INTERVAL_S)

    def _record_routes(
        self, service_id: str, service: dispatcher.ServiceEndpoints | None, *, is_whole: bool = True
    ) -> None:
        """Updates the proxy's list of a service's tasks in `routes`, after the service was sent to the network process.

        `service` is None if it was removed. With `is_whole`, the service's cached target addresses are dropped too.
        """
        if is_whole:
            self.routes.addresses.pop(service_id, None)  # The service's network may have been recreated.
        serves_routes = self._assigned_objects.ingress is not None
        if serves_routes and service is not None and service.routes:
            spanning = spanning_networks(service, self._assigned_objects.networks, self._local_node)
            self.routes.record(service_id, route_endpoints(service, self._local_node, spanning))
        else:
            self.routes.record(service_id, None)

    async def reconcile(self) -> None:
        """Periodically compares the full desired state with the network process, and resends what differs.

        The network process itself only compares the kernel with its own copy of the desired state. This loop repairs
        that copy, and retries requests that were refused. It runs until cancelled.
        """
        while True:
            await asyncio.sleep(limits.RECONCILE_EVERY_S)
            self._resend_everything()

    def _resend_everything(self) -> None:
        self._all_dirty = self._has_assignments
        self._wake.set()

    async def _settle_flows(self) -> None:
        """Waits until no UDP flow (conntrack entry) leads to a task that was removed from load balancing.

        The network process waits for the flows' final replies before it moves them.
        """
        while True:
            response = await self._requests.send(protocol.OP_FLOWS_SETTLE)
            if response.get("settled", True):  # a refused request has an empty response
                return
            await asyncio.sleep(_SETTLE_INTERVAL_S)

    async def follow_interfaces(self) -> None:
        """Republishes ports that are bound to an interface whenever its addresses change. Runs until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for service_id in self._assigned_objects.services:
                if self._ports.has_moved(service_id, self._assigned_objects, self._local_node):
                    self._republish(service_id)

    def _republish(self, service_id: str) -> None:
        self._services.invalidate(service_id)
        self._mark_dirty([service_id])

    def close_ports(self) -> None:
        """Stops accepting new connections on all published ports. Established connections are unaffected."""
        for service_id in self._ports.close():
            self._republish(service_id)

    @property
    def is_forwarding(self) -> bool:
        """Whether this node has published ports or serves routes."""
        return bool(self._ports.sent.by_service or self.routes.endpoints)

    def published(self) -> list[protocol.PublishedPort]:
        """Returns the ports sent to the network process, with the host addresses that were originally requested."""
        return self._ports.sent.requested()

    def _start(self, operation: str, fields: JsonObject) -> asyncio.Task[JsonObject]:
        return self._requests.schedule(self._send_if_connected(operation, fields))

    async def _send_if_connected(self, operation: str, fields: JsonObject) -> JsonObject:
        """Sends a request if the network process is connected, and otherwise drops it and schedules a full sync.

        A request that waited for the connection would undo the newer state that is sent on reconnecting.
        """
        if not self._link.connected:
            self._resend_everything()
            return {}
        if self._send_lock.locked():
            self._resend_everything()  # Newer state may have overtaken this request.
        return await self._link.call(operation, fields)


def _until_fault(service_id: str, patches: Iterable[JsonObject]) -> Iterator[JsonObject]:
    with FaultBoundary(service_id):
        yield from patches
