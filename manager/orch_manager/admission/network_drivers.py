"""Validates a network's driver, options and subnets, and keeps the overlay's UDP port free of published ports."""

from collections.abc import Iterator, Mapping
from typing import Final

from orch_manager.store.tables import StoreReader
from orch_model.ingress.routes_and_ports import claimed_ports
from orch_model.network.addressing import data_path_ports
from orch_model.network.features import CLOUD_METADATA, DIRECT_DRIVERS, IPVLAN, MACVLAN, PREDEFINED, is_overlay
from orch_model.network.ingress import INGRESS_NAME
from orch_model.services.modes import mention
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import NetworkSpec
from orch_proto.types_pb2 import PortProtocol
from orch_rpc.errors import FailedPrecondition

#: The options of each driver and their allowed values (empty for any). `mtu` and `encrypted` are separate fields.
_OPTIONS: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    **{driver: {CLOUD_METADATA: ("true", "false")} for driver in ("", "overlay", "bridge")},
    MACVLAN: {"parent": (), "macvlan_mode": ("bridge", "private", "vepa", "passthru")},
    IPVLAN: {"parent": (), "ipvlan_mode": ("l2",)},
}
_LINK_NAME_LENGTH: Final = 15


def problems(spec: NetworkSpec) -> Iterator[str]:
    """Yields the problems with a network's driver and driver options."""
    name = spec.annotations.name
    if name in (*PREDEFINED, INGRESS_NAME):
        yield f"the name {name} is reserved for a predefined network: choose another name"
    elif spec.ingress:
        yield "orch manages the ingress network itself"
    options = _OPTIONS.get(spec.driver)
    if options is None:
        yield f"unknown driver '{spec.driver}': use overlay, bridge, macvlan or ipvlan"
        return
    for key, value in spec.driver_options.items():
        if key not in options:
            fields = ("mtu", "encrypted") if is_overlay(spec) else ("mtu",)
            known = ", ".join((*fields, *options))
            yield f"unknown option '{key}': {spec.driver or 'overlay'} networks support {known}"
        elif options[key] and value not in options[key]:
            yield f"unknown {key} '{value}': use one of {', '.join(options[key])}"
    if spec.encrypted and not is_overlay(spec):
        yield f"a {spec.driver} network cannot be encrypted: only overlay networks support encryption"
    if spec.driver in DIRECT_DRIVERS:
        yield from _direct(spec)


def _direct(spec: NetworkSpec) -> Iterator[str]:
    parent = spec.driver_options.get("parent", "")
    if not parent:
        yield f"a {spec.driver} network needs the option parent, the host interface that its tasks attach to"
    elif len(parent) > _LINK_NAME_LENGTH or any(character.isspace() or character in "/:" for character in parent):
        yield f"parent '{parent}' is not a valid interface name"
    with_subnet = {"IPv6" if ":" in pool.subnet else "IPv4" for pool in spec.ipam.pools if pool.subnet}
    for family, is_enabled in (("IPv4", not spec.disable_ipv4), ("IPv6", spec.enable_ipv6)):
        if is_enabled and family not in with_subnet:
            yield (
                f"a {spec.driver} network needs the {family} subnet of its parent interface, ideally with an ip_range"
            )


def check_data_path_port(reader: StoreReader, port: int, what: str) -> None:
    """Rejects a data-path port (the UDP port for overlay traffic) that a service already publishes.

    Packets from the service's clients would be mistaken for overlay traffic.

    Raises:
        FailedPrecondition: a service publishes the port.
    """
    taken = data_path_ports(port)
    for service in reader.all(Service):
        for item in claimed_ports(service):
            if item.protocol == PortProtocol.PORT_PROTOCOL_UDP and item.published_port in taken:
                reason = f"{mention(service.spec)} is published at {item.published_port}/udp"
                raise FailedPrecondition(what, reason, "choose another port, or change the published one")
