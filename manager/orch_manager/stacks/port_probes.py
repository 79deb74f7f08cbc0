"""Asks the nodes whether other processes already use the ports that a deploy would publish, or that routes need."""

from collections.abc import Iterable, Sequence
from typing import Final

from orch_manager.admission.ports import ROUTE_PORTS, has_routes, is_route_port, new_ports
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.state.routes import ingress_nodes
from orch_manager.store.tables import StoreReader
from orch_model.ingress.routes_and_ports import port_name
from orch_model.ingress.syntax import route_name
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import NodeCall, PortsTryCall
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, ServiceSpec
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PortConfig, PublishMode
from orch_rpc.errors import FailedPrecondition
from orch_support.text import first_few

#: The maximum length of a process description in messages. The text comes from a node, which is not trusted.
_PROCESS_LENGTH: Final = 64


async def check_proxy_ports(
    reader: StoreReader, calls: NodeCallClient, specs: Iterable[ServiceSpec], what: str
) -> None:
    """Rejects the cluster's first routes if another process already uses port 80 or 443 on the ingress nodes.

    The request fails if the port is in use on all ingress nodes, or on one that is a manager. A single worker also
    reports such a process in its node description, so `check_route_nodes` warns about that case.
    """
    first = next((route_name(route) for spec in specs for route in spec.endpoint.routes), "")
    if not first or has_routes(reader):
        return
    serving = {node.id for node in ingress_nodes(reader)}
    ports = [PortConfig(published_port=port, protocol=PORT_PROTOCOL_TCP) for port in ROUTE_PORTS]
    nodes = [node for node in calls.ready_nodes() if node.id in serving]
    answers = await _try_ports(calls, nodes, ports)
    for number, port in enumerate(ROUTE_PORTS):
        if _is_blocked(answers, number, needed_on=nodes):
            processes = _describe_processes(answers, number)
            advice = "stop that process, or leave its node out: orch cluster update --ingress-constraint"
            raise FailedPrecondition(
                what, f"routes need port {port}/tcp, which is taken by {processes}", advice, route=first
            )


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
    responses = await _try_ports(calls, nodes, [port for _, port in desired])
    warnings = []
    for number, (service, port) in enumerate(desired):
        name = port_name(port)
        is_ingress = port.mode != PublishMode.PUBLISH_MODE_HOST
        if processes := _describe_processes(responses, number):
            reason = f"service {service}: port {name} is taken by {processes}"
            if _is_blocked(responses, number, needed_on=nodes if is_ingress else ()):
                raise FailedPrecondition(what, reason, "publish another port, or stop that process")
            if is_ingress:
                warnings.append(f"{reason}; it is not published there until that process stops")
        if responses and all(answer.result.ports_try.probes[number].lacks_address for answer in responses):
            warnings.append(
                f"service {service}: no node has {port.host_ip}, the address that port {name} is published on"
            )
    return warnings


async def _try_ports(calls: NodeCallClient, nodes: Sequence[Node], ports: Sequence[PortConfig]) -> list[NodeResponse]:
    """Asks nodes to test whether ports are free, and returns the responses that have a result for every port."""
    responses = await calls.call_all(nodes, NodeCall(ports_try=PortsTryCall(ports=ports)))
    return [answer for answer in responses if len(answer.result.ports_try.probes) == len(ports)]


def _is_blocked(answers: Sequence[NodeResponse], number: int, *, needed_on: Iterable[Node]) -> bool:
    """Returns whether a port must be refused because other processes on the nodes use it.

    That is the case if the port is in use on every node that answered, or on a manager among `needed_on`. One worker's
    answer is not enough, because a compromised worker could then block every port for the whole cluster. `number` is
    the port's index in the list that was passed to `_try_ports`.
    """
    probes = {answer.node_id: answer.result.ports_try.probes[number] for answer in answers}
    if probes and all(probe.used_by for probe in probes.values()):
        return True
    # If no node has the port's host address yet, any of the nodes may get that address later.
    concerned = {node_id: probe for node_id, probe in probes.items() if not probe.lacks_address} or probes
    managers = {node.id for node in needed_on if node.role == NODE_ROLE_MANAGER}
    return any(probe.used_by for node_id, probe in concerned.items() if node_id in managers)


def _describe_processes(answers: Sequence[NodeResponse], number: int) -> str:
    """Returns a short text that names the processes which use a port and their nodes, or "" if there are none.

    `number` is the port's index in the list that was passed to `_try_ports`.
    """
    processes = [
        f"{probe.used_by[:_PROCESS_LENGTH]} on node {answer.node_hostname}"
        for answer in answers
        if (probe := answer.result.ports_try.probes[number]).used_by
    ]
    return first_few(processes, 3)
