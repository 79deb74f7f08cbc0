"""The operations and values of the control socket. `orch_kernel.packets.wire` describes its packets.

Responses arrive in request order. Every operation is idempotent, so a client can retry after a lost connection. Field
names that end in 6 hold IPv6 addresses, and an empty string means no address.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Annotated, Any, TypeVar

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
#: The field of its response with the process that uses each port. Agents of other versions read it by this name.
PORTS_USED_BY = "holders"
OP_TARGETS_SET = "route_targets_set"
OP_TARGETS_KEEP = "route_targets_keep"
OP_SOURCES_RESERVE = "sources_reserve"
OP_SOURCES_KEEP = "sources_keep"
OP_FORWARDING_SET = "forwarding_set"
OP_HAPROXY = "haproxy"
OP_FLOWS_SETTLE = "flows_settle"
OP_KEY = "encryption_key"
OP_PEERS_SET = "peers_set"
OP_PING = "ping"
OP_STATUS = "status"
OP_STATS = "stats"
OP_RECONCILE = "reconcile"
OP_SHUTDOWN = "shutdown"


T = TypeVar("T")


class ForwardingMode(StrEnum):
    """Whose packets the host forwards."""

    #: `OWN` if orch has turned forwarding on, and otherwise `ALL`.
    AUTO = "auto"
    #: Only those from and to orch's links.
    OWN = "own"
    #: Whatever the host's firewall allows.
    ALL = "all"


class DirectSettings(Value, frozen=True):
    """The driver (``kind``), host interface and mode of a direct network.

    ``parent`` can name a VLAN, as in ``eth0.10``.
    """

    kind: Text
    parent: Text
    mode: Text


class Network(Value, frozen=True):
    """The desired state of a network on this node.

    A network has IPv4 (``subnet``, ``gateway``), IPv6 (``subnet6``, ``gateway6``) or both. The gateway is the router's
    address, and ``mtu`` is in bytes. ``direct`` is set for a macvlan or ipvlan network.

    A network spans nodes unless ``vni`` is 0. Other nodes send its traffic to ``underlay`` on UDP port ``vxlan_port``,
    or only to the next higher port if it is ``encrypted``.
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
    """The desired state of a task. Its interfaces are eth0, eth1 and so on, in the order of ``networks``.

    ``default_network`` carries the default route, and is empty if the task has no networks. Queries for external names
    go to ``resolvers`` from inside the task's namespace, or by default to the node's name servers.
    """

    task_id: Id
    networks: Annotated[tuple[TaskAddress, ...], Meta(max_length=limits.MAX_NETWORKS_PER_TASK)]
    default_network: IdOrEmpty = ""
    resolvers: Annotated[tuple[Text, ...], Meta(max_length=limits.DNS_MAX_SERVERS)] = ()
    #: Services of this stack win when several services share a name.
    stack_id: IdOrEmpty = ""
    #: Whether the task may leave the node only from ports on which nobody else expects clients. A task that sends from
    #: such a port would get a client's next packets as replies. A change applies only to new links.
    confined: bool = False


class Endpoint(Value, frozen=True):
    """A task of a service on any node. ``aliases`` are the task's own names, such as its hostname."""

    task_id: Id
    slot: Annotated[int, Meta(ge=0, le=1 << 31)]
    address: Text
    aliases: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ALIASES)] = ()
    address6: Text = ""


class Remote(Value, frozen=True):
    """The IPv4 or IPv6 address of a remote task, and the underlay address of its node."""

    address: Text
    node: Text
    task_id: IdOrEmpty = ""


class NamedPort(Value, frozen=True):
    """A named port, such as ``http`` in ``_http._tcp.web``. RFC 2782 calls this name the service."""

    name: Text
    protocol: Text
    number: PortNumber


class Service(Value, frozen=True):
    """A service on a network. Without a VIP, its name resolves to all endpoints (dnsrr).

    ``endpoints`` are the tasks that may receive traffic. ``remotes`` are all tasks on other nodes, including those that
    are starting or stopping. The addresses in ``avoided`` get no new VIP connections while other endpoints exist.
    """

    id: Id
    name: Text
    aliases: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ALIASES)] = ()
    vip: Text = ""
    endpoints: Annotated[tuple[Endpoint, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    remotes: Annotated[tuple[Remote, ...], Meta(max_length=2 * limits.MAX_ENDPOINTS)] = ()
    #: Whether any node may forward connections to its tasks. The network then reaches all peers.
    meshed: bool = False
    vip6: Text = ""
    ports: Annotated[tuple[NamedPort, ...], Meta(max_length=limits.MAX_PORTS)] = ()
    avoided: Annotated[tuple[Text, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    stack_id: IdOrEmpty = ""
    #: Whether the network is only shared with the service's stack, which limits its names (see `dns.zone`).
    guest: bool = False
    #: Tasks that are not healthy yet. Only their own names resolve.
    starting: Annotated[tuple[Endpoint, ...], Meta(max_length=limits.MAX_ENDPOINTS)] = ()
    #: Set by the agent with every change, so that it can tell later whether the service is up to date.
    version: Version = 0

    @property
    def task_ids(self) -> set[str]:
        """The IDs of all tasks."""
        return {task.task_id for tasks in (self.endpoints, self.starting, self.remotes) for task in tasks}

    def patched(self, patch: Service, removed: Collection[str]) -> Service:
        """Returns ``patch`` with this service's other tasks added, except for those in ``removed``."""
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
        """The tasks that the service's name leads to.

        Until a task is healthy, those are the ones that have this name as their hostname: their peers know no other.
        """
        if self.endpoints:
            return self.endpoints
        names = {name.lower() for name in (self.name, *self.aliases)}
        return tuple(task for task in self.starting if not names.isdisjoint(map(str.lower, task.aliases)))


def difference(old: Sequence[T], new: Sequence[T]) -> tuple[list[T], list[T]]:
    """Returns the items that were removed and those that were added. Objects that are in both cost very little."""
    # A patched service shares most of its tasks with the previous version. Identity finds those without hashing them.
    before = dict(zip(map(id, old), old, strict=True))
    after = dict(zip(map(id, new), new, strict=True))
    removed = dict.fromkeys(before[key] for key in before.keys() - after.keys())
    added = dict.fromkeys(item for key, item in after.items() if key not in before)
    # An item that was sent again is a new object, but has not changed.
    return [item for item in removed if item not in added], [item for item in added if item not in removed]


class Peer(Value, frozen=True):
    """The underlay address of another node, and its public key in hexadecimal, if it has one."""

    node: Text
    key: Text = ""


def checksum(items: Iterable[object]) -> int:
    """Returns a checksum of protocol values that does not depend on their order. It is 0 if there are none."""
    return zlib.crc32("".join(sorted(map(repr, items))).encode())


class PortTarget(Value, frozen=True):
    """An endpoint of a published port that listens on a port of its own."""

    address: Text
    port: PortNumber


class PublishedPort(Value, frozen=True):
    """A host port that is forwarded to a service.

    An empty ``host_ip`` means all host addresses, and "0.0.0.0" or "::" means all addresses of that family.
    ``endpoints`` holds the task addresses of both families. If ``proxy_protocol`` is 1 or 2, the proxy accepts the
    connections and sends the client's address in a header of that version.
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

    @property
    def key(self) -> tuple[str, str, int]:
        """The port's identity: (host_ip, protocol, published)."""
        return (self.host_ip, self.protocol, self.published)


class RouteTarget(Value, frozen=True):
    """A port of a task to which HAProxy sends requests.

    ``network_id`` and ``address`` locate the task. They may be empty if the target is already known.
    """

    task_id: Id
    port: PortNumber
    network_id: IdOrEmpty = ""
    address: Text = ""

    @property
    def key(self) -> tuple[str, int]:
        """The target's identity: (task_id, port)."""
        return (self.task_id, self.port)


def to_json(value: object) -> Any:
    """Converts protocol values to the dictionaries and tuples that a request holds."""
    return msgspec.to_builtins(value)


def read_attached(response: Mapping[str, object]) -> str:
    """Returns the namespace path from an ``attach`` response."""
    return read(response.get("netns"), str, "attached: netns")
