"""Chooses subnets, and checks that a request's subnets and static addresses are available before it is stored.

Concurrent deploys can still conflict later, in the allocator. Their tasks then wait and report the reason.
"""

import hashlib
import ipaddress
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from typing import Final

from orch_manager.ipam.addresses import (
    Address,
    AllocationError,
    check_subnet,
    choose_subnet,
    host_subnet,
)
from orch_manager.state import task_states
from orch_manager.state.containers import is_stopped_container
from orch_manager.state.reconcile_errors import tolerate
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.network import features
from orch_model.network.host_routes import Subnet, nodes_by_route
from orch_model.network.ingress import ingress_network, uses_ingress
from orch_model.network.published_ports import is_interface_name
from orch_model.services.modes import mention, most_tasks, routes_to_tasks
from orch_model.services.revisions import has_fallback
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NetworkSpec, ServiceSpec
from orch_proto.types_pb2 import IpamPool, NetworkAttachmentConfig, PortConfig, PortProtocol
from orch_support.text import counted

IPV4: Final = 4
IPV6: Final = 6
#: Protocols that nodes cannot proxy between IPv4 and IPv6. Only TCP is proxied.
_NOT_PROXIED: Final = (PortProtocol.PORT_PROTOCOL_UDP, PortProtocol.PORT_PROTOCOL_SCTP)


def host_addresses(reader: StoreReader) -> list[str]:
    """Returns the IP addresses of all nodes. A subnet that covered a node's address would make the node unreachable."""
    texts = {text for node in reader.all(Node) for text in (node.status.address, node.description.data_path_address)}
    return sorted({str(subnet.network_address) for subnet in map(host_subnet, texts) if subnet})


def pools_of(cluster: Cluster, version: int) -> tuple[list[str], int]:
    """Returns the cluster's address pools for an IP version, and the prefix length of their subnets."""
    pools = [text for text in cluster.spec.network.address_pools if ipaddress.ip_network(text).version == version]
    if version == IPV6:
        return pools or [unique_local_pool(cluster.id)], defaults.SUBNET_PREFIX_LENGTH_IPV6
    return (
        pools or [defaults.ADDRESS_POOL],
        cluster.spec.network.subnet_prefix_length or defaults.SUBNET_PREFIX_LENGTH,
    )


def automatic_subnet(reader: StoreReader, version: int, used: Sequence[Subnet], preferred_length: int = 0) -> Subnet:
    """Chooses a subnet from the cluster's pools that overlaps no network and no address or route of any node.

    If the nodes' routes cover all pools, the routes of the workers that cover the most addresses are ignored, so that
    one compromised worker cannot block all new networks. With the default pools, this fallback uses only the last pool.

    Args:
        reader: the store.
        version: the IP version, 4 or 6.
        used: the subnets of all networks.
        preferred_length: a prefix length to try first, or 0 for the cluster's usual length. Longer prefixes are tried
            next, up to the usual length.

    Raises:
        AllocationError: no subnet is free. The message names a route that is in the way, if there is one.
    """
    pools, length = pools_of(cluster_of(reader), version)
    has_fallback = pools == [defaults.ADDRESS_POOL]
    if has_fallback:
        pools += defaults.FALLBACK_ADDRESS_POOLS.split(", ")
    routes = nodes_by_route(reader.all(Node))
    hosts = host_addresses(reader)
    for candidate in range(min(preferred_length or length, length), length + 1):
        with suppress(AllocationError):
            return choose_subnet(pools, candidate, [*used, *routes], hosts)
    last_resort = pools[-1:] if has_fallback else pools
    for fewer in _without_widest_workers(reader.all(Node), last_resort):
        with suppress(AllocationError):
            return choose_subnet(last_resort, length, [*used, *fewer], hosts)
    blocked = choose_subnet(pools, length, used, hosts)
    route = next(route for route in routes if route.overlaps(blocked))
    raise AllocationError(
        f"every free subnet in {', '.join(pools)} overlaps a route, such as {route} on node {routes[route][0]}",
        "name a subnet for the network: ipam.config in a stack file, or orch network create --subnet",
    )


def _without_widest_workers(nodes: Sequence[Node], pools: Sequence[str]) -> Iterator[Iterable[Subnet]]:
    """Yields ever smaller sets of the nodes' IP routes, for a new subnet to avoid.

    Each set leaves out the routes of more workers (1, 2, 4 and so on), starting with the workers whose routes cover the
    most addresses of `pools`. The routes of managers are never left out.
    """
    blocks = list(map(ipaddress.ip_network, pools))
    routes = nodes_by_route(nodes)
    covered = Counter({node.description.hostname or node.id: 0 for node in nodes if node.role != NODE_ROLE_MANAGER})
    for route, names in routes.items():
        size = sum(min(route.num_addresses, block.num_addresses) for block in blocks if route.overlaps(block))
        covered.update({name: size for name in names if name in covered})
    for power in range(len(covered).bit_length() + 1):
        ignored = {name for name, _ in covered.most_common(1 << power)}
        yield [route for route, names in routes.items() if not ignored.issuperset(names)]


def cluster_range_check(reader: StoreReader) -> Callable[[Subnet], bool]:
    """Returns a predicate that accepts subnets within the cluster's address pools that overlap no node's routes."""
    cluster = cluster_of(reader)
    routes = nodes_by_route(reader.all(Node))
    pools = [ipaddress.ip_network(text) for version in (IPV4, IPV6) for text in pools_of(cluster, version)[0]]

    def check(subnet: Subnet) -> bool:
        is_in_pool = any(subnet[0] in pool and subnet[-1] in pool for pool in pools)
        return is_in_pool and not any(route.overlaps(subnet) for route in routes)

    return check


def taken_subnets(reader: StoreReader) -> list[Subnet]:
    """Returns the subnets that are allocated to networks or requested by them."""
    return [subnet for network in reader.all(Network) for subnet in tolerate(network, _subnets_of, network) or ()]


def _subnets_of(network: Network) -> list[Subnet]:
    pools = network.ipam.pools or network.spec.ipam.pools
    return [ipaddress.ip_network(pool.subnet, strict=False) for pool in pools if pool.subnet]


def additional_pool(reader: StoreReader, network: Network) -> IpamPool | None:
    """Returns another IPv4 subnet for a full network, if possible twice as large as the network's largest subnet.

    The new pool has no gateway, because the network keeps its first gateway. The result is None if the user chose the
    network's subnet, or if no subnet is free.
    """
    if requested_pool(network.spec, IPV4).subnet:
        return None
    subnets = (ipaddress.ip_network(pool.subnet) for pool in network.ipam.pools)
    shortest = min(subnet.prefixlen for subnet in subnets if subnet.version == IPV4)
    try:
        return IpamPool(subnet=str(automatic_subnet(reader, IPV4, taken_subnets(reader), shortest - 1)))
    except AllocationError:
        return None


def unique_local_pool(cluster_id: str) -> str:
    """Returns the cluster's unique local /48 (RFC 4193), whose 40 random bits are derived from the cluster ID."""
    digest = hashlib.sha256(f"orch {cluster_id}".encode()).digest()
    return str(ipaddress.IPv6Network((b"\xfd" + digest[:5] + bytes(10), 48)))


def ip_versions(spec: NetworkSpec) -> list[int]:
    """Returns the IP versions that a network enables."""
    return [version for version, desired in ((IPV4, not spec.disable_ipv4), (IPV6, spec.enable_ipv6)) if desired]


def requested_pool(spec: NetworkSpec, version: int) -> IpamPool:
    """Returns the IPAM pool that a network's spec requests for an IP version.

    The pool is empty if the spec leaves the choice of the subnet to the cluster.
    """
    requested = (
        pool for pool in spec.ipam.pools if pool.subnet and ipaddress.ip_network(pool.subnet).version == version
    )
    return next(requested, IpamPool())


def static_addresses(attachment: NetworkAttachmentConfig) -> Iterable[str]:
    """Returns the static IPv4 and IPv6 addresses that a network attachment requests."""
    return filter(None, (attachment.ipv4_address, attachment.ipv6_address))


class SubnetPlan:
    """A dry run of subnet allocation, which checks that all networks of a request can get a subnet.

    It starts with the subnets in use, and `take` adds those of each new network. Nothing is stored.
    """

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._used: list[tuple[str, Subnet]] = []
        for network in reader.all(Network):
            stack = reader.get(Stack, network.stack_id)
            if network.pending_delete or (stack is not None and stack.pending_delete):
                continue  # The network's subnets are about to be released, and a new network can wait for them.
            self._used += [(network.spec.annotations.name, subnet) for subnet in _subnets_of(network)]

    def take(self, spec: NetworkSpec) -> None:
        """Reserves one subnet per family for a new network: the requested one, or the next free one.

        Raises:
            AllocationError: the subnet overlaps another or covers a node address, or the pools are exhausted.
        """
        check_node_support(self._reader, [spec], f"network {spec.annotations.name}")
        for version in ip_versions(spec):
            self._used.append((spec.annotations.name, self._choose(spec, version)))

    def _choose(self, spec: NetworkSpec, version: int) -> Subnet:
        hosts = host_addresses(self._reader)
        requested = requested_pool(spec, version).subnet
        if requested:
            subnet = check_subnet(requested, self._used)
            if spec.driver in features.DIRECT_DRIVERS:
                hosts = []  # the nodes share this subnet, and the allocator skips their addresses
            covered = next((host for host in hosts if ipaddress.ip_address(host) in subnet), None)
            if covered is not None:
                raise AllocationError(
                    f"subnet {requested} covers {covered}, the address of a node, which would be cut off"
                )
            return subnet
        return automatic_subnet(self._reader, version, [subnet for _, subnet in self._used])


def check_node_support(reader: StoreReader, networks: Sequence[NetworkSpec], what: str) -> None:
    """Checks that at least one node supports all of the networks.

    Raises:
        AllocationError: no node does. The message lists the missing features.
    """
    needs = tuple(dict.fromkeys(need for network in networks for need in features.required_features(network)))
    nodes = reader.all(Node)
    if not needs or not nodes:
        return
    missing: Counter[str] = Counter()
    for node in nodes:
        reason = features.missing_feature_reason(needs, node.description.features)
        if not reason:
            return
        missing[reason] += 1
    reasons = "; ".join(f"{reason} on {counted(count, 'node')}" for reason, count in missing.items())
    advice = "orch node inspect NODE lists a node's features; nothing was changed"
    raise AllocationError(f"no node supports {what} ({reasons})", advice)


def check_attachments(
    reader: StoreReader,
    spec: ServiceSpec,
    networks: dict[str, NetworkSpec],
    service_id: str = "",
    taken: TakenAddresses | None = None,
) -> None:
    """Validates a service's network attachments. Takes the same arguments as `check_fixed_addresses`.

    Raises:
        AllocationError: a static address is unavailable, no node supports the networks, or the service's published
            ports or routes cannot reach its tasks through these networks.
    """
    check_fixed_addresses(reader, spec, networks, service_id, taken or TakenAddresses(reader))
    specs = [_network(reader, network.target, networks) for network in spec.task.networks]
    if any(network.ingress for network in specs):
        raise AllocationError("the network ingress is only for services without networks", "leave it out")
    if uses_ingress(spec.task):
        specs = [ingress_network().spec]
    check_node_support(reader, specs, "its networks")
    direct = [spec for spec in specs if spec.driver in features.DIRECT_DRIVERS]
    if spec.endpoint.ports and direct and len(direct) == len(specs):
        name = direct[0].annotations.name
        raise AllocationError(
            f"its ports cannot be published through network {name}, where tasks are reached directly: remove "
            "the ports, or add an overlay network"
        )
    if routed := [spec for spec in specs if spec not in direct]:
        _check_published(spec.endpoint.ports, min(routed, key=lambda network: network.internal))
    # A bridge network is local to each node, so routes can only use it in a cluster of one node.
    is_reachable = any(each.driver != "bridge" or len(reader.all(Node)) == 1 for each in routed)
    if specs and not is_reachable and routes_to_tasks(spec):
        raise AllocationError(
            f"routes cannot reach its tasks through {specs[0].driver} network {specs[0].annotations.name}",
            "add an overlay network",
        )


def _network(reader: StoreReader, network_id: str, planned: Mapping[str, NetworkSpec]) -> NetworkSpec:
    stored = reader.get(Network, network_id)
    return planned.get(network_id) or (stored.spec if stored is not None else NetworkSpec())


def check_fixed_addresses(
    reader: StoreReader, spec: ServiceSpec, networks: dict[str, NetworkSpec], service_id: str, taken: TakenAddresses
) -> None:
    """Checks that each static address of a service is free, lies in its network's subnet and is used by a single task.

    Args:
        reader: the cluster state.
        spec: the service, with network IDs as targets.
        networks: the networks that the same request creates, by ID.
        service_id: the service's ID, or "" if it does not exist yet.
        taken: the index of addresses in use, which the checks of one request share.

    Raises:
        AllocationError: an address is unavailable.
    """
    for attachment in spec.task.networks:
        network = _network(reader, attachment.target, networks)
        for text in static_addresses(attachment):
            address = ipaddress.ip_address(text)
            _check_in_network(address, network)
            if network.driver in features.DIRECT_DRIVERS and text in taken.hosts:
                raise AllocationError(f"address {address} belongs to a node on network {network.annotations.name}")
            if spec.mode.WhichOneof("mode") in ("global", "global_job"):
                raise AllocationError(f"address {address} is for one task, but a global service has one on every node")
            if most_tasks(spec) > 1:
                raise AllocationError(
                    f"address {address} is for one task, but the service has {most_tasks(spec)} replicas"
                )
            # A standalone container is checked when it starts, by `TakenAddresses.check_container`.
            if not spec.task.HasField("standalone"):
                taken.check_free(text, attachment.target, service_id)


def _check_published(ports: Iterable[PortConfig], network: NetworkSpec) -> None:
    for port in ports:
        if port.protocol not in _NOT_PROXIED or not port.host_ip or is_interface_name(port.host_ip):
            continue
        version = ipaddress.ip_address(port.host_ip).version
        if version not in ip_versions(network):
            raise AllocationError(
                f"port {port.target_port} cannot be published at {port.host_ip}: it is routed through network "
                f"{network.annotations.name}, which has no IPv{version}"
            )


def _check_in_network(address: Address, network: NetworkSpec) -> None:
    name = network.annotations.name
    pool = requested_pool(network, address.version)
    if not pool.subnet:
        raise AllocationError(
            f"address {address} needs a subnet on network {name}: specify an IPv{address.version} subnet, or "
            "remove the address"
        )
    subnet = ipaddress.ip_network(pool.subnet, strict=False)
    gateway = pool.gateway or str(subnet.network_address + 1)
    if address not in subnet:
        raise AllocationError(f"address {address} is not in {subnet} of network {name}")
    own = (subnet.network_address, subnet.broadcast_address, ipaddress.ip_address(gateway))
    if address in own:
        raise AllocationError(
            f"address {address} is reserved on {name}: it is the gateway, network or broadcast address"
        )


class TakenAddresses:
    """An index of the IP addresses that services and tasks use, for checking that static addresses are free.

    Each network is indexed once, on first use. `pruned` names the services that the request removes, whose static
    addresses count as free.
    """

    def __init__(self, reader: StoreReader, pruned: Collection[str] = ()) -> None:
        self._pruned = pruned
        self._reader = reader
        self._by_network = cache(self._index)

    @cached_property
    def hosts(self) -> set[str]:
        """The addresses of the nodes."""
        return set(host_addresses(self._reader))

    def check_free(self, address: str, network_id: str, service_id: str) -> None:
        """Raises AllocationError if a static address is a virtual IP on the network, or another service uses it."""
        for owner_id, use in self._by_network(network_id).get(address, ()):
            if not owner_id or owner_id != service_id:
                raise AllocationError(f"address {address} is {use}")

    def check_container(self, spec: ServiceSpec, service_id: str) -> None:
        """Raises AllocationError if a standalone container cannot start because a static address is in use."""
        for attachment in spec.task.networks:
            for address in static_addresses(attachment):
                self.check_free(address, attachment.target, service_id)

    def _index(self, network_id: str) -> dict[str, list[tuple[str, str]]]:
        """Returns what each address of a network is used for, as {address: [(service ID, description of the use)]}.

        The ID is that of the service which may keep using the address. It is "" for a virtual IP, which no service may
        take as a static address.
        """
        uses: list[tuple[str, str, str]] = []
        for service in self._reader.all(Service):
            name = service.spec.annotations.name
            vips = (vip.address for vip in service.endpoint.virtual_ips if vip.network_id == network_id)
            uses += [(address, "", f"the virtual address of service {name}") for address in vips]
            # The stable revision keeps its addresses until the new revision has succeeded, because it may have to
            # return.
            revisions = [(service.spec, mention(service.spec))]
            if has_fallback(service):
                revisions.append((service.previous.spec, f"the stable revision of {mention(service.spec)}"))
            attached = [
                (network, owner)
                for spec, owner in revisions
                for network in spec.task.networks
                if network.target == network_id
            ]
            fixed = [(address, owner) for network, owner in attached for address in static_addresses(network)]
            gives_up_addresses = name in self._pruned and bool(fixed)
            if not attached or gives_up_addresses:
                continue
            if not is_stopped_container(self._reader, service):
                uses += [(address, service.id, f"the fixed address of {owner}") for address, owner in fixed]
            task_addresses = self._task_addresses(service.id, network_id)
            uses += [(address, service.id, f"in use by a task of {name}") for address in task_addresses]
        found: dict[str, list[tuple[str, str]]] = {}
        for address, owner_id, use in uses:
            found.setdefault(address.partition("/")[0], []).append((owner_id, use))
        return found

    def _task_addresses(self, service_id: str, network_id: str) -> Iterator[str]:
        for task in self._reader.find(Task, service_id=service_id):
            if task_states.should_run(task) and not task_states.is_terminal(task):
                for attachment in task.networks:
                    if attachment.network_id == network_id:
                        yield from attachment.addresses
