"""The protocol of the network process's control socket: the names of the operations, and the values that they carry.

`orch_kernel.packets.wire` describes the packet format. Responses arrive in request order. Every operation is
idempotent, so a client can retry after a lost connection. Fields whose names end in 6 contain IPv6 addresses, and an
empty string means no address.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from orch_network import limits
from orch_network.fields import Id, IdOrEmpty, PortNumber, ProxyVersion, Text, Value, Version, read

OP_NETWORK_SET = "network_set"
OP_NETWORK_REMOVE = "network_remove"
OP_SUBNETS_SET = "subnets_set"
OP_VERSION = "version"
OP_ATTACH = "attach"
OP_REATTACH = "reattach"
OP_DETACH = "detach"
OP_FENCE = "fence"
OP_DIGEST = "digest"
OP_SERVICES_KEEP = "services_keep"
OP_SERVICE_PATCH = "service_patch"
OP_SERVICE_REMOVE = "service_remove"
OP_PORTS_SET = "ports_set"
OP_PORTS_KEEP = "ports_keep"
OP_PORT_PATCH = "port_patch"
OP_PORT_REMOVE = "port_remove"
OP_PORTS_TRY = "ports_try"
#: The field of the ``ports_try`` response that names the process using each port. Keep this value, because agents of
#: other versions read the field by this name.
PORTS_USED_BY = "holders"
OP_TARGETS_SET = "route_targets_set"
OP_TARGETS_KEEP = "route_targets_keep"
OP_SOURCES_RESERVE = "sources_reserve"
OP_SOURCES_KEEP = "sources_keep"
OP_FORWARDING_SET = "forwarding_set"
OP_FIREWALL_SET = "firewall_set"
OP_NODES_ADMIT = "nodes_admit"
OP_HAPROXY = "haproxy"
OP_FLOWS_SETTLE = "flows_settle"
OP_KEY = "encryption_key"
OP_PEERS_SET = "peers_set"
OP_PING = "ping"
OP_STATUS = "status"
OP_STATS = "stats"
OP_RECONCILE = "reconcile"
OP_SHUTDOWN = "shutdown"


class ForwardingMode(StrEnum):
    """The operator's choice of which packets the host may forward: only orch's own, or all."""

    #: If it was orch that turned IP forwarding on, behaves as `OWN`, but also forwards the connections whose addresses
    #: another program translates, such as those of Docker's containers. Otherwise it behaves as `ALL`.
    AUTO = "auto"
    #: The host forwards only packets from and to orch's links.
    OWN = "own"
    #: The host forwards whatever its firewall allows.
    ALL = "all"


class DirectSettings(Value, frozen=True):
    """The settings of a direct network, which attaches tasks to the LAN of a host interface.

    ``kind`` is the driver, macvlan or ipvlan, and ``mode`` is that driver's mode. ``parent`` is the host interface, and
    can name a VLAN, as in ``eth0.10``.
    """

    kind: Text
    parent: Text
    mode: Text


class Network(Value, frozen=True):
    """The desired state of a network on this node.

    A network has IPv4 (``subnet``, ``gateway``), IPv6 (``subnet6``, ``gateway6``) or both. The gateway is the router's
    address, and ``mtu`` is in bytes. Tasks cannot open connections out of an ``internal`` network. ``direct`` is set
    for a macvlan or ipvlan network.

    A network spans nodes unless ``vni`` is 0. Other nodes send its traffic to this node's address ``underlay``, on UDP
    port ``vxlan_port``. If the network is ``encrypted``, they use WireGuard on the next higher port instead.
    """

    id: Id
    name: Text
    subnet: Text
    gateway: Text
    internal: bool = False
    mtu: Annotated[int, Meta(ge=limits.MIN_MTU, le=limits.MAX_MTU)] = 1500
    vni: Annotated[int, Meta(ge=0, le=limits.MAX_VNI)] = 0
    underlay: Text = ""
    vxlan_port: Annotated[int, Meta(ge=1, le=65534)] = limits.VXLAN_PORT
    subnet6: Text = ""
    gateway6: Text = ""
    direct: DirectSettings | None = None
    encrypted: bool = False
    #: IPv4 subnets that were added when the network became full. They share ``gateway``.
    extra_subnets: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_EXTRA_SUBNETS)] = ()
    #: Whether tasks may connect to `limits.METADATA_ADDRESSES`.
    cloud_metadata: bool = False
    #: Whether tasks are kept from reaching each other and from resolving the network's names.
    isolated: bool = False

    @property
    def wireguard_port(self) -> int:
        """The UDP port for encrypted traffic between nodes."""
        return self.vxlan_port + 1


class TaskAddress(Value, frozen=True):
    """A task's addresses in one network, one per family that the network has."""

    network_id: Id
    address: Text
    address6: Text = ""


class Task(Value, frozen=True):
    """The desired network configuration of a task on this node.

    The task's interfaces are eth0, eth1 and so on, in the order of ``networks``. ``default_network`` carries the
    default route, and is empty if the task has no networks. DNS queries for external names go to ``resolvers`` from
    inside the task's namespace, or by default to the node's name servers.
    """

    task_id: Id
    networks: Annotated[tuple[TaskAddress, ...], Meta(max_length=limits.MAX_NETWORKS_PER_TASK)]
    default_network: IdOrEmpty = ""
    resolvers: Annotated[tuple[Text, ...], Meta(max_length=limits.DNS_MAX_SERVERS)] = ()
    #: The ID of the task's stack. When several services share a DNS name, the services of this stack take precedence.
    stack_id: IdOrEmpty = ""
    #: Whether the task's traffic may leave the node only from high source ports, on which nobody else expects clients.
    #: This is set for the tasks of teams. A task that sent from a server's port would receive a client's next packets
    #: as replies. A change applies only to new links.
    confined: bool = False


class Endpoint(Value, frozen=True):
    """One task of a service, on any node, with the addresses and names that DNS and load balancing need.

    ``slot`` is the replica's number, or 0 if it has none. ``aliases`` are the task's own DNS names, such as its
    hostname.
    """

    task_id: Id
    slot: Annotated[int, Meta(ge=0, le=1 << 31)]
    address: Text
    aliases: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ALIASES)] = ()
    address6: Text = ""


class Remote(Value, frozen=True):
    """The location of a task on another node: one of the task's addresses, and the underlay address of its node."""

    address: Text
    node: Text
    task_id: IdOrEmpty = ""


class NamedPort(Value, frozen=True):
    """A port of a service that has a name for SRV lookups, such as ``http`` in ``_http._tcp.web``.

    RFC 2782 calls this name the service.
    """

    name: Text
    protocol: Text
    number: PortNumber


class Service(Value, frozen=True):
    """The desired state of a service on one network: its DNS names, its VIP and its tasks.

    Without a VIP, the service's name resolves to all its endpoints (dnsrr). ``endpoints`` are the tasks that may
    receive traffic. ``remotes`` are all tasks on other nodes, including tasks that are starting or stopping. The
    addresses in ``avoided`` get no new connections through the VIP while other endpoints exist.
    """

    id: Id
    name: Text
    aliases: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ALIASES)] = ()
    vip: Text = ""
    endpoints: Annotated[tuple[Endpoint, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    remotes: Annotated[tuple[Remote, ...], Meta(max_length=2 * limits.MAX_ENDPOINTS)] = ()
    #: Whether any node may forward connections to the service's tasks, for the routing mesh or for routes. The overlay
    #: must then reach all other nodes.
    meshed: bool = False
    vip6: Text = ""
    ports: Annotated[tuple[NamedPort, ...], Meta(max_length=limits.MAX_PORTS)] = ()
    avoided: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    stack_id: IdOrEmpty = ""
    #: Whether the network is merely shared with the service's stack. This limits the DNS names by which other stacks
    #: resolve the service (see `dns.zone`).
    guest: bool = False
    #: The tasks that are not healthy yet. `dns.zone` says which names resolve to them.
    starting: Annotated[tuple[Endpoint, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    #: A number that the agent sets with every change, so that it can tell later whether this copy is up to date.
    version: Version = 0

    @property
    def task_ids(self) -> set[str]:
        """The IDs of all the service's tasks on this network, whether healthy, starting or remote."""
        return {task.task_id for tasks in (self.endpoints, self.starting, self.remotes) for task in tasks}

    def patched(self, patch: Service, removed: Collection[str]) -> Service:
        """Applies an incremental update to this service, and returns the updated service.

        The result has the settings and the tasks of ``patch``. It also keeps this service's other tasks, except for the
        task IDs in ``removed``.
        """
        gone = patch.task_ids.union(removed)
        endpoints = [task for task in self.endpoints if task.task_id not in gone]
        starting = [task for task in self.starting if task.task_id not in gone]
        remotes = [task for task in self.remotes if task.task_id not in gone]
        avoided = []
        if self.avoided:
            kept = {text for task in endpoints for text in (task.address, task.address6)}
            avoided = [text for text in self.avoided if text in kept]
        return replace(
            patch,
            endpoints=(*endpoints, *patch.endpoints),
            starting=(*starting, *patch.starting),
            remotes=(*remotes, *patch.remotes),
            avoided=(*avoided, *patch.avoided),
        )

    @property
    def backends(self) -> tuple[Endpoint, ...]:
        """The tasks that receive the traffic for the service's name, which are normally its healthy endpoints.

        While no task is healthy, they are the starting tasks. Such a task may become healthy only after a peer, or a
        job that initialises it, has connected by that name.
        """
        return self.endpoints or self.starting


def difference[T](old: Sequence[T], new: Sequence[T]) -> tuple[list[T], list[T]]:
    """Compares two sequences, and returns (the items only in ``old``, the items only in ``new``).

    The comparison is fast for items that are the same object in both sequences.
    """
    # A patched service shares most of its task objects with the service that it replaces. Comparing by identity finds
    # these tasks without hashing them.
    before = dict(zip(map(id, old), old, strict=True))
    after = dict(zip(map(id, new), new, strict=True))
    removed = dict.fromkeys(before[key] for key in before.keys() - after.keys())
    added = dict.fromkeys(item for key, item in after.items() if key not in before)
    # An item that was sent again is a new object, but has not changed.
    return [item for item in removed if item not in added], [item for item in added if item not in removed]


class Peer(Value, frozen=True):
    """Another node: its underlay address, and its WireGuard public key in hexadecimal, or "" if it has none."""

    node: Text
    key: Text = ""


def checksum(items: Iterable[object]) -> int:
    """Returns a checksum of protocol values that does not depend on their order. It is 0 if there are none."""
    return zlib.crc32("".join(sorted(map(repr, items))).encode())


class PortTarget(Value, frozen=True):
    """Overrides the target port of a published port for one endpoint, whose task listens on a different port."""

    address: Text
    port: PortNumber


class PublishedPort(Value, frozen=True):
    """A host port that is forwarded to the tasks of a service.

    An empty ``host_ip`` means all host addresses, and "0.0.0.0" or "::" means all addresses of that family.
    ``endpoints`` has the task addresses of both families. The tasks listen on the port ``target``, except for those
    listed in ``other_targets``. If ``proxy_protocol`` is 1 or 2, the port proxy accepts the connections and sends the
    client's address in a PROXY protocol header of that version. With ``prefers_ipv4``, the port proxy relays
    the connections of IPv6 clients to the tasks' IPv4 addresses, even if the network has IPv6.
    """

    protocol: Text
    published: PortNumber
    network_id: Id
    service_id: Id
    target: PortNumber
    host_ip: Text = ""
    endpoints: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    proxy_protocol: ProxyVersion = 0
    other_targets: Annotated[tuple[PortTarget, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    prefers_ipv4: bool = False

    @property
    def key(self) -> tuple[str, str, int]:
        """The tuple (host_ip, protocol, published), which identifies the published port on a node."""
        return (self.host_ip, self.protocol, self.published)


class RouteTarget(Value, frozen=True):
    """A port of a task to which HAProxy sends the requests of a route.

    ``network_id`` and ``address`` say where the task is. They may be empty if the network process already knows the
    target.
    """

    task_id: Id
    port: PortNumber
    network_id: IdOrEmpty = ""
    address: Text = ""

    @property
    def key(self) -> tuple[str, int]:
        """The tuple (task_id, port), which identifies the target among the route targets of a service."""
        return (self.task_id, self.port)


def to_json(value: object) -> Any:
    """Converts a protocol value, such as a `Network` or a `Task`, to built-in types that can be encoded as JSON."""
    return msgspec.to_builtins(value)


def read_attached(response: Mapping[str, object]) -> str:
    """Returns the path of the task's network namespace from the response to an ``attach`` request."""
    return read(response.get("netns"), str, "attached: netns")
