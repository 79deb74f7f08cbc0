"""The control socket protocol: operations, values and encoding.

Each SOCK_SEQPACKET packet holds one JSON object of at most `limits.MAX_MESSAGE_BYTES`::

    -> {"seq": 7, "op": "attach", "task": {…}}
    <- {"seq": 7, "ok": {…}}                                  or
    <- {"seq": 7, "error": {"kind": "conflict", "message": "…"}}

Responses arrive in request order. Every operation is idempotent, so a client can retry after a lost connection. Field
names that end in 6 hold IPv6 addresses, and an empty string means no address.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, is_dataclass, replace
from itertools import filterfalse
from typing import Any, TypeVar

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, parse_address, parse_subnet
from orch_network.direct_settings import DirectSettings, read_direct_settings
from orch_network.errors import BY_KIND, InvalidRequest, NetworkError
from orch_network.fields import Fields

OP_NETWORK_SET = "network_set"
OP_NETWORK_REMOVE = "network_remove"
OP_SUBNETS_SET = "subnets_set"
OP_VERSION = "version"
OP_ATTACH = "attach"
OP_REATTACH = "reattach"
OP_DETACH = "detach"
OP_DIGEST = "digest"
OP_SERVICES_KEEP = "services_keep"
OP_SERVICE_PATCH = "service_patch"
OP_SERVICE_REMOVE = "service_remove"
OP_PORTS_SET = "ports_set"
OP_PORTS_KEEP = "ports_keep"
OP_PORT_PATCH = "port_patch"
OP_PORT_REMOVE = "port_remove"
OP_PORTS_TRY = "ports_try"
OP_TARGETS_SET = "route_targets_set"
OP_TARGETS_KEEP = "route_targets_keep"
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
_KEY = re.compile("([0-9a-f]{64})?")


@dataclass(frozen=True, slots=True)
class Network:
    """The desired state of a network on this node.

    A network has IPv4 (``subnet``, ``gateway``), IPv6 (``subnet6``, ``gateway6``) or both. The gateway is the router's
    address, and ``mtu`` is in bytes. ``wire`` is the parent interface of a macvlan or ipvlan network.

    A network spans nodes unless ``vni`` is 0. Other nodes send its traffic to ``underlay`` on UDP port ``vxlan_port``,
    or only to the next higher port if it is ``encrypted``.
    """

    id: str
    name: str
    subnet: str
    gateway: str
    internal: bool = False
    mtu: int = 1500
    vni: int = 0
    underlay: str = ""
    vxlan_port: int = limits.VXLAN_PORT
    subnet6: str = ""
    gateway6: str = ""
    wire: DirectSettings | None = None
    encrypted: bool = False
    #: IPv4 subnets that were added when the network became full. They share ``gateway``.
    extra_subnets: tuple[str, ...] = ()
    #: Whether tasks may connect to `limits.METADATA_ADDRESSES`.
    cloud_metadata: bool = False
    #: Whether tasks are kept from reaching each other and from resolving the network's names.
    isolated: bool = False


def _read_extra_subnet(value: object, where: str) -> str:
    parse_subnet(str(value), where)
    return str(value)


def read_network(value: object, where: str = "network") -> Network:
    """Parses and validates a network."""
    fields = Fields(value, where)
    network = Network(
        id=fields.identifier("id"),
        name=fields.name("name"),
        subnet=fields.text("subnet", ""),
        gateway=fields.text("gateway", ""),
        internal=fields.boolean("internal", default=False),
        mtu=fields.integer("mtu", limits.MIN_MTU, limits.MAX_MTU, 1500),
        vni=fields.integer("vni", 0, limits.MAX_VNI, 0),
        underlay=fields.text("underlay", ""),
        vxlan_port=fields.integer("vxlan_port", 1, 65535, limits.VXLAN_PORT),
        subnet6=fields.text("subnet6", ""),
        gateway6=fields.text("gateway6", ""),
        wire=fields.value("wire", read_direct_settings, None),
        encrypted=fields.boolean("encrypted", default=False),
        extra_subnets=fields.objects("extra_subnets", limits.MAX_EXTRA_SUBNETS, _read_extra_subnet, ()),
        cloud_metadata=fields.boolean("cloud_metadata", default=False),
        isolated=fields.boolean("isolated", default=False),
    )
    fields.done()
    if not network.subnet and not network.subnet6:
        raise InvalidRequest(f"{where}: {network.name} has neither subnet nor subnet6; set at least one")
    for family in (IPV4, IPV6):
        subnet_text = family.pick(network.subnet, network.subnet6)
        gateway_text = family.pick(network.gateway, network.gateway6)
        if subnet_text or gateway_text:
            subnet = parse_subnet(subnet_text, f"{where}: subnet", family)
            gateway = parse_address(gateway_text, f"{where}: gateway", family)
            if gateway not in subnet or gateway == subnet.network:
                raise InvalidRequest(f"{where}: gateway {gateway_text} is not a host address of {subnet_text}")
    if network.subnet6 and network.mtu < limits.MIN_IPV6_MTU:
        raise InvalidRequest(f"{where}: mtu {network.mtu} is too small for IPv6, which needs {limits.MIN_IPV6_MTU}")
    if network.vni:
        parse_address(network.underlay, f"{where}: underlay")
    return network


@dataclass(frozen=True, slots=True)
class TaskAddress:
    """A task's addresses in one network, one per family that the network has."""

    network_id: str
    address: str
    address6: str = ""


@dataclass(frozen=True, slots=True)
class Task:
    """The desired state of a task. Its interfaces are eth0, eth1 and so on, in the order of ``networks``.

    ``default_network`` carries the default route, and is empty if the task has no networks. Queries for external names
    go to ``resolvers`` from inside the task's namespace, or by default to the node's name servers.
    """

    task_id: str
    networks: tuple[TaskAddress, ...] = ()
    default_network: str = ""
    resolvers: tuple[str, ...] = ()
    #: Services of this stack win when several services share a name.
    stack_id: str = ""


def _read_task_address(value: object, where: str) -> TaskAddress:
    fields = Fields(value, where)
    address = TaskAddress(
        network_id=fields.identifier("network_id"),
        address=fields.text("address", ""),
        address6=fields.text("address6", ""),
    )
    fields.done()
    _check_addresses(address.address, address.address6, where)
    return address


def _check_addresses(address: str, address6: str, where: str) -> None:
    """Checks that at least one address is set and that each is in the right family."""
    if address or not address6:
        parse_address(address, f"{where}: address", IPV4)
    if address6:
        parse_address(address6, f"{where}: address6", IPV6)


def _read_resolver(value: object, where: str) -> str:
    text = str(value)
    parse_address(text, where)
    if text == limits.DNS_ADDRESS:
        raise InvalidRequest(f"{where}: {text} is the address of the built-in DNS server; use another server")
    return text


def read_task(value: object, where: str = "task") -> Task:
    """Parses and validates a task. ``default_network`` defaults to the first network."""
    fields = Fields(value, where)
    task_id = fields.identifier("task_id")
    networks = fields.objects("networks", limits.MAX_NETWORKS_PER_TASK, _read_task_address)
    default_network = fields.optional_identifier("default_network") or (networks[0].network_id if networks else "")
    resolvers = fields.objects("resolvers", limits.DNS_MAX_SERVERS, _read_resolver, ())
    stack_id = fields.optional_identifier("stack_id")
    fields.done()
    ids = [network.network_id for network in networks]
    if len(set(ids)) != len(ids):
        raise InvalidRequest(f"{where}: task {task_id} lists a network twice; use one entry per network")
    if default_network and default_network not in ids:
        raise InvalidRequest(f"{where}: default_network {default_network} is not among the networks of task {task_id}")
    return Task(task_id, networks, default_network, resolvers, stack_id)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A task of a service on any node. ``aliases`` are the task's own names, such as its hostname."""

    task_id: str
    slot: int
    address: str
    aliases: tuple[str, ...] = ()
    address6: str = ""


@dataclass(frozen=True, slots=True)
class Remote:
    """The IPv4 or IPv6 address of a remote task, and the underlay address of its node."""

    address: str
    node: str
    task_id: str = ""


@dataclass(frozen=True, slots=True)
class NamedPort:
    """A named port, such as ``http`` in ``_http._tcp.web``. RFC 2782 calls this name the service."""

    name: str
    protocol: str
    number: int


@dataclass(frozen=True, slots=True)
class Service:
    """A service on a network. Without a VIP, its name resolves to all endpoints (dnsrr).

    ``endpoints`` are the tasks that may receive traffic. ``remotes`` are all tasks on other nodes, including those that
    are starting or stopping. The addresses in ``avoided`` get no new VIP connections while other endpoints exist.
    """

    id: str
    name: str
    aliases: tuple[str, ...] = ()
    vip: str = ""
    endpoints: tuple[Endpoint, ...] = ()
    remotes: tuple[Remote, ...] = ()
    #: Whether any node may forward connections to its tasks. The network then reaches all peers.
    meshed: bool = False
    vip6: str = ""
    ports: tuple[NamedPort, ...] = ()
    avoided: tuple[str, ...] = ()
    stack_id: str = ""
    #: Whether the network is only shared with the service's stack, which limits its names (see `dns.zone`).
    guest: bool = False
    #: Tasks that are not healthy yet. Only their own names resolve.
    starting: tuple[Endpoint, ...] = ()
    #: Set by the agent with every change, so that it can tell later whether the service is up to date.
    version: int = 0

    @property
    def task_ids(self) -> set[str]:
        """The IDs of all tasks."""
        return {task.task_id for tasks in (self.endpoints, self.starting, self.remotes) for task in tasks}

    def patched(self, patch: Service, removed: Collection[str]) -> Service:
        """Returns ``patch`` with this service's other tasks added, except for those in ``removed``."""
        gone = patch.task_ids.union(removed)
        endpoints = [task for task in self.endpoints if task.task_id not in gone]
        kept = {text for task in endpoints for text in (task.address, task.address6)} if self.avoided else ()
        return replace(
            patch,
            endpoints=(*endpoints, *patch.endpoints),
            starting=(*[task for task in self.starting if task.task_id not in gone], *patch.starting),
            remotes=(*[task for task in self.remotes if task.task_id not in gone], *patch.remotes),
            avoided=(*[text for text in self.avoided if text in kept], *patch.avoided),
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
    before, after = (dict(zip(map(id, items), items, strict=True)) for items in (old, new))
    removed = dict.fromkeys(before[key] for key in before.keys() - after.keys())
    added = dict.fromkeys(map(after.__getitem__, filterfalse(before.__contains__, after)))
    return [item for item in removed if item not in added], [item for item in added if item not in removed]


def _read_endpoint(value: object, where: str) -> Endpoint:
    fields = Fields(value, where)
    endpoint = Endpoint(
        task_id=fields.identifier("task_id"),
        slot=fields.integer("slot", 0, 1 << 31, 0),
        address=fields.text("address", ""),
        aliases=fields.names("aliases", limits.MAX_ALIASES),
        address6=fields.text("address6", ""),
    )
    fields.done()
    _check_addresses(endpoint.address, endpoint.address6, where)
    return endpoint


def _read_remote(value: object, where: str) -> Remote:
    fields = Fields(value, where)
    remote = Remote(fields.text("address"), fields.text("node"), fields.optional_identifier("task_id"))
    fields.done()
    parse_address(remote.address, f"{where}: address")
    parse_address(remote.node, f"{where}: node")
    return remote


def _read_named_port(value: object, where: str) -> NamedPort:
    fields = Fields(value, where)
    port = NamedPort(fields.name("name"), fields.text("protocol"), fields.integer("number", 1, 65535))
    fields.done()
    return port


@dataclass(frozen=True, slots=True)
class Peer:
    """The underlay address of another node, and its public key in hexadecimal, if it has one."""

    node: str
    key: str = ""


def read_peer(value: object, where: str = "peer") -> Peer:
    """Parses and validates a peer."""
    fields = Fields(value, where)
    peer = Peer(fields.text("node"), fields.text("key", ""))
    fields.done()
    parse_address(peer.node, f"{where}: node")
    if not _KEY.fullmatch(peer.key):
        raise InvalidRequest(f"{where}: key must be 64 hexadecimal digits")
    return peer


def checksum(items: Iterable[object]) -> int:
    """Returns a checksum of protocol values that does not depend on their order. It is 0 if there are none."""
    return zlib.crc32("".join(sorted(map(repr, items))).encode())


def read_service(value: object, where: str = "service") -> Service:
    """Parses and validates a service."""
    fields = Fields(value, where)
    service = Service(
        id=fields.identifier("id"),
        name=fields.name("name"),
        aliases=fields.names("aliases", limits.MAX_ALIASES),
        vip=fields.text("vip", ""),
        endpoints=fields.objects("endpoints", limits.MAX_ENDPOINTS, _read_endpoint),
        remotes=fields.objects("remotes", 2 * limits.MAX_ENDPOINTS, _read_remote),
        meshed=fields.boolean("meshed", default=False),
        ports=fields.objects("ports", limits.MAX_PORTS, _read_named_port, ()),
        vip6=fields.text("vip6", ""),
        avoided=fields.objects("avoided", limits.MAX_ENDPOINTS, read_address, ()),
        stack_id=fields.optional_identifier("stack_id"),
        guest=fields.boolean("guest", default=False),
        starting=fields.objects("starting", limits.MAX_ENDPOINTS, _read_endpoint, ()),
        version=fields.integer("version", 0, limits.MAX_VERSION, 0),
    )
    fields.done()
    if service.vip or service.vip6:
        _check_addresses(service.vip, service.vip6, f"{where}: vip")
    return service


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A host port that is forwarded to a service.

    An empty ``host_ip`` means all host addresses, and "0.0.0.0" or "::" means all addresses of that family.
    ``endpoints`` holds the task addresses of both families. If ``proxy_protocol`` is 1 or 2, the proxy accepts the
    connections and sends the client's address in a header of that version.
    """

    protocol: str
    published: int
    network_id: str
    service_id: str
    target: int
    host_ip: str = ""
    endpoints: tuple[str, ...] = ()
    proxy_protocol: int = 0

    @property
    def key(self) -> tuple[str, str, int]:
        """The port's identity: (host_ip, protocol, published)."""
        return (self.host_ip, self.protocol, self.published)


def read_port(value: object, where: str = "port") -> PublishedPort:
    """Parses and validates a published port."""
    fields = Fields(value, where)
    port = PublishedPort(
        protocol=fields.text("protocol"),
        published=fields.integer("published", 1, 65535),
        network_id=fields.identifier("network_id"),
        service_id=fields.identifier("service_id"),
        target=fields.integer("target", 1, 65535),
        host_ip=fields.text("host_ip", ""),
        endpoints=fields.objects("endpoints", limits.MAX_ENDPOINTS, read_address),
        proxy_protocol=fields.integer("proxy_protocol", 0, 2, 0),
    )
    fields.done()
    if port.protocol not in ("tcp", "udp", "sctp"):
        raise InvalidRequest(f"{where}: protocol {port.protocol!r} cannot be published; use tcp, udp or sctp")
    if port.proxy_protocol and port.protocol != "tcp":
        raise InvalidRequest(f"{where}: the PROXY protocol requires tcp, not {port.protocol}")
    if port.host_ip:
        parse_address(port.host_ip, f"{where}: host_ip")
    return port


def read_port_key(value: object, where: str = "port") -> tuple[str, str, int]:
    """Parses and validates a ``PublishedPort.key``."""
    fields = Fields(value, where)
    key = (fields.text("host_ip", ""), fields.text("protocol"), fields.integer("published", 1, 65535))
    fields.done()
    if key[0]:
        parse_address(key[0], f"{where}: host_ip")
    return key


@dataclass(frozen=True, slots=True)
class RouteTarget:
    """A port of a task to which HAProxy sends requests.

    ``network_id`` and ``address`` locate the task. They may be empty if the target is already known.
    """

    task_id: str
    port: int
    network_id: str = ""
    address: str = ""

    @property
    def key(self) -> tuple[str, int]:
        """The target's identity: (task_id, port)."""
        return (self.task_id, self.port)


def read_route_target(value: object, where: str = "target") -> RouteTarget:
    """Parses and validates a route's target."""
    fields = Fields(value, where)
    target = RouteTarget(
        task_id=fields.identifier("task_id"),
        port=fields.integer("port", 1, 65535),
        network_id=fields.optional_identifier("network_id"),
        address=fields.text("address", ""),
    )
    fields.done()
    if target.network_id:
        parse_address(target.address, f"{where}: address")
    return target


def read_address(value: object, where: str) -> str:
    """Validates an address of either family."""
    if not isinstance(value, str):
        raise InvalidRequest(f"{where}: must be an address")
    parse_address(value, where)
    return value


# ---- packets -------------------------------------------------------------------------------------------------------
_FIELD_NAMES: dict[type, tuple[str, ...]] = {}


def fields_of(value: Any) -> dict[str, Any]:
    """Returns the fields of a dataclass, or raises TypeError. Suitable as the ``default`` of a JSON encoder."""
    names = _FIELD_NAMES.get(type(value))
    if names is None:
        if not is_dataclass(value):
            raise TypeError(f"{type(value).__name__} is not a protocol value")
        names = _FIELD_NAMES[type(value)] = tuple(value.__dataclass_fields__)
    return {name: getattr(value, name) for name in names}


def to_json(value: Any) -> Any:
    """Converts a protocol value to dicts and lists, five times faster than ``dataclasses.asdict``."""
    if isinstance(value, tuple):
        return [to_json(item) for item in value]
    if value is None or isinstance(value, str | int | float | list | dict):
        return value
    return {name: to_json(item) for name, item in fields_of(value).items()}


def encode(message: Mapping[str, object]) -> bytes:
    """Encodes a packet. Raises InvalidRequest if it exceeds the size limit."""
    data = json.dumps(message, separators=(",", ":"), ensure_ascii=False).encode()
    if len(data) > limits.MAX_MESSAGE_BYTES:
        raise InvalidRequest(f"a message of {len(data)} bytes exceeds {limits.MAX_MESSAGE_BYTES}; send it in parts")
    return data


def decode(data: bytes) -> dict[str, Any]:
    """Decodes a packet. Raises InvalidRequest unless it is a JSON object."""
    try:
        message = json.loads(data)
    except (ValueError, RecursionError) as failure:
        raise InvalidRequest(f"a packet is not JSON: {failure}") from failure
    if not isinstance(message, dict):
        raise InvalidRequest("a packet must contain one JSON object")
    return message


def request(seq: int, op: str, **arguments: object) -> bytes:
    """Encodes a request."""
    return encode({"seq": seq, "op": op, **arguments})


def read_response(message: Mapping[str, Any]) -> Any:
    """Returns the ``ok`` field of a response, or raises the error that it reports."""
    if "error" in message:
        error = message["error"]
        raise BY_KIND.get(error.get("kind", ""), NetworkError)(error.get("message", "unknown failure"))
    return message.get("ok")


def read_attached(value: object) -> str:
    """Returns the namespace path from an ``attach`` response."""
    return Fields(value, "attached").text("netns")
