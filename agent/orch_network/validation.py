"""The rules for the values of `protocol` that their types do not express: addresses, names and related fields.

They are not part of the classes, because the agent also builds those, and learns of a bad value from a refused request.
Every function raises InvalidRequest with a message that starts with ``where``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec.structs import replace

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, parse_address, parse_subnet
from orch_network.errors import InvalidRequest
from orch_network.fields import is_name, read
from orch_network.kernel.sublinks import IPVLAN_MODES, MACVLAN_MODES
from orch_network.protocol import (
    DirectSettings,
    Endpoint,
    Network,
    Peer,
    PublishedPort,
    RouteTarget,
    Service,
    Task,
)

_KEY = re.compile("([0-9a-f]{64})?")
_LINK_NAME = re.compile(r"[^\s/:]{1,15}\Z")
_MODES = {"macvlan": MACVLAN_MODES, "ipvlan": IPVLAN_MODES}


def _check_name(name: str, where: str) -> None:
    if not is_name(name):
        raise InvalidRequest(f"{where}: {name[:80]!r} is not a valid DNS name (labels of 1 to 63 letters, digits, - _)")


def _check_aliases(aliases: Iterable[str], where: str) -> None:
    for index, alias in enumerate(aliases):
        _check_name(alias, f"{where}: aliases[{index}]")


def check_addresses(addresses: Iterable[str], where: str) -> None:
    """Checks a list of addresses of either family."""
    for index, address in enumerate(addresses):
        parse_address(address, f"{where}[{index}]")


def _check_direct_settings(settings: DirectSettings, where: str) -> None:
    if settings.kind not in _MODES or settings.mode not in _MODES[settings.kind]:
        raise InvalidRequest(f"{where}: unknown driver {settings.kind!r} or mode {settings.mode!r}")
    if not _LINK_NAME.match(settings.parent) or settings.parent in (".", ".."):
        raise InvalidRequest(f"{where}: {settings.parent[:40]!r} is not a valid interface name")


def check_network(network: Network, where: str) -> None:
    """Checks a network."""
    _check_name(network.name, f"{where}: name")
    if network.direct is not None:
        _check_direct_settings(network.direct, f"{where}: direct")
    for index, text in enumerate(network.extra_subnets):
        parse_subnet(text, f"{where}: extra_subnets[{index}]")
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


def _check_address_pair(address: str, address6: str, where: str) -> None:
    """Checks that at least one address is set and that each is in the right family."""
    if address or not address6:
        parse_address(address, f"{where}: address", IPV4)
    if address6:
        parse_address(address6, f"{where}: address6", IPV6)


def checked_task(task: Task, where: str) -> Task:
    """Checks a task, and returns it with its first network as the default one if it names none."""
    for index, attachment in enumerate(task.networks):
        _check_address_pair(attachment.address, attachment.address6, f"{where}: networks[{index}]")
    check_addresses(task.resolvers, f"{where}: resolvers")
    for index, text in enumerate(task.resolvers):
        if text == limits.DNS_ADDRESS:
            raise InvalidRequest(
                f"{where}: resolvers[{index}]: {text} is the address of the built-in DNS server; use another server"
            )
    ids = [attachment.network_id for attachment in task.networks]
    if len(set(ids)) != len(ids):
        raise InvalidRequest(f"{where}: task {task.task_id} lists a network twice; use one entry per network")
    if task.default_network and task.default_network not in ids:
        raise InvalidRequest(
            f"{where}: default_network {task.default_network} is not among the networks of task {task.task_id}"
        )
    if ids and not task.default_network:
        return replace(task, default_network=ids[0])
    return task


def check_peer(peer: Peer, where: str) -> None:
    """Checks a peer."""
    parse_address(peer.node, f"{where}: node")
    if not _KEY.fullmatch(peer.key):
        raise InvalidRequest(f"{where}: key must be 64 hexadecimal digits")


def _check_endpoints(endpoints: Iterable[Endpoint], where: str) -> None:
    for index, endpoint in enumerate(endpoints):
        _check_aliases(endpoint.aliases, f"{where}[{index}]")
        _check_address_pair(endpoint.address, endpoint.address6, f"{where}[{index}]")


def check_service(service: Service, where: str) -> None:
    """Checks a service."""
    _check_name(service.name, f"{where}: name")
    _check_aliases(service.aliases, where)
    _check_endpoints(service.endpoints, f"{where}: endpoints")
    for index, remote in enumerate(service.remotes):
        parse_address(remote.address, f"{where}: remotes[{index}]: address")
        parse_address(remote.node, f"{where}: remotes[{index}]: node")
    for index, port in enumerate(service.ports):
        _check_name(port.name, f"{where}: ports[{index}]: name")
    check_addresses(service.avoided, f"{where}: avoided")
    _check_endpoints(service.starting, f"{where}: starting")
    if service.vip or service.vip6:
        _check_address_pair(service.vip, service.vip6, f"{where}: vip")


def check_port(port: PublishedPort, where: str) -> None:
    """Checks a published port."""
    check_addresses(port.endpoints, f"{where}: endpoints")
    check_addresses((target.address for target in port.other_targets), f"{where}: other_targets")
    if port.protocol not in ("tcp", "udp", "sctp"):
        raise InvalidRequest(f"{where}: protocol {port.protocol!r} cannot be published; use tcp, udp or sctp")
    if port.proxy_protocol and port.protocol != "tcp":
        raise InvalidRequest(f"{where}: the PROXY protocol requires tcp, not {port.protocol}")
    if port.host_ip:
        parse_address(port.host_ip, f"{where}: host_ip")


def check_route_target(target: RouteTarget, where: str) -> None:
    """Checks a route's target."""
    if target.network_id:
        parse_address(target.address, f"{where}: address")


def read_task(value: object) -> Task:
    """Reads and checks a stored task."""
    return checked_task(read(value, Task, "task"), "task")


def read_peer(value: object) -> Peer:
    """Reads and checks a stored peer."""
    peer = read(value, Peer, "peer")
    check_peer(peer, "peer")
    return peer


def read_port(value: object) -> PublishedPort:
    """Reads and checks a stored port."""
    port = read(value, PublishedPort, "port")
    check_port(port, "port")
    return port
