"""Chooses a node's listen, advertise and data-path addresses."""

import contextlib
import ipaddress
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final, Protocol

from orch_agent.host.interfaces import cluster_addresses, default_route_address, host_addresses, source_address
from orch_agent.host.membership import NodeMembership
from orch_model.host_check import check_address
from orch_model.network.private_addresses import TUNNEL_GUIDE
from orch_proto import defaults
from orch_proto.daemon_pb2 import JoinClusterRequest
from orch_rpc.addresses import Address, parse_address
from orch_rpc.errors import InvalidArgument

#: A joining host tries at most this many of the managers' addresses, each with the timeout below.
_MAX_ATTEMPTS: Final = 8
_CONNECT_TIMEOUT_S: Final = 2.0
_LISTED_ADDRESSES: Final = 4
_CHANGE: Final = "To use another address, run: orch node set-address --advertise-addr ADDRESS"


class AddressRequest(Protocol):
    """The address fields shared by the requests that give a node its addresses. Empty fields get defaults."""

    advertise_address: str
    listen_address: str
    data_path_address: str


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """The advertise, listen and data-path addresses chosen for a node. `NodeMembership` describes each of them."""

    advertise: Address
    listen: Address
    data_path: str
    #: Tells the user which address orch has chosen for a new cluster, and why. Empty if it had no choice to make.
    explanation: str = ""

    def membership(self, node_id: str, cluster_id: str) -> NodeMembership:
        """Returns a `NodeMembership` with these addresses, which lists this node as the cluster's only manager."""
        return NodeMembership(
            node_id=node_id,
            cluster_id=cluster_id,
            advertise_address=str(self.advertise),
            listen_address=str(self.listen),
            data_path_address=self.data_path,
            managers=(str(self.advertise),),
        )


def node_addresses(
    request: AddressRequest, *, advertise_default: str, listen_default: str, managers: Sequence[str] = ()
) -> NodeAddresses:
    """Chooses the advertise, listen and data-path addresses of a node that creates, joins or restores a cluster.

    Each address comes from the request, else from the daemon's options, else from the host: a joining host uses
    its address on the managers' network, and any other prefers a private address. `managers` are the addresses that
    the managers advertise. This function may block on DNS.

    Raises:
        InvalidArgument: an address is not usable.
    """
    listen = parse_address(request.listen_address or listen_default, "the listen address")
    requested = request.advertise_address or advertise_default
    explanation = ""
    if requested:
        advertise = parse_address(requested, "the advertise address")
        has_port = ":" in requested.rpartition("]")[2]  # an IPv6 address has colons inside its brackets
        if not has_port:
            advertise = replace(advertise, port=listen.port)
    elif not listen.is_unspecified:
        advertise = listen
    elif source := _route_to_manager(request, managers):
        advertise = Address(source, listen.port)
    else:
        host, explanation = preferred_address()
        advertise = Address(host, listen.port)
    if advertise.is_unspecified:
        raise InvalidArgument(
            f"cannot use the advertise address {advertise}",
            "other nodes cannot connect to a wildcard address",
            "specify the address at which other nodes can reach this one",
        )
    data_path = request.data_path_address or advertise.host
    if not request.data_path_address and _is_name(advertise):  # overlay networks need an IP address
        own = (each.host for each in _resolve(advertise) if source_address(each.host) == each.host)
        data_path = _route_to_manager(request, managers) or next(own, "") or preferred_address()[0]
    return NodeAddresses(advertise, listen, data_path, explanation)


def preferred_address() -> tuple[str, str]:
    """Returns the address on which a new cluster should run, and a paragraph that explains the choice to the user."""
    default = default_route_address()
    candidates = cluster_addresses(host_addresses(), default)
    if not candidates:
        return (
            default,
            f"This node uses the address {default}, because orch found no suitable network interface. {_CHANGE}",
        )
    best, *others = candidates
    if best.is_private:
        text = f"This node uses the private address {best}, so further nodes must be on that network."
    else:
        text = f"This node uses the address {best}, because the host is not on a private network."
    if others:
        text += f" The host also has {', '.join(map(str, others[:_LISTED_ADDRESSES]))}."
    return best.address, f"{text}\n{_CHANGE}"


def require_own_address(what: str, addresses: NodeAddresses) -> None:
    """Raises InvalidArgument unless the host has the data-path address.

    This fails if the user advertises the public address of a cloud server, which reaches the host through NAT.
    """
    own = preferred_address()[0]
    advice = (
        f"use --advertise-addr {own}; clients still reach routes and published ports at the public address. "
        f"If nodes cannot reach each other at their own addresses, they need a tunnel: see {TUNNEL_GUIDE}"
    )
    for finding in check_address(addresses.data_path, [each.address for each in host_addresses()], advice):
        raise InvalidArgument(what, finding.why, finding.advice)


def source_addresses(managers: Sequence[str], *, resolves_names: bool = True) -> list[str]:
    """Returns the local IP addresses from which this host connects to managers. `resolves_names` may block on DNS."""
    known = (each for each in map(parse_address, managers) if resolves_names or not _is_name(each))
    sources = {source_address(resolved.host) for each in known for resolved in _resolve(each)}
    return sorted(filter(None, sources))[: defaults.NODE_SOURCE_ADDRESSES]


def _route_to_manager(request: AddressRequest, managers: Sequence[str]) -> str:
    """Returns the local IP address from which a joining host reaches a manager, which may be on a private network.

    Returns "" if the request is not a join, or if no such address is found.
    """
    if not isinstance(request, JoinClusterRequest):
        return ""
    manager = parse_address(request.remote_address)
    if manager.is_loopback:
        return ""
    # A manager answers at all its addresses, but the cluster's network is the one that it advertises, so the advertised
    # addresses are tried first. A firewall may open only the join port to a host that is not a node yet.
    candidates = (each for known in (*map(parse_address, managers), manager) for each in _resolve(known))
    for candidate in islice(candidates, _MAX_ATTEMPTS):
        with (
            contextlib.suppress(OSError),
            socket.create_connection((candidate.host, candidate.for_joining.port), _CONNECT_TIMEOUT_S) as connection,
        ):
            return str(connection.getsockname()[0])
    return source_address(manager.host)


def _is_name(address: Address) -> bool:
    """Returns whether an address's host is a DNS name other than localhost, rather than an IP address."""
    try:
        ipaddress.ip_address(address.host)
    except ValueError:
        return not address.is_loopback
    return False


def _resolve(address: Address) -> list[Address]:
    """Resolves a host name to its non-loopback addresses, or to an empty list if the lookup fails.

    IPv4 addresses come first, so that all nodes choose the same address family.
    """
    try:
        records = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    found = (replace(address, host=str(socket_address[0])) for *_, socket_address in records)
    return sorted((each for each in found if not each.is_loopback), key=lambda each: ":" in each.host)
