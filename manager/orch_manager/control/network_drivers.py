"""What each network driver takes: options, subnets, ports between nodes. Every problem is a sentence."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from orch_manager.store.tables import StoreReader
from orch_model.network.addressing import data_path_ports
from orch_model.network.features import CLOUD_METADATA, DIRECT_DRIVERS, IPVLAN, MACVLAN, PREDEFINED
from orch_proto.objects_pb2 import Cluster, Service
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_proto.types_pb2 import PortProtocol
from orch_rpc.errors import FailedPrecondition

#: Options by driver, with their values where these are a closed set; `mtu` and `encrypted` are fields of their own.
_OPTIONS: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    **{driver: {CLOUD_METADATA: ("true", "false")} for driver in ("", "overlay", "bridge")},
    MACVLAN: {"parent": (), "macvlan_mode": ("bridge", "private", "vepa", "passthru")},
    IPVLAN: {"parent": (), "ipvlan_mode": ("l2",)},
}
_LINK_NAME_LENGTH: Final = 15


def problems(spec: NetworkSpec) -> Iterator[str]:
    """Problems of a network's driver and what is said to it."""
    name = spec.annotations.name
    if name in PREDEFINED:
        yield f"the name {name} stands for a network that is there always: choose another one"
    options = _OPTIONS.get(spec.driver)
    if options is None:
        yield f"the driver '{spec.driver}' is not known: overlay, bridge, macvlan and ipvlan are there"
        return
    for key, value in spec.driver_options.items():
        if key not in options:
            known = ", ".join(("mtu", *(("encrypted",) if spec.driver in ("", "overlay") else ()), *options))
            yield f"the option '{key}' is not known: {spec.driver or 'overlay'} networks have {known}"
        elif options[key] and value not in options[key]:
            yield f"{key} '{value}' is not known: {', '.join(options[key])} are possible"
    if spec.encrypted and spec.driver not in ("", "overlay"):
        yield f"a {spec.driver} network cannot be encrypted: only overlay networks go from node to node"
    if spec.driver in DIRECT_DRIVERS:
        yield from _direct(spec)


def _direct(spec: NetworkSpec) -> Iterator[str]:
    parent = spec.driver_options.get("parent", "")
    if not parent:
        yield f"a {spec.driver} network needs the option parent: the nodes' interface that its tasks stand on"
    elif len(parent) > _LINK_NAME_LENGTH or any(sign.isspace() or sign in "/:" for sign in parent):
        yield f"parent '{parent}' cannot be the name of an interface"
    subnets = [pool.subnet for pool in spec.ipam.pools if pool.subnet]
    for family, is_wanted in (("IPv4", not spec.disable_ipv4), ("IPv6", spec.enable_ipv6)):
        if is_wanted and not any((":" in subnet) is (family == "IPv6") for subnet in subnets):
            yield f"a {spec.driver} network needs the {family} subnet of that interface, and best an ip_range in it"


def refuse_taken_port(reader: StoreReader, port: int, what: str) -> None:
    """Refuses a data-path port that a service is published at: its clients' packets would be taken for tasks' traffic.

    Raises:
        FailedPrecondition: naming the service.
    """
    taken = data_path_ports(port)
    for service in reader.all(Service):
        for each in (*service.endpoint.ports, *service.spec.endpoint.ports):
            if each.protocol == PortProtocol.PORT_PROTOCOL_UDP and each.published_port in taken:
                name = service.spec.annotations.name
                why = f"service {name} is published at {each.published_port}/udp"
                raise FailedPrecondition(what, why, "name another port, or publish the service at another one")


def refuse_data_path_port(reader: StoreReader, spec: ServiceSpec, what: str) -> None:
    """The same from the other side: refuses a service that would be published at the data-path port.

    Raises:
        FailedPrecondition: naming the port.
    """
    asked = {port.published_port for port in spec.endpoint.ports if port.protocol == PortProtocol.PORT_PROTOCOL_UDP}
    if asked:
        cluster = next(iter(reader.all(Cluster)), Cluster())
        for port in asked.intersection(data_path_ports(cluster.spec.network.data_path_port)):
            why = f"service {spec.annotations.name}: nodes carry the traffic between tasks at {port}/udp"
            raise FailedPrecondition(what, why, "publish another port")
