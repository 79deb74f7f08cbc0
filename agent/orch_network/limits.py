"""Bounds and fixed values of the node's network, each with its unit and reason."""

from __future__ import annotations

from typing import Final

#: Slots per virtual address: divides evenly by 1-6, 8, 10, 12, 15, 20 … backends; 7 backends differ by 6 %.
SLOTS: Final = 120

#: One packet on the control socket; the kernel must find the space for it in one piece.
MAX_MESSAGE_BYTES: Final = 2 << 20
#: Control connections at a time; the agent needs one.
MAX_CLIENTS: Final = 64
#: Networks on one node; each costs a namespace and two netlink sockets.
MAX_NETWORKS: Final = 1024
#: Subnets in the whole cluster; each costs one route in every router.
MAX_CLUSTER_SUBNETS: Final = 32_768
#: Tasks on one node; each costs a namespace and two DNS sockets.
MAX_TASKS: Final = 4096
MAX_NETWORKS_PER_TASK: Final = 32
MAX_SERVICES_PER_NETWORK: Final = 4096
MAX_EXTRA_SUBNETS: Final = 1024
#: Endpoints of one service.
MAX_ENDPOINTS: Final = 4096
#: Nodes that clients of one service come through.
MAX_PEERS: Final = 4096
#: Interfaces that a node tells the manager of; hosts of virtual machines have hundreds.
MAX_TOLD_LINKS: Final = 64
MAX_VNI: Final = (1 << 24) - 1
#: RFC 7348.
VXLAN_PORT: Final = 4789
MAX_ALIASES: Final = 64
MAX_PORTS: Final = 8192
MIN_MTU, MAX_MTU = 576, 65535
#: RFC 8200; the kernel takes IPv6 off links with a smaller one.
MIN_IPV6_MTU: Final = 1280

RECONCILE_EVERY_S: Final = 30.0
#: Minimum time between two checks of the node's tables while the host's firewall keeps changing.
FIREWALL_CHECK_INTERVAL_S: Final = 0.1
#: Task namespaces made in advance, and as many with a link for each of ``POOL_NETWORKS``; about 100 kB of kernel memory
#: each. Takes 0.8 ms off a container's start.
POOL_SIZE: Final = 8
#: Networks that tasks came to last.
POOL_NETWORKS: Final = 2

DNS_ADDRESS: Final = "127.0.0.11"
#: Short, as addresses of tasks come and go; a lookup costs 20 microseconds.
DNS_TTL_S: Final = 5
#: Queries that wait for upstream servers, all tasks together.
DNS_MAX_IN_FLIGHT: Final = 1024
#: So that one task cannot use up what all share.
DNS_MAX_IN_FLIGHT_PER_TASK: Final = 256
#: For questions that wait while others are answered: what finds no room is lost, and asked again after five seconds.
DNS_BUFFER_BYTES: Final = 1 << 20
#: Per upstream server.
DNS_UPSTREAM_TIMEOUT_S: Final = 2.0
#: Upstream servers that are used, as in resolv.conf(5).
DNS_MAX_SERVERS: Final = 3
DNS_TCP_IDLE_S: Final = 10.0
DNS_MAX_TCP: Final = 512
DNS_MAX_TCP_PER_TASK: Final = 32

#: Every task's next hop; it exists only as a permanent neighbour entry.
GATEWAY_ADDRESS: Final = bytes((169, 254, 1, 1))
#: The same in IPv6: fe80::1.
GATEWAY_ADDRESS6: Final = bytes.fromhex("fe80" + 13 * "00" + "01")
#: Locally administered; the same on every router, so that a task's neighbour entry never changes.
GATEWAY_MAC: Final = bytes.fromhex("026f72636801")
UPLINK_POOL: Final = bytes((169, 254, 64, 0))
#: Link-local /30 pairs between the node and its routers: 169.254.64.0 - 169.254.127.255, clear of 169.254.169.254.
UPLINK_PREFIX_LENGTH: Final = 18
UPLINK_POOL6: Final = bytes.fromhex("fd6f726368010000" + 8 * "00")
#: The same in IPv6, /126 pairs: unique local ones (RFC 4193), as link-local ones are not forwarded.
UPLINK_PREFIX_LENGTH6: Final = 64
#: Where cloud providers serve a node's credentials: the common IPv4 address, and the IPv6 ones of AWS and Google.
METADATA_ADDRESSES: Final = ("169.254.169.254", "fd00:ec2::254", "fd20:ce::254")
#: fd6f:7263:6802::a.b.c.d: how tasks see, in IPv6, the node at IPv4 address a.b.c.d that took a call.
NODE_NAMES6: Final = bytes.fromhex("fd6f726368020000" + 4 * "00")

#: The nftables table (families ip and, where a network has IPv6, ip6) in the node, in every router and task.
TABLE: Final = "orch"
#: The node table's chain for the operator's own rules; never changed by orch.
USER_CHAIN: Final = "user"
#: How the names of the node's ends of uplinks begin.
UPLINK_PREFIX: Final = "orn-"
#: The router's end of its uplink.
ROUTER_UPLINK: Final = "up0"
#: The router's VXLAN device.
OVERLAY_LINK: Final = "vx0"
#: How the names of the routers' ends of tasks' links begin.
TASK_LINK_PREFIX: Final = "t-"
#: Where, below the network process' folder, the proxy finds what it is to do.
PROXY_FOLDER: Final = "proxy"
#: How long a proxy that an upgrade has replaced keeps serving its established connections.
PROXY_DRAIN_S: Final = 3600.0
#: What the keeper calls the proxy.
PROXY_WARD: Final = "proxy"

#: How long a silent flow keeps its address translation, by the name of the sysctl after ``nf_conntrack_``.
MIN_CONNTRACK_TIMEOUTS_S: Final = {
    # RFC 5382, REQ-5: 2 h 4 min until both sides have closed, which outlasts TCP keepalive. The kernel's is 60 s.
    "tcp_timeout_close_wait": 7440,
    # RFC 5382, REQ-5: 4 min while closing. Retransmissions are up to 120 s apart; the kernel's are 120 s and 30 s.
    "tcp_timeout_fin_wait": 240,
    "tcp_timeout_last_ack": 240,
    # RFC 4787, REQ-5: at least 2 min, and 5 min recommended. The kernel's are 30 s and 120 s.
    "udp_timeout": 120,
    "udp_timeout_stream": 300,
}
