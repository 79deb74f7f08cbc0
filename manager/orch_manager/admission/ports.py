"""Detects published ports that are already used by other services or by programs on the nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property

from orch_manager.admission.network_drivers import check_reserved_ports
from orch_manager.control_loops.allocator.ports import protocol_name
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.store.tables import StoreReader
from orch_model.network.published_ports import ClusterPorts
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import NodeCall, PortsTryCall
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import PortConfig, PublishMode
from orch_rpc.errors import FailedPrecondition


class PortCheck:
    """Checks any number of services against the published ports of the cluster, which it indexes once."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader

    @cached_property
    def _taken(self) -> ClusterPorts:
        taken = ClusterPorts()
        for service in self._reader.all(Service):
            taken.add([*service.endpoint.ports, *service.spec.endpoint.ports], service.id)
        return taken

    def check(self, spec: ServiceSpec, service_id: str, what: str) -> None:
        """Rejects ports that another service publishes.

        Raises:
            FailedPrecondition: a port is taken. The message names its owner.
        """
        check_reserved_ports(self._reader, spec, what)
        for port in spec.endpoint.ports:
            if port.published_port and (owner_id := self._taken.owner_of(port, service_id)):
                other = next(service for service in self._reader.all(Service) if service.id == owner_id)
                owner = other.spec.annotations.name
                reason = f"port {port.published_port}/{protocol_name(port.protocol)} is published by service {owner}"
                more = " (which is being removed)" if other.pending_delete else ""
                advice = f"publish another port, or remove {owner} first"
                raise FailedPrecondition(what, f"service {spec.annotations.name}: {reason}{more}", advice)


def check_ports(reader: StoreReader, spec: ServiceSpec, service_id: str, what: str) -> None:
    """Runs `PortCheck.check` for a single service."""
    PortCheck(reader).check(spec, service_id, what)


def new_ports(reader: StoreReader, specs: Iterable[ServiceSpec]) -> list[tuple[str, PortConfig]]:
    """Returns the service name and port of each port that is not published yet."""
    current = {
        (service.spec.annotations.name, port.SerializeToString())
        for service in reader.all(Service)
        for port in service.spec.endpoint.ports
    }
    return [
        (spec.annotations.name, port)
        for spec in specs
        for port in spec.endpoint.ports
        if port.published_port and (spec.annotations.name, port.SerializeToString()) not in current
    ]


async def check_host_ports(calls: NodeCallClient, desired: Sequence[tuple[str, PortConfig]], what: str) -> list[str]:
    """Checks that ports are free on all ready nodes. Nodes that do not respond are ignored.

    Args:
        calls: sends requests to nodes.
        desired: pairs of service name and port.
        what: the first part of error messages.

    Returns:
        Warnings about ports bound to addresses that no node currently has.

    Raises:
        FailedPrecondition: a program uses an ingress port on any node, or a host-mode port on every node.
    """
    if not desired:
        return []
    query = NodeCall(ports_try=PortsTryCall(ports=[port for _, port in desired]))
    responses = await calls.call_all(calls.ready_nodes(), query)
    responses = [answer for answer in responses if len(answer.result.ports_try.trials) == len(desired)]
    warnings = []
    for number, (service, port) in enumerate(desired):
        name = f"{port.published_port}/{protocol_name(port.protocol)}"
        if reason := _blocking_programs(responses, number, everywhere=port.mode == PublishMode.PUBLISH_MODE_HOST):
            advice = "publish another port, or stop that program"
            raise FailedPrecondition(what, f"service {service}: port {name} is taken by {reason}", advice)
        if responses and all(answer.result.ports_try.trials[number].lacks_address for answer in responses):
            warnings.append(
                f"service {service}: no node has {port.host_ip}, the address that port {name} is published on"
            )
    return warnings


def _blocking_programs(answers: Sequence[NodeResponse], number: int, *, everywhere: bool) -> str:
    """Describes the programs that block a port, if any. With `everywhere`, one free node is enough."""
    holders = [
        f"{trial.holder} on node {answer.node_hostname}"
        for answer in answers
        if (trial := answer.result.ports_try.trials[number]).holder
    ]
    if not holders or (everywhere and len(holders) < len(answers)):
        return ""
    return ", ".join(holders[:3]) + (f" and {len(holders) - 3} more" if len(holders) > 3 else "")
