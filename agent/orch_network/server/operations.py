"""The operations of the control socket. Each class declares the fields of a request, and performs it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Annotated, Final, override

from msgspec import Meta

from orch_network import limits, protocol, validation
from orch_network.addresses import parse_address
from orch_network.datapath.fence import lift_fence, set_fence
from orch_network.fields import Id, PortNumber, Text, UserId, Value, Version
from orch_network.host.firewall_access import ClusterPorts
from orch_network.host.port_reservations import lacks_address
from orch_network.protocol import (
    PORTS_USED_BY,
    ForwardingMode,
    Network,
    Peer,
    PublishedPort,
    RouteTarget,
    Service,
    Task,
)
from orch_network.server.cluster_subnets import SubnetTexts
from orch_network.server.controller import NetworkController
from orch_network.server.reattach import reattach
from orch_network.server.reconcile import reconcile
from orch_network.server.status import stats, status
from orch_network.version import installed_version

#: The version of the running code. It is read at startup, because an upgrade replaces the files while this process
#: runs.
_RUNNING_VERSION: Final = installed_version()

_TaskIds = Annotated[tuple[Id, ...], Meta(max_length=limits.MAX_ENDPOINTS)]
_PortNumbers = Annotated[tuple[PortNumber, ...], Meta(max_length=limits.MAX_PORTS)]
_Targets = Annotated[tuple[RouteTarget, ...], Meta(max_length=limits.MAX_ROUTE_TARGETS)]


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a control socket operation.

    ``value`` has the fields of the response. ``after_send`` is deferred work, which runs after the response is sent and
    before the next request is read.
    """

    value: Mapping[str, object]
    after_send: Callable[[], None] | None = None


class Operation(Value, frozen=True):
    """The base class of control socket operations. A subclass's fields are the arguments of its request.

    The envelope fields ``seq`` and ``op`` are not included.
    """

    def perform(self, controller: NetworkController, /) -> Result | None:
        """Performs the operation, and returns its result, or None if the response has no fields."""
        raise NotImplementedError


class _PortKey(Value, frozen=True):
    protocol: Text
    published: PortNumber
    host_ip: Text = ""

    def checked(self) -> tuple[str, str, int]:
        if self.host_ip:
            parse_address(self.host_ip, "port: host_ip")
        return (self.host_ip, self.protocol, self.published)


_PortKeys = Annotated[tuple[_PortKey, ...], Meta(max_length=limits.MAX_PORTS)]


# ---- networks and tasks ----------------------------------------------------------------------------------------------
class _NetworkSet(Operation, frozen=True):
    network: Network

    @override
    def perform(self, controller: NetworkController) -> None:
        validation.check_network(self.network, "network_set: network")
        controller.network_set(self.network)


class _NetworkRemove(Operation, frozen=True):
    id: Id

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.network_remove(self.id)


class _SourcesReserve(Operation, frozen=True):
    ids: Annotated[tuple[Id, ...], Meta(max_length=limits.MAX_NETWORKS)]

    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result({"sources": {each: controller.uplinks.reserve(each) for each in self.ids}})


class _SourcesKeep(Operation, frozen=True):
    ids: Annotated[tuple[Id, ...], Meta(max_length=limits.MAX_NETWORKS)]

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.uplinks.retain(self.ids)


class _SubnetsSet(Operation, frozen=True):
    subnets: SubnetTexts

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.cluster_subnets.replace(self.subnets)


class _Attach(Operation, frozen=True):
    task: Task

    @override
    def perform(self, controller: NetworkController) -> Result:
        path = controller.attach(validation.checked_task(self.task, "attach: task"))
        return Result({"netns": path}, after_send=controller.finish_attaches)


class _Reattach(Operation, frozen=True):
    task: Task

    @override
    def perform(self, controller: NetworkController) -> Result:
        reattach(controller, validation.checked_task(self.task, "reattach: task"))
        return Result({"netns": controller.paths.task(self.task.task_id)})


class _Detach(Operation, frozen=True):
    task_id: Id

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.detach(self.task_id)


class _Fence(Operation, frozen=True):
    """The operation that installs or renews a task's fence, which blocks its outgoing traffic after ``until_ms``.

    The deadline is on the clock of `boot_time_ms`. If it is None, the fence is removed.
    """

    task_id: Id
    until_ms: Annotated[int, Meta(ge=0, lt=1 << 53)] | None

    @override
    def perform(self, controller: NetworkController) -> None:
        path = controller.paths.task(self.task_id)
        if self.until_ms is None:
            lift_fence(controller.namespaces, path)
        else:
            set_fence(controller.namespaces, path, self.until_ms)


# ---- services --------------------------------------------------------------------------------------------------------
class _ServicesKeep(Operation, frozen=True):
    network_id: Id
    ids: Annotated[tuple[Id, ...], Meta(max_length=limits.MAX_SERVICES_PER_NETWORK)]

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.services.retain(self.network_id, self.ids)


class _ServicePatch(Operation, frozen=True):
    network_id: Id
    service: Service
    removed: _TaskIds | None = None
    kept: _TaskIds = ()
    base: Version = 0

    @override
    def perform(self, controller: NetworkController) -> None:
        validation.check_service(self.service, "service_patch: service")
        controller.services.put(self.network_id, self.service, removed=self.removed, kept=self.kept, base=self.base)


class _ServiceRemove(Operation, frozen=True):
    network_id: Id
    service_id: Id

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.services.remove(self.network_id, self.service_id)


class _TargetsSet(Operation, frozen=True):
    service_id: Id
    user_id: UserId
    targets: _Targets
    removed: _Targets | None = None

    @override
    def perform(self, controller: NetworkController) -> Result:
        for target in self.targets + (self.removed or ()):
            validation.check_route_target(target, "route_targets_set: target")
        addresses = controller.route_targets.change(self.service_id, self.targets, self.removed, self.user_id)
        return Result({"addresses": addresses})


class _TargetsKeep(Operation, frozen=True):
    ids: Annotated[tuple[Id, ...], Meta(max_length=limits.MAX_ROUTE_TARGETS)]

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.route_targets.retain(self.ids)


class _FlowsSettle(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result({"settled": controller.flows.flush_now()})


# ---- published ports -------------------------------------------------------------------------------------------------
class _PortsSet(Operation, frozen=True):
    ports: Annotated[tuple[PublishedPort, ...], Meta(max_length=limits.MAX_PORTS)]

    @override
    def perform(self, controller: NetworkController) -> None:
        for index, port in enumerate(self.ports):
            validation.check_port(port, f"ports_set: ports[{index}]")
        controller.publisher.set_all(self.ports)


class _PortsKeep(Operation, frozen=True):
    ports: _PortKeys

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.publisher.retain(tuple(port.checked() for port in self.ports))


class _PortPatch(Operation, frozen=True):
    port: PublishedPort

    @override
    def perform(self, controller: NetworkController) -> None:
        validation.check_port(self.port, "port_patch: port")
        controller.publisher.put(self.port)


class _PortRemove(Operation, frozen=True):
    protocol: Text
    published: PortNumber
    host_ip: Text = ""

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.publisher.remove(self.host_ip, self.protocol, self.published)


class _PortsTry(Operation, frozen=True):
    ports: _PortKeys

    @override
    def perform(self, controller: NetworkController) -> Result:
        keys = [port.checked() for port in self.ports]
        used_by = [controller.node.reservations.probe(key) for key in keys]
        return Result({PORTS_USED_BY: used_by, "lacks_address": [lacks_address(port.host_ip) for port in self.ports]})


# ---- the node --------------------------------------------------------------------------------------------------------
class _PeersSet(Operation, frozen=True):
    peers: Annotated[tuple[Peer, ...], Meta(max_length=limits.MAX_PEERS)]
    removed: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_PEERS)] | None = None

    @override
    def perform(self, controller: NetworkController) -> None:
        for index, peer in enumerate(self.peers):
            validation.check_peer(peer, f"peers_set: peers[{index}]")
        validation.check_addresses(self.removed or (), "peers_set: removed")
        controller.peers.change(self.peers, self.removed)
        controller.flows.schedule()  # the flush also deletes the routes to removed peers


class _ForwardingSet(Operation, frozen=True):
    mode: ForwardingMode

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.node.set_forwarding(self.mode)


class _FirewallSet(Operation, frozen=True):
    enabled: bool

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.node.set_firewall(is_enabled=self.enabled)


class _NodesAdmit(Operation, frozen=True):
    addresses: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_NODE_ADDRESSES)]
    tcp_ports: _PortNumbers
    udp_ports: _PortNumbers
    admit: bool

    @override
    def perform(self, controller: NetworkController) -> None:
        validation.check_addresses(self.addresses, "nodes_admit: addresses")
        controller.node.set_cluster_ports(ClusterPorts(self.addresses, self.tcp_ports, self.udp_ports, self.admit))


class _Haproxy(Operation, frozen=True):
    """The operation that starts or stops HAProxy through the container shim (keeper).

    If ``run`` is set, the shim keeps HAProxy running. Otherwise the shim closes HAProxy's ports and does not restart
    it. The agent sends this through the network process, because it has no channel of its own to the shim.
    """

    run: bool

    @override
    def perform(self, controller: NetworkController) -> None:
        if self.run:
            controller.keeper.enable_process(limits.HAPROXY_PROCESS)
        else:
            controller.keeper.close_process(limits.HAPROXY_PROCESS)


class _Key(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result({"key": controller.encryption.key.hex()})


class _Digest(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        services = {
            network_id: {service.id: service.version for service in router.services.values()}
            for network_id, router in controller.routers.items()
        }
        peers = protocol.checksum(controller.peers.keys.items())
        ports = protocol.checksum(controller.publisher.ports.values())
        return Result({"networks": services, "peers": peers, "ports": ports, "tasks": list(controller.tasks)})


class _Status(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result(status(controller))


class _Stats(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result(stats(controller))


class _Ping(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result({"firewall_changes": controller.node.count_firewall_changes()})


class _Version(Operation, frozen=True):
    @override
    def perform(self, _controller: NetworkController) -> Result:
        return Result(_RUNNING_VERSION)


class _Reconcile(Operation, frozen=True):
    @override
    def perform(self, controller: NetworkController) -> Result:
        return Result({"repairs": [asdict(repair) for repair in reconcile(controller)]})


class _Shutdown(Operation, frozen=True):
    remove: bool = False

    @override
    def perform(self, controller: NetworkController) -> None:
        controller.removes_all_on_exit = self.remove
        controller.loop.stop()


OPERATIONS: Final[Mapping[str, type[Operation]]] = {
    protocol.OP_NETWORK_SET: _NetworkSet,
    protocol.OP_NETWORK_REMOVE: _NetworkRemove,
    protocol.OP_SUBNETS_SET: _SubnetsSet,
    protocol.OP_ATTACH: _Attach,
    protocol.OP_REATTACH: _Reattach,
    protocol.OP_DETACH: _Detach,
    protocol.OP_FENCE: _Fence,
    protocol.OP_SERVICES_KEEP: _ServicesKeep,
    protocol.OP_SERVICE_PATCH: _ServicePatch,
    protocol.OP_SERVICE_REMOVE: _ServiceRemove,
    protocol.OP_TARGETS_SET: _TargetsSet,
    protocol.OP_TARGETS_KEEP: _TargetsKeep,
    protocol.OP_FLOWS_SETTLE: _FlowsSettle,
    protocol.OP_PORTS_SET: _PortsSet,
    protocol.OP_PORTS_KEEP: _PortsKeep,
    protocol.OP_PORT_PATCH: _PortPatch,
    protocol.OP_PORT_REMOVE: _PortRemove,
    protocol.OP_PORTS_TRY: _PortsTry,
    protocol.OP_PEERS_SET: _PeersSet,
    protocol.OP_FORWARDING_SET: _ForwardingSet,
    protocol.OP_FIREWALL_SET: _FirewallSet,
    protocol.OP_NODES_ADMIT: _NodesAdmit,
    protocol.OP_HAPROXY: _Haproxy,
    protocol.OP_KEY: _Key,
    protocol.OP_SOURCES_RESERVE: _SourcesReserve,
    protocol.OP_SOURCES_KEEP: _SourcesKeep,
    protocol.OP_DIGEST: _Digest,
    protocol.OP_STATUS: _Status,
    protocol.OP_STATS: _Stats,
    protocol.OP_PING: _Ping,
    protocol.OP_VERSION: _Version,
    protocol.OP_RECONCILE: _Reconcile,
    protocol.OP_SHUTDOWN: _Shutdown,
}
