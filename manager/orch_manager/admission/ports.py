"""Detects published ports that are used by orch itself, by other services or by processes on the nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from typing import Final

from orch_manager.admission.standalone import is_starting
from orch_manager.dispatcher.calls import NodeCallClient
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
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import NodeCall, PortsTryCall
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, ServiceSpec
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PORT_PROTOCOL_UDP, PortConfig, PublishMode
from orch_rpc.addresses import parse_address
from orch_rpc.errors import FailedPrecondition
from orch_support.text import first_few

ROUTE_PORTS: Final = (defaults.HTTP_PORT, defaults.HTTPS_PORT)
#: The maximum length of a process description in messages. The text comes from a node, which is not trusted.
_PROCESS_LENGTH: Final = 64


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
        """The published ports that the request's services cannot have, because other services use them.

        The request's services all belong to the same stack, or to none.
        """
        specs = [spec for spec in self._specs if not spec.task.HasField("standalone")]
        names = {spec.annotations.name for spec in specs}
        stack = next(iter(self._reader.find(Stack, name=self._stack_name)), Stack())
        wanted = (port for spec in specs for port in spec.endpoint.ports)
        return taken_ports(self._reader, stack.id, wanted, {*names, *self._pruned})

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
            if other := self._reader.get(Service, self._taken.owner_of(port, current.id if current else "")):
                raise _port_conflict(what, subject, port, other)
        for port in spec.endpoint.ports:
            if port.range_last:
                self._check_range(port, what)

    def _check_range(self, port: PortConfig, what: str) -> None:
        _, own_protocol, _ = host_port_of(port)
        uses = self._reserved | {(PORT_PROTOCOL_TCP, number): "routes" for number in ROUTE_PORTS}
        for (protocol, number), use in uses.items():
            if protocol == own_protocol and port.range_first <= number <= port.range_last:
                raise FailedPrecondition(what, f"port {number} is reserved for {use}", "publish another range")


def _port_conflict(what: str, subject: str, port: PortConfig, owner: Service) -> FailedPrecondition:
    why = f"{subject} is published by {mention(owner.spec)}"
    advice = f"publish another port, or remove {owner.spec.annotations.name} first"
    if owner.pending_delete:
        why += " (which is being removed)"
    elif host_port_of(port) in map(host_port_of, ports_among(owner.routes_and_ports)):
        why += " until its release has ended"
        advice = "publish another port, or wait for that release"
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


def ports_to_try(reader: StoreReader, specs: Iterable[ServiceSpec]) -> list[tuple[str, PortConfig]]:
    """Returns (service name, port) for each newly published port that `check_host_ports` should test on the nodes.

    Standalone containers are skipped: as in Docker, they need their ports only when they start, and their node checks
    the ports then. Ports 80 and 443 are skipped while routes exist, because the proxy releases them when the last route
    is removed.
    """
    found = []
    for spec in specs:
        if spec.task.HasField("standalone"):
            continue
        current = next(iter(reader.find(Service, name=spec.annotations.name)), None)
        for port in new_ports(spec, current):
            is_used_by_proxy = is_route_port(port) and has_routes(reader)
            if not is_used_by_proxy:
                found.append((spec.annotations.name, port))
    return found


async def check_host_ports(calls: NodeCallClient, desired: Sequence[tuple[str, PortConfig]], what: str) -> list[str]:
    """Asks all ready nodes whether other processes already use the given ports. Silent nodes are ignored.

    Args:
        calls: sends requests to nodes.
        desired: pairs of service name and port.
        what: the first part of error messages.

    Returns:
        Warnings about host addresses that no node currently has, and ingress ports that some nodes cannot open.

    Raises:
        FailedPrecondition: a process uses an ingress port on a manager, or any port on every node.
    """
    if not desired:
        return []
    nodes = calls.ready_nodes()
    responses = await try_ports(calls, nodes, [port for _, port in desired])
    warnings = []
    for number, (service, port) in enumerate(desired):
        name = port_name(port)
        is_ingress = port.mode != PublishMode.PUBLISH_MODE_HOST
        if processes := describe_processes(responses, number):
            reason = f"service {service}: port {name} is taken by {processes}"
            if is_blocked(responses, number, needed_on=nodes if is_ingress else ()):
                raise FailedPrecondition(what, reason, "publish another port, or stop that process")
            if is_ingress:
                warnings.append(f"{reason}; it is not published there until that process stops")
        if responses and all(answer.result.ports_try.probes[number].lacks_address for answer in responses):
            warnings.append(
                f"service {service}: no node has {port.host_ip}, the address that port {name} is published on"
            )
    return warnings


async def try_ports(calls: NodeCallClient, nodes: Sequence[Node], ports: Sequence[PortConfig]) -> list[NodeResponse]:
    """Asks nodes to test whether ports are free, and returns the responses that have a result for every port."""
    responses = await calls.call_all(nodes, NodeCall(ports_try=PortsTryCall(ports=ports)))
    return [answer for answer in responses if len(answer.result.ports_try.probes) == len(ports)]


def is_blocked(answers: Sequence[NodeResponse], number: int, *, needed_on: Iterable[Node]) -> bool:
    """Returns whether a port must be refused because other processes on the nodes use it.

    That is the case if the port is in use on every node that answered, or on a manager among `needed_on`. One worker's
    answer is not enough, because a compromised worker could then block every port for the whole cluster. `number` is
    the port's index in the list that was passed to `try_ports`.
    """
    probes = {answer.node_id: answer.result.ports_try.probes[number] for answer in answers}
    if probes and all(probe.used_by for probe in probes.values()):
        return True
    # If no node has the port's host address yet, any of the nodes may get that address later.
    concerned = {node_id: probe for node_id, probe in probes.items() if not probe.lacks_address} or probes
    managers = {node.id for node in needed_on if node.role == NODE_ROLE_MANAGER}
    return any(probe.used_by for node_id, probe in concerned.items() if node_id in managers)


def describe_processes(answers: Sequence[NodeResponse], number: int) -> str:
    """Returns a short text that names the processes which use a port and their nodes, or "" if there are none.

    `number` is the port's index in the list that was passed to `try_ports`.
    """
    processes = [
        f"{probe.used_by[:_PROCESS_LENGTH]} on node {answer.node_hostname}"
        for answer in answers
        if (probe := answer.result.ports_try.probes[number]).used_by
    ]
    return first_few(processes, 3)
