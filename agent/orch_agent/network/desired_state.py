"""Converts the node's assignments into the networks, services and ports that the network process is told about.

The only I/O is one MTU lookup.
"""

import socket
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import islice

from orch_agent.assignments import EndpointRow
from orch_agent.network.mtu import encryption_bytes, overlay_mtu
from orch_agent.network.port_conflicts import PROTOCOLS
from orch_model.ingress.routes_and_ports import port_name
from orch_model.network.features import DIRECT_DRIVERS, MACVLAN, allows_cloud_metadata
from orch_model.templates.placeholders import docker_id, full_hostname, short_id
from orch_network import limits, protocol
from orch_network.fields import is_name
from orch_network.protocol import DirectSettings
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support import loggers

log = loggers.get("network")


@dataclass(frozen=True, slots=True)
class LocalNode:
    """This node's settings for the data path, which carries overlay traffic between nodes."""

    #: The node's ID.
    node_id: str
    #: The address for overlay traffic. Empty if the node cannot carry any.
    data_path_address: str = ""
    #: The MTU of overlay networks that use this address, in bytes.
    mtu: int = defaults.NETWORK_MTU
    #: The node's public WireGuard key. Without a key, encrypted networks are limited to this node.
    key: bytes = b""
    #: The data-path addresses of unresponsive nodes. Their tasks get no new connections unless the service has no other
    #: tasks.
    silent: frozenset[str] = frozenset()

    @classmethod
    def on_this_host(cls, node_id: str, data_path_address: str) -> LocalNode:
        """Returns the node's settings for a data-path address, with the MTU derived from the address's interface.

        If the address is not a valid IP address, it logs a warning and returns settings without overlay traffic.
        """
        if not _ip_version(data_path_address):
            log.warning(
                "network.overlay_disabled", why=f"the data-path address {data_path_address!r} is not a valid IP address"
            )
            return cls(node_id)
        return cls(node_id, data_path_address, overlay_mtu(data_path_address))


def spans_nodes(network: objects.Network, local_node: LocalNode) -> bool:
    """Returns whether this node connects a network to other nodes, through the overlay.

    An encrypted network stays local if the node has no key. It never falls back to plain text.
    """
    is_overlay = network.spec.driver in {"", "overlay"} and bool(network.vni)
    lacks_key = network.spec.encrypted and not local_node.key
    return is_overlay and bool(local_node.data_path_address) and not lacks_key


def network_ids_of(service: dispatcher.ServiceEndpoints | None) -> set[str]:
    """Returns the IDs of a service's networks, or an empty set if `service` is None because it is not assigned."""
    return {attachment.network_id for attachment in service.networks} if service is not None else set()


def spanning_networks(
    service: dispatcher.ServiceEndpoints, assigned: Mapping[str, objects.Network], local_node: LocalNode
) -> set[str]:
    """Returns the IDs of a service's networks that are assigned to this node and extend to other nodes."""
    networks = filter(None, map(assigned.get, network_ids_of(service)))
    return {network.id for network in networks if spans_nodes(network, local_node)}


def desired_network(network: objects.Network, local_node: LocalNode) -> protocol.Network | None:
    """Converts a network into its configuration for the network process. Returns None if it has no subnet yet."""
    if not network.ipam.pools:
        return None
    # Subnets that were added later have no gateway, so they count as neither IPv4 nor IPv6 here.
    pools = {_ip_version(pool.gateway.split("/")[0]): pool for pool in network.ipam.pools}
    ipv4, ipv6 = pools.get(4, types.IpamPool()), pools.get(6, types.IpamPool())
    spans = spans_nodes(network, local_node)
    direct = _direct_attachment(network)
    if network.spec.mtu:
        mtu = network.spec.mtu
    elif direct is not None:
        mtu = limits.MAX_MTU  # The network process caps this at the interface's MTU.
    elif spans:
        carried = local_node.mtu - (encryption_bytes(local_node.data_path_address) if network.spec.encrypted else 0)
        # If the path carries less than IPv6 requires, the outer packets are fragmented.
        mtu = max(carried, limits.MIN_IPV6_MTU if ipv6.subnet else limits.MIN_MTU)
    else:
        mtu = defaults.NETWORK_MTU
    return protocol.Network(
        id=network.id,
        name=network.spec.annotations.name,
        subnet=ipv4.subnet,
        gateway=ipv4.gateway.split("/")[0],
        subnet6=ipv6.subnet,
        gateway6=ipv6.gateway,
        internal=network.spec.internal,
        isolated=network.spec.ingress,
        mtu=mtu,
        vni=network.vni if spans else 0,
        underlay=local_node.data_path_address if spans else "",
        vxlan_port=network.data_path_port or defaults.DATA_PATH_PORT,
        direct=direct,
        cloud_metadata=allows_cloud_metadata(network.spec),
        encrypted=network.spec.encrypted,
        extra_subnets=tuple(pool.subnet for pool in network.ipam.pools if not pool.gateway),
    )


def _direct_attachment(network: objects.Network) -> DirectSettings | None:
    """Returns the macvlan or ipvlan settings of a network whose tasks attach directly to a host interface.

    Returns None for any other network.
    """
    kind = network.spec.driver
    options = network.spec.driver_options
    if kind not in DIRECT_DRIVERS:
        return None
    mode = options.get(f"{kind}_mode", "") or ("bridge" if kind == MACVLAN else "l2")
    return DirectSettings(kind, options.get("parent", ""), mode)


def is_reachable(endpoint: dispatcher.TaskEndpoint, local_node: LocalNode, *, spans: bool) -> bool:
    """Returns whether this node can reach a task's endpoint. Connections to an unreachable endpoint would hang.

    A task on another node is reachable only if its network extends to other nodes, which `spans` says.
    """
    return endpoint.node_id == local_node.node_id or (spans and is_remote(endpoint, local_node))


def is_dead(endpoint: dispatcher.TaskEndpoint, local_node: LocalNode) -> bool:
    """Returns whether the connections to a task must be reset, because it will never answer on them again."""
    return endpoint.has_failed_over or (endpoint.node_is_down and endpoint.data_path_address in local_node.silent)


def is_remote(endpoint: dispatcher.TaskEndpoint, local_node: LocalNode) -> bool:
    """Returns whether a task runs on another node that this node can reach."""
    return is_peer_address(endpoint.data_path_address, local_node)


def has_ingress_ports(service: dispatcher.ServiceEndpoints) -> bool:
    """Returns whether a service has, or is about to get, a port that every node forwards to its tasks."""
    return service.has_pending_ports or any(port.mode != types.PUBLISH_MODE_HOST for port in service.ports)


def is_peer_address(data_path_address: str, local_node: LocalNode) -> bool:
    """Returns whether a data-path address belongs to another node, and has the same IP version as this node's."""
    version = _ip_version(local_node.data_path_address)
    if not version or data_path_address == local_node.data_path_address:
        return False
    return _ip_version(data_path_address) == version


def _task_aliases(endpoint: dispatcher.TaskEndpoint) -> tuple[str, ...]:
    """Returns a task's container name, hostname and full hostname, omitting any that is not a valid DNS name."""
    hostname = endpoint.given_hostname or short_id(docker_id(endpoint.task_id))
    names = (endpoint.hostname, hostname, full_hostname(hostname, endpoint.domainname))
    return tuple(dict.fromkeys(name for name in names if is_name(name)))


def _addresses(endpoint: dispatcher.TaskEndpoint) -> list[str]:
    return [address for address in (endpoint.address.split("/")[0], endpoint.address6) if address]


def _endpoint(task: dispatcher.TaskEndpoint) -> protocol.Endpoint:
    return protocol.Endpoint(task.task_id, task.slot, task.address.split("/")[0], _task_aliases(task), task.address6)


def service_on_network(
    service: dispatcher.ServiceEndpoints,
    attachment: dispatcher.ServiceOnNetwork,
    rows: Iterable[EndpointRow],
    local_node: LocalNode,
    *,
    spans: bool,
    is_direct: bool = False,
) -> protocol.Service:
    """Builds the network process's configuration for a service on one network: its names, virtual IPs and tasks.

    Args:
        service: the service as the leader describes it.
        attachment: the part of the service's description that concerns this network.
        rows: the tasks to include.
        local_node: this node.
        spans: whether the network extends to other nodes.
        is_direct: whether the network's tasks attach directly to host interfaces.
    """
    serving: list[protocol.Endpoint] = []
    starting: list[protocol.Endpoint] = []
    remotes: list[protocol.Remote] = []
    avoided: list[str] = []
    for endpoint, is_serving in rows:
        reachable = is_reachable(endpoint, local_node, spans=spans)
        if is_direct or reachable:
            if is_serving:
                serving.append(_endpoint(endpoint))
                if endpoint.data_path_address in local_node.silent:
                    avoided += _addresses(endpoint)
            elif not endpoint.stopping:
                starting.append(_endpoint(endpoint))
        # When a task's route is removed, the network process resets its connections.
        if reachable and endpoint.node_id != local_node.node_id and not is_dead(endpoint, local_node):
            remotes += (
                protocol.Remote(each, endpoint.data_path_address, endpoint.task_id) for each in _addresses(endpoint)
            )
    carries_published_ports = has_ingress_ports(service) and attachment.network_id == service.ingress_network_id
    return protocol.Service(
        id=service.service_id,
        # A standalone container's name may be too long for DNS.
        name=service.name if is_name(service.name) else service.service_id,
        stack_id=service.stack_id,
        guest=attachment.guest,
        aliases=tuple(dict.fromkeys(filter(is_name, attachment.aliases))),
        vip=attachment.virtual_ip if service.mode != types.ENDPOINT_MODE_DNSRR else "",
        vip6=attachment.virtual_ip6 if service.mode != types.ENDPOINT_MODE_DNSRR else "",
        endpoints=tuple(serving),
        starting=tuple(starting),
        remotes=tuple(remotes),
        avoided=tuple(avoided),
        meshed=spans and (carries_published_ports or attachment.carries_routes),
        ports=tuple(
            protocol.NamedPort(port.name, PROTOCOLS[port.protocol], port.target_port)
            for port in service.ports
            if port.name and port.protocol in PROTOCOLS
        ),
    )


def rows_of(attachment: dispatcher.ServiceOnNetwork) -> list[EndpointRow]:
    """Returns a row for each task of a service on a network: its endpoint, and whether it accepts connections."""
    serving = [EndpointRow(endpoint, is_serving=True) for endpoint in attachment.endpoints]
    return serving + [EndpointRow(endpoint, is_serving=False) for endpoint in attachment.silent]


def published_ports(
    service: dispatcher.ServiceEndpoints, local_node: LocalNode, spanning: Collection[str]
) -> list[protocol.PublishedPort]:
    """Returns the ports that this node publishes for a service, each with the tasks that it forwards to.

    Local tasks are preferred, and they see the client's address. Without a local task, an ingress port forwards to
    other nodes and a host-mode port is not published. `spanning` has the IDs of the networks that extend to other
    nodes.
    """
    ingress = next(
        (attachment for attachment in service.networks if attachment.network_id == service.ingress_network_id), None
    )
    if ingress is None:
        return []
    revisions = {endpoint.spec_version for endpoint in ingress.endpoints}

    @cache  # most ports of a service lead to the same tasks
    def nearest(answering: frozenset[int], *, spans: bool) -> list[dispatcher.TaskEndpoint]:
        return _nearest([each for each in ingress.endpoints if each.spec_version in answering], local_node, spans=spans)

    ports = []
    for port in service.ports:
        if port.protocol not in PROTOCOLS or not port.published_port:
            continue
        host_mode = port.mode == types.PUBLISH_MODE_HOST
        targets = {
            revision: target_port(service, revision, port_name(port), port.target_port) for revision in revisions
        }
        answering = frozenset(revision for revision in revisions if targets[revision])
        endpoints = nearest(answering, spans=ingress.network_id in spanning and not host_mode)
        if host_mode and not endpoints:
            continue
        proxy_protocol = 0
        # Host-mode tasks already see the client's address, and UDP servers do not read PROXY headers.
        if not host_mode and port.protocol == types.PORT_PROTOCOL_TCP:
            proxy_protocol, endpoints = _with_one_proxy_protocol(service, endpoints)
        by_address = {address: targets[each.spec_version] for each in endpoints for address in _addresses(each)}
        ports.append(
            protocol.PublishedPort(
                protocol=PROTOCOLS[port.protocol],
                published=port.published_port,
                network_id=ingress.network_id,
                service_id=service.service_id,
                target=port.target_port,
                host_ip=port.host_ip,
                endpoints=tuple(by_address),
                proxy_protocol=proxy_protocol,
                other_targets=tuple(
                    protocol.PortTarget(address, target)
                    for address, target in by_address.items()
                    if target != port.target_port
                ),
            )
        )
    return ports


def target_port(service: dispatcher.ServiceEndpoints, revision: int, route_or_port: str, usual: int) -> int:
    """Returns the container port on which a revision's tasks serve a route or published port, or 0 if they do not.

    `route_or_port` is the name of the route or published port. The result is `usual` unless the service has a different
    target for this revision.
    """
    if revision in service.targets:
        return service.targets[revision].ports.get(route_or_port, usual)
    return usual


def _nearest(
    endpoints: list[dispatcher.TaskEndpoint], local_node: LocalNode, *, spans: bool
) -> list[dispatcher.TaskEndpoint]:
    """Returns the best tasks for a published port to forward to.

    These are the local tasks if there are any, or else tasks on responsive nodes, or else tasks on any reachable node.
    """
    local = [endpoint for endpoint in endpoints if endpoint.node_id == local_node.node_id]
    if local or not spans:
        return local
    responsive = (endpoint for endpoint in endpoints if endpoint.data_path_address not in local_node.silent)
    return _first_remote(responsive, local_node) or _first_remote(endpoints, local_node)


def _first_remote(endpoints: Iterable[dispatcher.TaskEndpoint], local_node: LocalNode) -> list[dispatcher.TaskEndpoint]:
    """Returns the first endpoints that are on other reachable nodes, up to a port's number of load balancer slots."""
    remote = (endpoint for endpoint in endpoints if is_remote(endpoint, local_node))
    return list(islice(remote, limits.SLOTS))


def _with_one_proxy_protocol(
    service: dispatcher.ServiceEndpoints, endpoints: list[dispatcher.TaskEndpoint]
) -> tuple[int, list[dispatcher.TaskEndpoint]]:
    """Returns the PROXY protocol version that most of a port's tasks expect (0 for none), and only those tasks.

    Revisions may differ in this setting, but a port can use only one version, because the header is sent before a task
    is chosen.
    """
    if not service.targets or not endpoints:
        return service.proxy_protocol, endpoints
    groups: dict[int, list[dispatcher.TaskEndpoint]] = {}
    for each in sorted(endpoints, key=lambda each: each.spec_version):
        settings = service.targets.get(each.spec_version) or service
        groups.setdefault(settings.proxy_protocol, []).append(each)
    return max(groups.items(), key=lambda group: len(group[1]))


@lru_cache(maxsize=limits.MAX_PEERS)
def _ip_version(address: str) -> int:
    """Returns an address's IP version, or 0 if it is not valid."""
    family, version = (socket.AF_INET6, 6) if ":" in address else (socket.AF_INET, 4)
    try:
        socket.inet_pton(family, address)
    except OSError:
        return 0
    return version
