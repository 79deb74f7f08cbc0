"""Detects published ports that are used by orch itself or by other services."""

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from typing import Final

from orch_manager.admission.standalone import is_starting
from orch_manager.state.containers import is_stopped_container, taken_ports
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.ingress.routes_and_ports import claimed_routes, port_name, ports_among
from orch_model.network.addressing import data_path_ports
from orch_model.network.published_ports import ClusterPorts, HostPort, PortIndex, host_port_of
from orch_model.services.modes import mention
from orch_model.services.releases import is_leaving
from orch_model.services.revisions import has_fallback
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PORT_PROTOCOL_UDP, PortConfig, PublishMode
from orch_rpc.addresses import parse_address
from orch_rpc.errors import FailedPrecondition

ROUTE_PORTS: Final = (defaults.HTTP_PORT, defaults.HTTPS_PORT)


class PortCheck:
    """Checks the ports that a request's services publish for conflicts with orch's own and other services' ports.

    One instance serves the whole request, so that the cluster's ports are indexed only once.
    """

    def __init__(
        self, reader: StoreReader, stack_name: str = "", specs: Sequence[ServiceSpec] = (), pruned: Collection[str] = ()
    ) -> None:
        self._reader = reader
        self._stack_name = stack_name
        self._specs = specs
        self._pruned = pruned

    @cached_property
    def _taken(self) -> ClusterPorts:
        """The published ports that the request's services cannot have, because other services use them."""
        return self._taken_without(self._pruned)

    def _taken_without(self, pruned: Collection[str]) -> ClusterPorts:
        """Returns the ports that remain taken if the request prunes these services.

        The request's services all belong to the same stack, or to none.
        """
        specs = [spec for spec in self._specs if not spec.task.HasField("standalone")]
        names = {spec.annotations.name for spec in specs}
        stack = next(iter(self._reader.find(Stack, name=self._stack_name)), Stack())
        wanted = (port for spec in specs for port in spec.endpoint.ports)
        return taken_ports(self._reader, stack.id, wanted, {*names, *pruned})

    @cached_property
    def _reserved(self) -> dict[tuple[int, int], str]:
        """The ports that orch itself uses, as a map from (protocol, port) to a description of the use.

        The managers' ports are reserved on all nodes, because any node may be promoted later.
        """
        cluster = cluster_of(self._reader)
        managers = [node for node in self._reader.find(Node, manages=True) if node.manager.address]
        tcp = {
            defaults.DOCKER_TLS_PORT: "the Docker API",
            defaults.WEB_UI_PORT: "the web UI",
            defaults.NODE_METRICS_PORT: "the metrics of nodes",
            defaults.MANAGER_METRICS_PORT: "the metrics of managers",
        }
        tcp |= {node.description.web_ui_port: "the web UI" for node in managers if node.description.web_ui_port}
        for port in {defaults.MANAGER_PORT, *(parse_address(node.manager.address).port for node in managers)}:
            tcp |= {port: "the managers", port + defaults.JOIN_PORT_OFFSET: "nodes that join the cluster"}
        udp = dict.fromkeys(data_path_ports(cluster.spec.network.data_path_port), "overlay traffic")
        by_protocol = ((PORT_PROTOCOL_TCP, tcp), (PORT_PROTOCOL_UDP, udp))
        return {(protocol, port): use for protocol, uses in by_protocol for port, use in uses.items()}

    def check(self, spec: ServiceSpec, current: Service | None, what: str) -> None:
        """Rejects a service's new ports if orch reserves them or another service publishes them.

        A stopped standalone container occupies no ports, so its conflicts are checked when it starts. A running
        container keeps its ports, because its restart policy may start it again at any time.

        Raises:
            FailedPrecondition: a port is taken. The message names the port's owner.
        """
        starts = is_starting(spec, current)
        is_stopped = is_stopped_container(self._reader, current) if current else spec.task.HasField("standalone")
        ports = [*spec.endpoint.ports, *(current or Service()).endpoint.ports] if starts else new_ports(spec, current)
        for port in ports:
            subject = "port is already allocated:" if starts else f"{mention(spec)}: port"
            subject += f" {port_name(port)}"
            _, protocol, number = host_port_of(port)
            if use := self._reserved.get((protocol, number)):
                raise FailedPrecondition(what, f"{subject} is reserved for {use}", "publish another port")
            if is_stopped and not starts:
                continue
            own_id = current.id if current else ""
            if other := self._reader.get(Service, self._taken.owner_of(port, own_id)):
                after_pruning = self._taken_without({*self._pruned, other.spec.annotations.name})
                raise _port_conflict(what, subject, port, other, can_prune=not after_pruning.owner_of(port, own_id))
        for port in spec.endpoint.ports:
            if port.range_last:
                self._check_range(port, what)

    def _check_range(self, port: PortConfig, what: str) -> None:
        _, own_protocol, _ = host_port_of(port)
        uses = self._reserved | {(PORT_PROTOCOL_TCP, number): "routes" for number in ROUTE_PORTS}
        for (protocol, number), use in uses.items():
            if protocol == own_protocol and port.range_first <= number <= port.range_last:
                raise FailedPrecondition(what, f"port {number} is reserved for {use}", "publish another range")


def _port_conflict(what: str, subject: str, port: PortConfig, owner: Service, *, can_prune: bool) -> FailedPrecondition:
    why = f"{subject} is published by {mention(owner.spec)}"
    name = owner.spec.annotations.name
    advice = f"publish another port, or remove {name} first"
    if owner.pending_delete:
        why += " (which is being removed)"
    elif host_port_of(port) in map(host_port_of, ports_among(owner.routes_and_ports)):
        why += " until its release has ended"
        advice = "publish another port, or wait for that release"
    elif can_prune:
        advice = f"publish another port, or deploy with --prune if {name} is no longer in the file"
    return FailedPrecondition(what, why, advice)


def check_stable_host_ports(reader: StoreReader, stack_id: str, written: Iterable[StoreObject], what: str) -> None:
    """Checks that a deploy gives no service a host-mode port that another service's new revision gives up.

    If that revision failed, its stable revision would find the port taken on its nodes.

    Raises:
        FailedPrecondition: such a port passes to another service of the stack.
    """
    stored = {service.id: service for service in reader.find(Service, stack_id=stack_id)}
    changed = {item.id: item for item in written if isinstance(item, Service)}
    given_up = PortIndex()
    for service in (stored | changed).values():
        if has_fallback(service) and not is_leaving(service):
            for port in new_ports(service.previous.spec, service):
                if port.mode == PublishMode.PUBLISH_MODE_HOST:
                    given_up.add(host_port_of(port), mention(service.spec))
    for service in changed.values():
        for port in new_ports(service.spec, stored.get(service.id)):
            if owner := min(set(given_up.clashes(host_port_of(port))) - {mention(service.spec)}, default=""):
                why = (
                    f"{mention(service.spec)} publishes port {port_name(port)}, "
                    f"which the stable revision of {owner} needs if the release fails"
                )
                advice = f"first deploy {owner} without the port, and publish it again once that release has succeeded"
                raise FailedPrecondition(what, why, advice)


def new_ports(spec: ServiceSpec, current: Service | None) -> list[PortConfig]:
    """Returns the ports with a fixed number that a spec adds to those of the stored service."""
    before = {_key(port) for port in (current or Service()).spec.endpoint.ports}
    return [port for port in spec.endpoint.ports if port.published_port and _key(port) not in before]


def is_route_port(port: PortConfig) -> bool:
    """Returns whether a published port is TCP 80 or 443, which the proxy needs while any routes exist."""
    return port.published_port in ROUTE_PORTS and port.protocol in (0, PORT_PROTOCOL_TCP)


def has_routes(reader: StoreReader) -> bool:
    """Returns whether any service claims a route, in which case the proxy is running or may not have stopped yet."""
    return any(claimed_routes(service) for service in reader.all(Service))


def _key(port: PortConfig) -> tuple[HostPort, bool]:
    return host_port_of(port), port.mode == PublishMode.PUBLISH_MODE_HOST
