"""Parses and validates the values of `protocol` in requests and in the journal. Readers raise InvalidRequest."""

from __future__ import annotations

import re

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, parse_address, parse_subnet
from orch_network.errors import InvalidRequest
from orch_network.fields import Fields
from orch_network.kernel.sublinks import IPVLAN_MODES, MACVLAN_MODES
from orch_network.protocol import (
    DirectSettings,
    Endpoint,
    NamedPort,
    Network,
    Peer,
    PortTarget,
    PublishedPort,
    Remote,
    RouteTarget,
    Service,
    Task,
    TaskAddress,
)

_KEY = re.compile("([0-9a-f]{64})?")
_LINK_NAME = re.compile(r"[^\s/:]{1,15}\Z")
_MODES = {"macvlan": MACVLAN_MODES, "ipvlan": IPVLAN_MODES}


def _read_direct_settings(value: object, where: str) -> DirectSettings | None:
    """Parses and validates the settings. Returns None for a routed network."""
    if value is None:
        return None
    fields = Fields(value, where)
    settings = DirectSettings(fields.text("kind"), fields.text("parent"), fields.text("mode"))
    fields.done()
    if settings.kind not in _MODES or settings.mode not in _MODES[settings.kind]:
        raise InvalidRequest(f"{where}: unknown driver {settings.kind!r} or mode {settings.mode!r}")
    if not _LINK_NAME.match(settings.parent) or settings.parent in (".", ".."):
        raise InvalidRequest(f"{where}: {settings.parent[:40]!r} is not a valid interface name")
    return settings


def _read_extra_subnet(value: object, where: str) -> str:
    parse_subnet(str(value), where)
    return str(value)


def read_network(value: object, where: str = "network") -> Network:
    """Parses and validates a network."""
    fields = Fields(value, where)
    network = Network(
        id=fields.identifier("id"),
        name=fields.name("name"),
        subnet=fields.text("subnet", ""),
        gateway=fields.text("gateway", ""),
        internal=fields.boolean("internal", default=False),
        mtu=fields.integer("mtu", limits.MIN_MTU, limits.MAX_MTU, 1500),
        vni=fields.integer("vni", 0, limits.MAX_VNI, 0),
        underlay=fields.text("underlay", ""),
        vxlan_port=fields.integer("vxlan_port", 1, 65534, limits.VXLAN_PORT),
        subnet6=fields.text("subnet6", ""),
        gateway6=fields.text("gateway6", ""),
        direct=fields.value("direct", _read_direct_settings, None),
        encrypted=fields.boolean("encrypted", default=False),
        extra_subnets=fields.objects("extra_subnets", limits.MAX_EXTRA_SUBNETS, _read_extra_subnet, ()),
        cloud_metadata=fields.boolean("cloud_metadata", default=False),
        isolated=fields.boolean("isolated", default=False),
    )
    fields.done()
    if not network.subnet and not network.subnet6:
        raise InvalidRequest(f"{where}: {network.name} has neither subnet nor subnet6; set at least one")
    for family in (IPV4, IPV6):
        subnet_text = family.pick(network.subnet, network.subnet6)
        gateway_text = family.pick(network.gateway, network.gateway6)
        if subnet_text or gateway_text:
            subnet = parse_subnet(subnet_text, f"{where}: subnet", family)
            gateway = parse_address(gateway_text, f"{where}: gateway", family)
            if gateway not in subnet or gateway == subnet.network:
                raise InvalidRequest(f"{where}: gateway {gateway_text} is not a host address of {subnet_text}")
    if network.subnet6 and network.mtu < limits.MIN_IPV6_MTU:
        raise InvalidRequest(f"{where}: mtu {network.mtu} is too small for IPv6, which needs {limits.MIN_IPV6_MTU}")
    if network.vni:
        parse_address(network.underlay, f"{where}: underlay")
    return network


def _read_task_address(value: object, where: str) -> TaskAddress:
    fields = Fields(value, where)
    address = TaskAddress(
        network_id=fields.identifier("network_id"),
        address=fields.text("address", ""),
        address6=fields.text("address6", ""),
    )
    fields.done()
    _check_addresses(address.address, address.address6, where)
    return address


def _check_addresses(address: str, address6: str, where: str) -> None:
    """Checks that at least one address is set and that each is in the right family."""
    if address or not address6:
        parse_address(address, f"{where}: address", IPV4)
    if address6:
        parse_address(address6, f"{where}: address6", IPV6)


def _read_resolver(value: object, where: str) -> str:
    text = str(value)
    parse_address(text, where)
    if text == limits.DNS_ADDRESS:
        raise InvalidRequest(f"{where}: {text} is the address of the built-in DNS server; use another server")
    return text


def read_task(value: object, where: str = "task") -> Task:
    """Parses and validates a task. ``default_network`` defaults to the first network."""
    fields = Fields(value, where)
    task_id = fields.identifier("task_id")
    networks = fields.objects("networks", limits.MAX_NETWORKS_PER_TASK, _read_task_address)
    default_network = fields.optional_identifier("default_network") or (networks[0].network_id if networks else "")
    resolvers = fields.objects("resolvers", limits.DNS_MAX_SERVERS, _read_resolver, ())
    stack_id = fields.optional_identifier("stack_id")
    confined = fields.boolean("confined", default=False)
    fields.done()
    ids = [network.network_id for network in networks]
    if len(set(ids)) != len(ids):
        raise InvalidRequest(f"{where}: task {task_id} lists a network twice; use one entry per network")
    if default_network and default_network not in ids:
        raise InvalidRequest(f"{where}: default_network {default_network} is not among the networks of task {task_id}")
    return Task(task_id, networks, default_network, resolvers, stack_id, confined)


def _read_endpoint(value: object, where: str) -> Endpoint:
    fields = Fields(value, where)
    endpoint = Endpoint(
        task_id=fields.identifier("task_id"),
        slot=fields.integer("slot", 0, 1 << 31, 0),
        address=fields.text("address", ""),
        aliases=fields.names("aliases", limits.MAX_ALIASES),
        address6=fields.text("address6", ""),
    )
    fields.done()
    _check_addresses(endpoint.address, endpoint.address6, where)
    return endpoint


def _read_remote(value: object, where: str) -> Remote:
    fields = Fields(value, where)
    remote = Remote(fields.text("address"), fields.text("node"), fields.optional_identifier("task_id"))
    fields.done()
    parse_address(remote.address, f"{where}: address")
    parse_address(remote.node, f"{where}: node")
    return remote


def _read_named_port(value: object, where: str) -> NamedPort:
    fields = Fields(value, where)
    port = NamedPort(fields.name("name"), fields.text("protocol"), fields.integer("number", 1, 65535))
    fields.done()
    return port


def read_peer(value: object, where: str = "peer") -> Peer:
    """Parses and validates a peer."""
    fields = Fields(value, where)
    peer = Peer(fields.text("node"), fields.text("key", ""))
    fields.done()
    parse_address(peer.node, f"{where}: node")
    if not _KEY.fullmatch(peer.key):
        raise InvalidRequest(f"{where}: key must be 64 hexadecimal digits")
    return peer


def read_service(value: object, where: str = "service") -> Service:
    """Parses and validates a service."""
    fields = Fields(value, where)
    service = Service(
        id=fields.identifier("id"),
        name=fields.name("name"),
        aliases=fields.names("aliases", limits.MAX_ALIASES),
        vip=fields.text("vip", ""),
        endpoints=fields.objects("endpoints", limits.MAX_ENDPOINTS, _read_endpoint),
        remotes=fields.objects("remotes", 2 * limits.MAX_ENDPOINTS, _read_remote),
        meshed=fields.boolean("meshed", default=False),
        ports=fields.objects("ports", limits.MAX_PORTS, _read_named_port, ()),
        vip6=fields.text("vip6", ""),
        avoided=fields.objects("avoided", limits.MAX_ENDPOINTS, read_address, ()),
        stack_id=fields.optional_identifier("stack_id"),
        guest=fields.boolean("guest", default=False),
        starting=fields.objects("starting", limits.MAX_ENDPOINTS, _read_endpoint, ()),
        version=fields.integer("version", 0, limits.MAX_VERSION, 0),
    )
    fields.done()
    if service.vip or service.vip6:
        _check_addresses(service.vip, service.vip6, f"{where}: vip")
    return service


def read_port(value: object, where: str = "port") -> PublishedPort:
    """Parses and validates a published port."""
    fields = Fields(value, where)
    port = PublishedPort(
        protocol=fields.text("protocol"),
        published=fields.integer("published", 1, 65535),
        network_id=fields.identifier("network_id"),
        service_id=fields.identifier("service_id"),
        target=fields.integer("target", 1, 65535),
        host_ip=fields.text("host_ip", ""),
        endpoints=fields.objects("endpoints", limits.MAX_ENDPOINTS, read_address),
        proxy_protocol=fields.integer("proxy_protocol", 0, 2, 0),
        other_targets=fields.objects("other_targets", limits.MAX_ENDPOINTS, _read_port_target, []),
    )
    fields.done()
    if port.protocol not in ("tcp", "udp", "sctp"):
        raise InvalidRequest(f"{where}: protocol {port.protocol!r} cannot be published; use tcp, udp or sctp")
    if port.proxy_protocol and port.protocol != "tcp":
        raise InvalidRequest(f"{where}: the PROXY protocol requires tcp, not {port.protocol}")
    if port.host_ip:
        parse_address(port.host_ip, f"{where}: host_ip")
    return port


def _read_port_target(value: object, where: str) -> PortTarget:
    fields = Fields(value, where)
    target = PortTarget(read_address(fields.text("address"), where), fields.integer("port", 1, 65535))
    fields.done()
    return target


def read_port_key(value: object, where: str = "port") -> tuple[str, str, int]:
    """Parses and validates a ``PublishedPort.key``."""
    fields = Fields(value, where)
    key = (fields.text("host_ip", ""), fields.text("protocol"), fields.integer("published", 1, 65535))
    fields.done()
    if key[0]:
        parse_address(key[0], f"{where}: host_ip")
    return key


def read_route_target(value: object, where: str = "target") -> RouteTarget:
    """Parses and validates a route's target."""
    fields = Fields(value, where)
    target = RouteTarget(
        task_id=fields.identifier("task_id"),
        port=fields.integer("port", 1, 65535),
        network_id=fields.optional_identifier("network_id"),
        address=fields.text("address", ""),
    )
    fields.done()
    if target.network_id:
        parse_address(target.address, f"{where}: address")
    return target


def read_address(value: object, where: str) -> str:
    """Validates an address of either family."""
    if not isinstance(value, str):
        raise InvalidRequest(f"{where}: must be an address")
    parse_address(value, where)
    return value
