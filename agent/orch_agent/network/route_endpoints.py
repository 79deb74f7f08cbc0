"""Finds the tasks to which this node can send the requests for a service's routes."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

from orch_agent.errors import LinkRefused
from orch_agent.network.desired_state import LocalNode, is_reachable, target_port
from orch_agent.packet_client import JsonObject, PacketLink
from orch_model.ingress.syntax import route_name
from orch_network import protocol
from orch_proto import dispatcher_pb2 as dispatcher


@dataclass(frozen=True, slots=True)
class RouteEndpoint:
    """A task to which this node's proxy may send new requests for a route."""

    task_id: str
    spec_version: int
    #: Whether the task's node has stopped answering this node's pings.
    is_silent: bool = False
    network_id: str = ""
    #: The task's address on that network, which only the network's router can reach.
    address: str = ""
    #: The container ports that the service's routes lead to in the task's revision.
    ports: frozenset[int] = frozenset()


def route_endpoints(
    service: dispatcher.ServiceEndpoints, local_node: LocalNode, spanning: Collection[str]
) -> list[RouteEndpoint]:
    """Returns the tasks of a service that accept requests from routes and are reachable from this node.

    `spanning` has the IDs of the networks that extend to other nodes.
    """

    @cache
    def ports(revision: int) -> frozenset[int]:
        return frozenset(target_port(service, revision, route_name(route), route.port) for route in service.routes)

    return [
        RouteEndpoint(
            task_id=endpoint.task_id,
            spec_version=endpoint.spec_version,
            is_silent=endpoint.data_path_address in local_node.silent,
            network_id=attachment.network_id,
            address=endpoint.address.split("/")[0] or endpoint.address6,
            ports=ports(endpoint.spec_version),
        )
        for attachment in service.networks
        for endpoint in attachment.endpoints
        if endpoint.takes_requests and is_reachable(endpoint, local_node, spans=attachment.network_id in spanning)
    ]


class RoutedTasks:
    """Tracks the tasks of services with routes, and gets addresses from the network process for HAProxy to reach them.

    It lists only tasks that have already been sent to the network process. A "target" is a pair of a task ID and a port
    for which HAProxy has such an address.
    """

    def __init__(self, link: PacketLink) -> None:
        self._link = link
        #: The ID of HAProxy's Unix user, the only user that may connect to the addresses from `set_route_targets`.
        self.haproxy_user_id = 0
        #: The data-path addresses of the nodes that have not answered pings for so long that open requests to them are
        #: aborted.
        self.lost_nodes: frozenset[str] = frozenset()
        #: The tasks that may get new requests, by service ID.
        self.endpoints: dict[str, list[RouteEndpoint]] = {}
        #: The IDs of the services that have targets, and of the services whose changes have not been passed to the
        #: proxy yet.
        self.with_targets: set[str] = set()
        self.changed: set[str] = set()
        #: The addresses of each service's targets. A service is missing if its targets must be sent in full.
        self.addresses: dict[str, dict[tuple[str, int], str]] = {}
        #: The source addresses of each trusted network. Clear it to ask the network process again.
        self.sources: dict[str, list[str]] = {}
        #: The IDs of the trusted networks while the source addresses of other networks are yet to be released, or else
        #: None.
        self._sources_to_keep: list[str] | None = None

    def record(self, service_id: str, endpoints: list[RouteEndpoint] | None) -> None:
        """Records a service's current tasks, and marks the service as changed for the proxy.

        With None, the service is forgotten, because this node serves no route to it.
        """
        if endpoints is not None:
            self.endpoints[service_id] = endpoints
        elif self.endpoints.pop(service_id, None) is None:
            return
        self.changed.add(service_id)

    def check_targets(self) -> list[str]:
        """Returns the IDs of all services whose targets the network process must keep.

        Also marks each service as changed whose targets must be sent in full, so that the proxy sets them again.
        """
        self.changed |= self.endpoints.keys() - self.addresses.keys()
        return [*(self.endpoints.keys() | self.with_targets)]

    def route_endpoints(self, service_id: str) -> list[RouteEndpoint]:
        """Returns the tasks of a service to which this node can send new requests."""
        return self.endpoints.get(service_id, [])

    async def set_route_targets(
        self, service_id: str, targets: Collection[tuple[str, int]]
    ) -> dict[tuple[str, int], str]:
        """Sets the targets, as (task ID, port) pairs, of a service that HAProxy's user can connect to.

        A target keeps its address while it is in the set, even after its task has left `route_endpoints`, and across
        restarts of the agent and the network process.

        Returns:
            The address of each target, as ``IPV4:PORT`` or ``[IPV6]:PORT``. A new target is left out if its task is not
            in `route_endpoints` with that port, or if this node could not create the task's network.

        Raises:
            LinkLost: the network process does not respond. `Confirmations.on_flushed` is called when it is back.
            LinkRefused: the node has too many targets.
        """
        wanted = dict.fromkeys(targets)
        if wanted:
            self.with_targets.add(service_id)
        else:
            self.with_targets.discard(service_id)
        fields: JsonObject = {"service_id": service_id, "user_id": self.haproxy_user_id}
        known = self.addresses.get(service_id)
        if known is None:  # without "removed", the request replaces all targets
            known = self.addresses[service_id] = {}
        else:
            fields["removed"] = [protocol.to_json(protocol.RouteTarget(*each)) for each in known.keys() - wanted]
        new = [each for each in wanted if each not in known]
        fields["targets"] = protocol.to_json(self._locate(service_id, new))
        try:
            addresses = (await self._link.call(protocol.OP_TARGETS_SET, fields))["addresses"]
        except BaseException:
            self.addresses.pop(service_id, None)  # the request may or may not have been performed
            raise
        for each in known.keys() - wanted:
            del known[each]
        known.update((target, address) for target, address in zip(new, addresses, strict=True) if address)
        if not wanted and service_id not in self.endpoints:
            self.addresses.pop(service_id, None)
        return dict(known)

    async def reserve_sources(self, network_ids: Collection[str]) -> list[str]:
        """Reserves and returns the source addresses from which the tasks of these networks connect to HAProxy.

        This works even before a network exists on the node. No other network gets one of the addresses until
        `release_sources` has released it.

        Raises:
            LinkLost: the network process does not respond.
        """
        if self.sources.keys() != set(network_ids):
            self._sources_to_keep = list(network_ids)
            self.sources = {}
            with suppress(LinkRefused):  # the networks then stay untrusted, and the next round tries again
                response = await self._link.call(protocol.OP_SOURCES_RESERVE, {"ids": list(network_ids)})
                self.sources = response["sources"]
        return [address for addresses in self.sources.values() for address in addresses]

    async def release_sources(self) -> None:
        """Releases the reserved source addresses, except those that the latest `reserve_sources` returned.

        Raises:
            LinkLost: the network process does not respond.
        """
        if self._sources_to_keep is not None:
            with suppress(LinkRefused):
                await self._link.call(protocol.OP_SOURCES_KEEP, {"ids": self._sources_to_keep})
            self._sources_to_keep = None

    def _locate(self, service_id: str, targets: list[tuple[str, int]]) -> list[protocol.RouteTarget]:
        """Converts (task ID, port) pairs into targets for the network process, with each task's network and address.

        A pair that none of the service's routes leads to gets no network or address.
        """
        task_ids = {task_id for task_id, _ in targets}
        located = {}
        for task in self.route_endpoints(service_id):
            if task.task_id in task_ids:
                # Only the ports of routes are allowed, because a compromised HAProxy may claim to have servers on other
                # ports.
                for port in task.ports:
                    located[task.task_id, port] = protocol.RouteTarget(
                        task.task_id, port, task.network_id, task.address
                    )
        return [located.get(target, protocol.RouteTarget(*target)) for target in targets]
