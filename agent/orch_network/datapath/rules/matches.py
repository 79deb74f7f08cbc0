"""Phrases that occur in many rules."""

from __future__ import annotations

from orch_network import limits
from orch_network.addresses import Family, format_address
from orch_network.datapath.uplink import UPLINK_HOST_BITS, UPLINK_POOLS, Uplink

# In the node's namespace.
FROM_ROUTERS = f'iifname "{limits.UPLINK_PREFIX}*"'
TO_ROUTERS = f'oifname "{limits.UPLINK_PREFIX}*"'
NOT_FROM_ROUTERS = f'iifname != "{limits.UPLINK_PREFIX}*"'
NOT_TO_ROUTERS = f'oifname != "{limits.UPLINK_PREFIX}*"'

# In a router's namespace.
FROM_UPLINK = f'iifname "{limits.ROUTER_UPLINK}"'
TO_UPLINK = f'oifname "{limits.ROUTER_UPLINK}"'
FROM_TASKS = f'iifname "{limits.TASK_LINK_PREFIX}*"'
TO_TASKS = f'oifname "{limits.TASK_LINK_PREFIX}*"'
TO_OVERLAY = f'oifname "{limits.OVERLAY_LINK}"'

#: The first packet of a TCP connection.
TCP_SYN = "tcp flags & (syn | ack) == syn"
#: The route to the packet's source does not lead through the link on which it arrived.
FAILS_REVERSE_PATH = "fib saddr . iif oif 0"
#: The priority of VXLAN that does not come from a node. Unlike a mark, it stays on a packet that enters a router.
STRANGER_PRIORITY = "6863:726f"


def is_uplink_host(family: Family, host: int) -> str:
    """Returns the comparison of an address with this host of any uplink. Its mask hides the uplink's number."""
    pool_mask = (1 << family.bits) - (1 << (family.bits - UPLINK_POOLS[family].prefix_length))
    host_mask = (1 << UPLINK_HOST_BITS) - 1
    mask = (pool_mask | host_mask).to_bytes(family.size_bytes, "big")
    return f"& {format_address(mask)} == {format_address(Uplink(0).address(family, host))}"
