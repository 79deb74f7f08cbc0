"""Validates the values of `protocol` beyond what their types express: addresses, names and related fields.

The checks are not part of the classes, because the agent also constructs these values, and should find out about a bad
value from a refused request. Every function raises InvalidRequest with a message that starts with ``where``.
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
    """Raises InvalidRequest unless every string is a valid IPv4 or IPv6 address."""
    for index, address in enumerate(addresses):
        parse_address(address, f"{where}[{index}]")


def _check_direct_settings(settings: DirectSettings, where: str) -> None:
    if settings.kind not in _MODES or settings.mode not in _MODES[settings.kind]:
        raise InvalidRequest(f"{where}: unknown driver {settings.kind!r} or mode {settings.mode!r}")
    if not _LINK_NAME.match(settings.parent) or settings.parent in (".", ".."):
        raise InvalidRequest(f"{where}: {settings.parent[:40]!r} is not a valid interface name")


def check_network(network: Network, where: str) -> None:
    """Raises InvalidRequest unless a network's name, subnets, gateways, MTU, underlay and driver settings are valid."""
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
    """Raises InvalidRequest unless ``address`` is IPv4, ``address6`` is IPv6, and at least one of the two is set."""
    if address or not address6:
        parse_address(address, f"{where}: address", IPV4)
    if address6:
        parse_address(address6, f"{where}: address6", IPV6)


def checked_task(task: Task, where: str) -> Task:
    """Validates a task's networks, addresses and name servers, and returns the task with its default network set.

    If the task names no default network, its first network becomes the default.

    Raises:
        InvalidRequest: The task is invalid.
    """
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
    """Raises InvalidRequest unless a peer node has a valid address, and a well-formed or empty WireGuard key."""
    parse_address(peer.node, f"{where}: node")
    if not _KEY.fullmatch(peer.key):
        raise InvalidRequest(f"{where}: key must be 64 hexadecimal digits")


def _check_endpoints(endpoints: Iterable[Endpoint], where: str) -> None:
    for index, endpoint in enumerate(endpoints):
        _check_aliases(endpoint.aliases, f"{where}[{index}]")
        _check_address_pair(endpoint.address, endpoint.address6, f"{where}[{index}]")


def check_service(service: Service, where: str) -> None:
    """Raises InvalidRequest unless all DNS names and IP addresses of a service and its tasks are well formed."""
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
    """Raises InvalidRequest unless a published port has valid addresses and a supported protocol.

    The PROXY protocol is allowed only with TCP.
    """
    check_addresses(port.endpoints, f"{where}: endpoints")
    check_addresses((target.address for target in port.other_targets), f"{where}: other_targets")
    if port.protocol not in ("tcp", "udp", "sctp"):
        raise InvalidRequest(f"{where}: protocol {port.protocol!r} cannot be published; use tcp, udp or sctp")
    if port.proxy_protocol and port.protocol != "tcp":
        raise InvalidRequest(f"{where}: the PROXY protocol requires tcp, not {port.protocol}")
    if port.host_ip:
        parse_address(port.host_ip, f"{where}: host_ip")


def check_route_target(target: RouteTarget, where: str) -> None:
    """Raises InvalidRequest if a route's target names a network, but has no valid IP address."""
    if target.network_id:
        parse_address(target.address, f"{where}: address")


def read_task(value: object) -> Task:
    """Converts a task's JSON from the journal to a validated `Task`, or raises InvalidRequest."""
    return checked_task(read(value, Task, "task"), "task")


def read_peer(value: object) -> Peer:
    """Converts a peer node's JSON from the journal to a validated `Peer`, or raises InvalidRequest."""
    peer = read(value, Peer, "peer")
    check_peer(peer, "peer")
    return peer


def read_port(value: object) -> PublishedPort:
    """Converts a published port's JSON from the journal to a validated `PublishedPort`, or raises InvalidRequest."""
    port = read(value, PublishedPort, "port")
    check_port(port, "port")
    return port
