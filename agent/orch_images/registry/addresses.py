"""Recognises IP addresses that only this node can reach, such as its loopback. See decision 45."""

import ipaddress
import socket

#: The IPv6 metadata services of AWS and Google, and the node's links to its routers. Their IPv4 forms are link-local.
_NODE_NETWORKS = tuple(map(ipaddress.ip_network, ("fd00:ec2::254", "fd20:ce::254", "fd6f:7263:6801::/64")))
_DISCARD_PORT = 9


def resolve(host: str, *, numeric_only: bool = False) -> list[str]:
    """Returns a host's addresses in order of preference.

    Raises:
        socket.gaierror: the name does not resolve, or is not an address although `numeric_only` is set.
    """
    flags = socket.AI_NUMERICHOST if numeric_only else 0
    try:
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM, flags=flags)
    except UnicodeError as error:
        raise socket.gaierror(socket.EAI_NONAME, "not a valid host name") from error
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


def is_node_only(text: str) -> bool:
    """Returns whether an IP address is local to this node, so that a registry must not direct requests there.

    That covers loopback, link-local and unspecified addresses, cloud metadata services and the node's own addresses.
    """
    address = ipaddress.ip_address(text)
    if isinstance(address, ipaddress.IPv6Address):
        address = address.ipv4_mapped or address
    if address.is_loopback or address.is_link_local or address.is_unspecified:
        return True
    return any(address in network for network in _NODE_NETWORKS) or _is_own(address)


def _is_own(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    """Returns whether an IP address is assigned to this node.

    Connects a UDP socket to the address, which sends no packet, and checks whether the kernel uses the same address as
    the source. Binding alone proves nothing, because `ip_nonlocal_bind` allows any address.
    """
    is_ipv4 = isinstance(address, ipaddress.IPv4Address)
    if not is_ipv4 and not socket.has_dualstack_ipv6():
        return False
    with socket.socket(socket.AF_INET if is_ipv4 else socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        try:
            if is_ipv4:  # otherwise the kernel would prefer the primary address of the link
                probe.bind((str(address), 0))
            probe.connect((str(address), _DISCARD_PORT))
        except OSError:
            return False
        return ipaddress.ip_address(probe.getsockname()[0]) == address
