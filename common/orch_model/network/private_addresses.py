"""Recognises private addresses, and advises a host that cannot reach a cluster because it uses them."""

from ipaddress import ip_address, ip_network
from typing import Final

#: RFC 1918, and the unique local addresses of RFC 4193.
_PRIVATE: Final = tuple(map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))
TUNNEL_GUIDE: Final = "/opt/orch/share/docs/guides/nat.md"
OUTSIDE_PRIVATE_NETWORK_ADVICE: Final = (
    "if the new host is not on the cluster's private network, attach it to that network, or first move the cluster "
    "with `orch node set-address --advertise-addr PUBLIC_ADDRESS` on each of its nodes, managers last. "
    f"Hosts without a public address of their own need a tunnel: see {TUNNEL_GUIDE}"
)


def is_private_address(host: str) -> bool:
    """Returns whether a host is an IP address of a private network. A host name is not."""
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return any(address in network for network in _PRIVATE)
