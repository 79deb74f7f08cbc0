"""Match expressions in nft's language that many of the firewall rules share."""

from __future__ import annotations

from orch_network import limits
from orch_network.addresses import Family, format_address
from orch_network.datapath.uplink import UPLINK_HOST_BITS, UPLINK_POOLS, Uplink

# Matches for the rules in the host's namespace.
FROM_ROUTERS = f'iifname "{limits.UPLINK_PREFIX}*"'
TO_ROUTERS = f'oifname "{limits.UPLINK_PREFIX}*"'
NOT_FROM_ROUTERS = f'iifname != "{limits.UPLINK_PREFIX}*"'
NOT_TO_ROUTERS = f'oifname != "{limits.UPLINK_PREFIX}*"'

# Matches for the rules in a router's namespace.
FROM_UPLINK = f'iifname "{limits.ROUTER_UPLINK}"'
TO_UPLINK = f'oifname "{limits.ROUTER_UPLINK}"'
FROM_TASKS = f'iifname "{limits.TASK_LINK_PREFIX}*"'
TO_TASKS = f'oifname "{limits.TASK_LINK_PREFIX}*"'
TO_OVERLAY = f'oifname "{limits.OVERLAY_LINK}"'

#: Matches the first packet of a TCP connection.
TCP_SYN = "tcp flags & (syn | ack) == syn"
#: Matches a packet that fails the reverse-path check: the route to its source does not lead through the link on which
#: it arrived.
FAILS_REVERSE_PATH = "fib saddr . iif oif 0"
#: The packet priority with which the host labels VXLAN packets that do not come from a node, so that routers drop them.
#: Unlike a mark, the priority stays on a packet that enters a router's namespace.
NON_NODE_PRIORITY = "6863:726f"


def is_uplink_host(family: Family, host: int) -> str:
    """Returns an nft comparison that matches the address with this host number in the subnet of any uplink.

    An uplink is the link between the host and a router, and ``host`` is a constant such as `ROUTE_HOST`. The text
    follows an expression such as ``ip saddr``, and masks out the bits that number the uplink.
    """
    pool_mask = (1 << family.bits) - (1 << (family.bits - UPLINK_POOLS[family].prefix_length))
    host_mask = (1 << UPLINK_HOST_BITS) - 1
    mask = (pool_mask | host_mask).to_bytes(family.size_bytes, "big")
    return f"& {format_address(mask)} == {format_address(Uplink(0).address(family, host))}"
