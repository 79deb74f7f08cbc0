"""Limits and constants of the network process."""

from __future__ import annotations

from typing import Final

#: The number of load balancer slots per VIP or published port. Each new connection goes to the backend in a random
#: slot. 120 slots divide evenly among 1-6, 8, 10, 12, 15 or 20 backends. With 7 backends, shares differ by 6%.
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
#: The maximum number of addresses of all nodes. A node has an advertised address and a data-path address.
MAX_NODE_ADDRESSES: Final = 2 * (MAX_PEERS + 1)
#: The largest version number of a service. The agent starts counting at a random number of 62 bits.
MAX_VERSION: Final = (1 << 63) - 1
#: The maximum number of interfaces that a node reports to the manager. A hypervisor can have hundreds.
MAX_REPORTED_LINKS: Final = 64
MAX_VNI: Final = (1 << 24) - 1
#: The standard UDP port of VXLAN (RFC 7348).
VXLAN_PORT: Final = 4789
MAX_ALIASES: Final = 64
MAX_PORTS: Final = 8192
#: The maximum number of task ports that HAProxy can reach. Each needs a port on a router. With this limit half of those
#: ports stay free, so a released port is not reused soon.
MAX_ROUTE_TARGETS: Final = 32_000
MAX_USER_ID: Final = (1 << 32) - 2
MIN_MTU, MAX_MTU = 576, 65535
#: The minimum MTU for IPv6 (RFC 8200). The kernel disables IPv6 on links with a smaller MTU.
MIN_IPV6_MTU: Final = 1280

RECONCILE_EVERY_S: Final = 30.0
#: Minimum time between two checks of the node's tables while the host's firewall keeps changing.
FIREWALL_CHECK_INTERVAL_S: Final = 0.1
#: The number of task namespaces that are created in advance: this many without a link, plus this many for each of
#: ``POOL_NETWORKS``. Each uses about 100 kB of kernel memory and saves 0.8 ms when a container starts.
POOL_SIZE: Final = 8
#: The number of recently used networks that get prelinked namespaces.
POOL_NETWORKS: Final = 2

DNS_ADDRESS: Final = "127.0.0.11"
#: The TTL of local DNS records. It is short, because task addresses change often and a lookup takes only 20
#: microseconds.
DNS_TTL_S: Final = 5
#: The maximum number of forwarded queries in flight across all tasks. `dns.shares` divides this limit, and also
#: `DNS_MAX_TCP`, fairly among the stacks.
DNS_MAX_IN_FLIGHT: Final = 1024
#: The maximum number of forwarded queries in flight for one task, so that it cannot exhaust the shared limit.
DNS_MAX_IN_FLIGHT_PER_TASK: Final = 256
#: The size of the socket buffer for a task's queued queries. A dropped query delays the client by five seconds.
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
#: The MAC of every task's next hop. It is locally administered, and the same on every router, so that a task's
#: neighbour entry never changes.
GATEWAY_MAC: Final = bytes.fromhex("026f72636801")
UPLINK_POOL: Final = bytes((169, 254, 64, 0))
#: The prefix length of the IPv4 pool from which uplinks get their link-local /29 subnets. The pool is 169.254.64.0 -
#: 169.254.127.255, which avoids the cloud metadata address 169.254.169.254.
UPLINK_PREFIX_LENGTH: Final = 18
UPLINK_POOL6: Final = bytes.fromhex("fd6f726368010000" + 8 * "00")
#: The prefix length of the IPv6 pool from which uplinks get their /125 subnets. The pool has unique local addresses
#: (RFC 4193), because link-local addresses are not forwarded.
UPLINK_PREFIX_LENGTH6: Final = 64
#: The cloud metadata addresses, which serve a node's credentials: the common IPv4 address, and the IPv6 addresses used
#: by AWS and Google.
METADATA_ADDRESSES: Final = ("169.254.169.254", "fd00:ec2::254", "fd20:ce::254")
#: The prefix of node aliases. On an IPv6 network, the node with IPv4 address a.b.c.d appears as
#: fd6f:7263:6802::a.b.c.d.
NODE_ALIAS_PREFIX6: Final = bytes.fromhex("fd6f726368020000" + 4 * "00")

#: The name of orch's nftables table in the host, router and task namespaces. The table is in family ip, and also in ip6
#: if needed.
TABLE: Final = "orch"
#: The node table's chain for the operator's own rules; never changed by orch.
USER_CHAIN: Final = "user"
#: The bit of the packet mark that orch's table sets on the packets that may pass the host's own firewall.
FIREWALL_MARK: Final = 0x10000000
#: The name prefix of the node's end of an uplink.
UPLINK_PREFIX: Final = "orn-"
#: The node's end of the temporary link from which a network check probes the host's firewall.
PROBE_LINK: Final = "orp-probe"
#: The name prefix of the link to a playground on the same host.
PLAYGROUND_PREFIX: Final = "orb-"
#: The interface name of the router's end of its uplink.
ROUTER_UPLINK: Final = "up0"
#: The interface name of the router's VXLAN device.
OVERLAY_LINK: Final = "vx0"
#: The name prefix of the router's end of a task link.
TASK_LINK_PREFIX: Final = "t-"
#: The proxy's configuration directory, relative to the root of the network process.
PROXY_DIRECTORY: Final = "proxy"
#: How long the old proxy keeps serving established connections after an upgrade.
PROXY_DRAIN_S: Final = 3600.0
#: The name under which the container shim (keeper) runs the port proxy.
PROXY_PROCESS: Final = "proxy"
#: The name under which the container shim runs HAProxy.
HAPROXY_PROCESS: Final = "haproxy"
#: The name under which the container shim runs the network process.
NETWORK_PROCESS: Final = "network"

#: The minimum conntrack timeouts, which say how long an idle flow keeps its NAT mapping. The keys are sysctl names
#: without ``nf_conntrack_``.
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
