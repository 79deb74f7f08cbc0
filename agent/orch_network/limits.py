"""Limits and constants of the network process."""

from __future__ import annotations

from typing import Final

#: Slots per VIP. They divide evenly among 1-6, 8, 10, 12, 15 or 20 backends. With 7, shares differ by 6%.
SLOTS: Final = 120

#: The largest packet on the control socket. The kernel must allocate it contiguously.
MAX_MESSAGE_BYTES: Final = 2 << 20
#: The maximum number of concurrent control connections. The agent needs one.
MAX_CLIENTS: Final = 64
#: The maximum number of networks per node. Each uses a namespace and two netlink sockets.
MAX_NETWORKS: Final = 1024
#: The maximum number of subnets in the cluster. Each adds a route to every router.
MAX_CLUSTER_SUBNETS: Final = 32_768
#: The maximum number of tasks per node. Each uses a namespace and two DNS sockets.
MAX_TASKS: Final = 4096
MAX_NETWORKS_PER_TASK: Final = 32
MAX_SERVICES_PER_NETWORK: Final = 4096
MAX_EXTRA_SUBNETS: Final = 1024
#: The maximum number of tasks per service. The managers allow 4,096 replicas, and an update adds old tasks to them.
MAX_ENDPOINTS: Final = 16_384
#: The maximum number of other nodes.
MAX_PEERS: Final = 8192
#: The largest version of a service. The agent starts counting at a random number of 62 bits.
MAX_VERSION: Final = (1 << 63) - 1
#: The maximum number of interfaces that a node reports to the manager. A hypervisor can have hundreds.
MAX_REPORTED_LINKS: Final = 64
MAX_VNI: Final = (1 << 24) - 1
#: RFC 7348.
VXLAN_PORT: Final = 4789
MAX_ALIASES: Final = 64
MAX_PORTS: Final = 8192
#: The maximum number of task ports that routes reach. Half of the routers' ports stay free, so none is reused soon.
MAX_ROUTE_TARGETS: Final = 32_000
MAX_USER_ID: Final = (1 << 32) - 2
MIN_MTU, MAX_MTU = 576, 65535
#: RFC 8200. The kernel disables IPv6 on links with a smaller MTU.
MIN_IPV6_MTU: Final = 1280

RECONCILE_EVERY_S: Final = 30.0
#: Minimum time between two checks of the node's tables while the host's firewall keeps changing.
FIREWALL_CHECK_INTERVAL_S: Final = 0.1
#: Pooled namespaces: this many unlinked ones, plus this many for each of ``POOL_NETWORKS``. Each uses about 100 kB of
#: kernel memory and saves 0.8 ms when a container starts.
POOL_SIZE: Final = 8
#: The number of recently used networks that get prelinked namespaces.
POOL_NETWORKS: Final = 2

DNS_ADDRESS: Final = "127.0.0.11"
#: Short, because task addresses change often and a lookup takes only 20 microseconds.
DNS_TTL_S: Final = 5
#: The maximum number of forwarded queries in flight across all tasks. `dns.shares` divides it, like `DNS_MAX_TCP`.
DNS_MAX_IN_FLIGHT: Final = 1024
#: Prevents one task from exhausting the shared limit.
DNS_MAX_IN_FLIGHT_PER_TASK: Final = 256
#: The socket buffer for queued queries. A dropped query delays the client by five seconds.
DNS_BUFFER_BYTES: Final = 1 << 20
#: The timeout for each upstream server.
DNS_UPSTREAM_TIMEOUT_S: Final = 2.0
#: The maximum number of upstream servers, as in resolv.conf(5).
DNS_MAX_SERVERS: Final = 3
DNS_TCP_IDLE_S: Final = 10.0
DNS_MAX_TCP: Final = 512
DNS_MAX_TCP_PER_TASK: Final = 32

#: Every task's next hop; it exists only as a permanent neighbour entry.
GATEWAY_ADDRESS: Final = bytes((169, 254, 1, 1))
#: The IPv6 next hop, fe80::1.
GATEWAY_ADDRESS6: Final = bytes.fromhex("fe80" + 13 * "00" + "01")
#: Locally administered; the same on every router, so that a task's neighbour entry never changes.
GATEWAY_MAC: Final = bytes.fromhex("026f72636801")
UPLINK_POOL: Final = bytes((169, 254, 64, 0))
#: Link-local /29 subnets between the node and its routers: 169.254.64.0 - 169.254.127.255, clear of 169.254.169.254.
UPLINK_PREFIX_LENGTH: Final = 18
UPLINK_POOL6: Final = bytes.fromhex("fd6f726368010000" + 8 * "00")
#: IPv6 uplinks use /125 subnets of unique local addresses (RFC 4193), because link-local ones are not forwarded.
UPLINK_PREFIX_LENGTH6: Final = 64
#: The cloud metadata addresses, which serve a node's credentials: the common IPv4 address, and the IPv6 addresses used
#: by AWS and Google.
METADATA_ADDRESSES: Final = ("169.254.169.254", "fd00:ec2::254", "fd20:ce::254")
#: On an IPv6 network, the node with IPv4 address a.b.c.d appears as fd6f:7263:6802::a.b.c.d.
NODE_ALIAS_PREFIX6: Final = bytes.fromhex("fd6f726368020000" + 4 * "00")

#: The nftables table in node, router and task namespaces. It is in family ip, and also in ip6 if needed.
TABLE: Final = "orch"
#: The node table's chain for the operator's own rules; never changed by orch.
USER_CHAIN: Final = "user"
#: The name prefix of the node's end of an uplink.
UPLINK_PREFIX: Final = "orn-"
#: The name prefix of the link to a playground on the same host.
PLAYGROUND_PREFIX: Final = "orb-"
#: The router's end of its uplink.
ROUTER_UPLINK: Final = "up0"
#: The router's VXLAN device.
OVERLAY_LINK: Final = "vx0"
#: The name prefix of the router's end of a task link.
TASK_LINK_PREFIX: Final = "t-"
#: The proxy's configuration directory, relative to the root of the network process.
PROXY_DIRECTORY: Final = "proxy"
#: How long the old proxy keeps serving established connections after an upgrade.
PROXY_DRAIN_S: Final = 3600.0
#: The proxy's name among the keeper's managed processes.
PROXY_PROCESS: Final = "proxy"
#: HAProxy's name among them.
HAPROXY_PROCESS: Final = "haproxy"
#: The name under which the keeper runs the network process.
NETWORK_PROCESS: Final = "network"

#: How long an idle flow keeps its address translation, by sysctl name without ``nf_conntrack_``.
MIN_CONNTRACK_TIMEOUTS_S: Final = {
    # RFC 5382, REQ-5: 2 h 4 min until both sides have closed, which outlasts TCP keepalive. The kernel default is 60 s.
    "tcp_timeout_close_wait": 7440,
    # RFC 5382, REQ-5: 4 min while closing, as retransmissions can be 120 s apart.
    # The kernel defaults are 120 s and 30 s.
    "tcp_timeout_fin_wait": 240,
    "tcp_timeout_last_ack": 240,
    # RFC 4787, REQ-5: at least 2 min, with 5 min recommended. The kernel defaults are 30 s and 120 s.
    "udp_timeout": 120,
    "udp_timeout_stream": 300,
}
