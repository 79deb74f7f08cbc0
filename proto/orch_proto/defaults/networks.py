"""Defaults and limits for networks, addresses and ports."""

from typing import Final

from orch_proto.defaults.table import SettingGroup

_group = SettingGroup("Networks")
ADDRESS_POOL: Final = _group.add_text("address pool", "10.0.0.0/8", "as in Swarm")
SUBNET_PREFIX_LENGTH: Final = _group.add("automatic subnet size", 24, "prefix length", "default", "as in Swarm")
SUBNET_PREFIX_LENGTH_IPV6: Final = _group.add(
    "automatic IPv6 subnet size",
    64,
    "prefix length",
    "default",
    "the standard size (RFC 4291); the pool is the cluster's own /48 of unique local addresses (RFC 4193)",
)
FALLBACK_ADDRESS_POOLS: Final = _group.add_text(
    "fallback address pools",
    "172.16.0.0/12, 192.168.0.0/16, 198.18.0.0/15",
    "used when routes of the nodes leave no room in the default pool (RFC 1918, RFC 2544)",
)
NODE_ROUTES: Final = _group.add(
    "routes that a node reports", 512, "count", "limit", "additional routes are summarised with shorter prefixes"
)
NODE_SOURCE_ADDRESSES: Final = _group.add(
    "source addresses that a node reports", 4, "count", "limit", "the firewalls of all nodes admit each of them"
)
FIREWALL_COMMAND_MS: Final = _group.add(
    "timeout for a command that changes the host's firewall", 60_000, "ms", "limit", "firewalld waits during a reload"
)
FIREWALL_RECHECK_MS: Final = _group.add(
    "interval between checks of the ports that orch has opened",
    60_000,
    "ms",
    "default",
    "only a fallback: changes of nftables are noticed sooner, but those of legacy iptables are not",
)
HOSTNAME_BYTES: Final = _group.add("host name of a task", 64, "bytes", "limit", "HOST_NAME_MAX of Linux")
HOSTNAME_TEMPLATE_LENGTH: Final = _group.add(
    "characters in a host name template", 256, "count", "limit", "the leader expands it for every node and task"
)
DYNAMIC_PORT_FIRST: Final = _group.add("first dynamic published port", 30_000, "port", "default", "as in Swarm")
DYNAMIC_PORT_LAST: Final = _group.add("last dynamic published port", 32_767, "port", "default", "as in Swarm")
VNI_FIRST: Final = _group.add(
    "first VXLAN identifier", 4097, "count", "default", "leaves the range of VLAN ids free, as Swarm does"
)
VNI_DOCTOR: Final = _group.add(
    "VXLAN identifier for diagnostics", (1 << 24) - 1, "count", "default", "reserved for `orch doctor network`"
)
DATA_PATH_PORT: Final = _group.add("VXLAN port", 4789, "port", "default", "RFC 7348")
ADDRESS_CHECK_INTERVAL_MS: Final = _group.add(
    "interval between checks of a node's address while it joins or leaves",
    2_000,
    "ms",
    "default",
    "an address change is noticed well before the node counts as DOWN",
)
DATA_PATH_PORT_FIRST: Final = _group.add("lowest VXLAN port", 1024, "port", "limit", "as in Swarm")
DATA_PATH_PORT_LAST: Final = _group.add("highest VXLAN port", 49_151, "port", "limit", "as in Swarm")
DNS_TTL_S: Final = _group.add(
    "TTL of task names", 5, "s", "default", "stale addresses must expire quickly (Swarm: 600)"
)
NETWORK_MTU: Final = _group.add("MTU of an overlay", 1450, "bytes", "default", "1500 less VXLAN's 50")
NETWORK_MTU_MIN: Final = _group.add(
    "smallest MTU of a network", 576, "bytes", "limit", "every host accepts it (RFC 791)"
)
NETWORK_MTU_MIN_IPV6: Final = _group.add("smallest MTU with IPv6", 1280, "bytes", "limit", "RFC 8200")
NETWORK_MTU_MAX: Final = _group.add("largest MTU of a network", 65_535, "bytes", "limit", "the largest IP packet")
NETWORK_CHECK_INTERVAL_MS: Final = _group.add(
    "interval between network checks of a node",
    180_000,
    "ms",
    "default",
    "blocked traffic is named within five minutes",
)
NETWORK_RECHECK_INTERVAL_MS: Final = _group.add(
    "interval between network checks while there is a problem", 30_000, "ms", "default", "a repair shows soon"
)
NETWORK_CHECK_CONFIRMATION_MS: Final = _group.add(
    "wait before a network check is repeated to confirm a problem",
    2_000,
    "ms",
    "default",
    "outlasts a firewall's reload",
)
NETWORK_CHECK_GROUP_NODES: Final = _group.add(
    "nodes in one network check", 8, "count", "limit", "a node's cost does not grow with the cluster"
)
NETWORK_CHECK_PAUSE_MS: Final = _group.add(
    "time between a network check and one that a change causes", 10_000, "ms", "limit", "changes come in bursts"
)
NETWORK_CHECK_BURST: Final = _group.add(
    "network checks in a row that changes can cause", 10, "count", "limit", "enough for setting up a host"
)
NETWORK_CHECK_REFILL_MS: Final = _group.add(
    "interval between network checks while changes never stop",
    120_000,
    "ms",
    "limit",
    "a program such as fail2ban must not keep a node busy",
)
NETWORK_CHECK_STEP_TIMEOUT_MS: Final = _group.add(
    "timeout for a step of a network check", 12_000, "ms", "default", "a node waits for packets that are dropped"
)
NETWORK_CHECK_JOIN_WAIT_MS: Final = _group.add(
    "wait for the network check after joining", 45_000, "ms", "limit", "two checks in which packets are dropped"
)
