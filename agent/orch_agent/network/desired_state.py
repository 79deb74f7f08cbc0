"""The network that is assigned to this node, in the words of the network process. Pure, but for one look at the MTU."""

from __future__ import annotations

import socket
from collections.abc import Collection
from dataclasses import dataclass

from orch_agent.network.mtu import encryption_bytes, overlay_mtu
from orch_agent.network.port_conflicts import PROTOCOLS
from orch_agent.task.process import short_id
from orch_model.network.features import DIRECT_DRIVERS, MACVLAN, allows_cloud_metadata
from orch_model.support import logs
from orch_network import limits, protocol
from orch_network.fields import is_name
from orch_network.wire import Wire
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types

log = logs.get("network")


@dataclass(frozen=True, slots=True)
class Here:
    """This node, as others' traffic finds it."""

    #: Its id.
    node_id: str
    #: Where it takes overlay traffic; empty: it takes none.
    data_path_address: str = ""
    #: Of a network whose packets leave by that address, in bytes.
    mtu: int = defaults.NETWORK_MTU
    #: Its public key for encrypted networks; without one, these end at this node.
    key: bytes = b""
    #: data-path addresses of other nodes that do not answer at present; their tasks get no new connections while a
    #: service has others.
    silent: frozenset[str] = frozenset()

    @classmethod
    def on_this_host(cls, node_id: str, data_path_address: str) -> Here:
        """Looks the interface of the data path up."""
        if not _version(data_path_address):
            log.warning("network.no_overlay", why=f"the data-path address {data_path_address!r} is no IP address")
            return cls(node_id)
        return cls(node_id, data_path_address, overlay_mtu(data_path_address))


def spans_nodes(network: objects.Network, here: Here) -> bool:
    """Whether tasks of a network reach those of other nodes from this one. Never in the clear if it is encrypted."""
    can_carry = bool(here.data_path_address) and (bool(here.key) or not network.spec.encrypted)
    return network.spec.driver in {"", "overlay"} and bool(network.vni) and can_carry


def network_wanted(network: objects.Network, here: Here) -> protocol.Network | None:
    """A network as the network process takes it; None while it has no subnet."""
    if not network.ipam.pools:
        return None
    pools = {_version(pool.gateway.split("/")[0]): pool for pool in network.ipam.pools}
    ipv4, ipv6 = pools.get(4, types.IpamPool()), pools.get(6, types.IpamPool())
    spans = spans_nodes(network, here)
    wire = _wire(network)
    if wire is not None:
        mtu = network.spec.mtu or limits.MAX_MTU  # the network process keeps to the interface's
    else:
        carried = here.mtu - (encryption_bytes(here.data_path_address) if network.spec.encrypted else 0)
        # Where less arrives than IPv6 needs, what carries it is split on its way.
        least = limits.MIN_IPV6_MTU if ipv6.subnet else limits.MIN_MTU
        mtu = network.spec.mtu or (max(carried, least) if spans else defaults.NETWORK_MTU)
    return protocol.Network(
        id=network.id,
        name=network.spec.annotations.name,
        subnet=ipv4.subnet,
        gateway=ipv4.gateway.split("/")[0],
        subnet6=ipv6.subnet,
        gateway6=ipv6.gateway,
        internal=network.spec.internal,
        mtu=mtu,
        vni=network.vni if spans else 0,
        underlay=here.data_path_address if spans else "",
        vxlan_port=network.data_path_port or defaults.DATA_PATH_PORT,
        wire=wire,
        cloud_metadata=allows_cloud_metadata(network.spec),
        encrypted=network.spec.encrypted,
        extra_subnets=tuple(pool.subnet for pool in network.ipam.pools if not pool.gateway),
    )


def _wire(network: objects.Network) -> Wire | None:
    """How tasks stand on an interface of the node; None for a network that has a router."""
    kind, options = network.spec.driver, network.spec.driver_options
    if kind not in DIRECT_DRIVERS:
        return None
    mode = options.get(f"{kind}_mode", "") or ("bridge" if kind == MACVLAN else "l2")
    return Wire(kind, options.get("parent", ""), mode)


def _reached(endpoint: dispatcher.TaskEndpoint, here: Here, *, spans: bool) -> bool:
    """Whether packets from this node get to a task; an address without a way is a connection that hangs."""
    return endpoint.node_id == here.node_id or (spans and is_remote(endpoint, here))


def is_remote(endpoint: dispatcher.TaskEndpoint, here: Here) -> bool:
    """Whether a task is on another node that this one can speak to."""
    return _is_elsewhere(endpoint.data_path_address, here)


def _is_elsewhere(data_path_address: str, here: Here) -> bool:
    """Whether it is another node's that this one can speak to: both take overlay traffic by the same address family."""
    version = _version(here.data_path_address)
    return bool(version) and data_path_address != here.data_path_address and _version(data_path_address) == version


def _own_names(endpoint: dispatcher.TaskEndpoint) -> tuple[str, ...]:
    """The names that are a task's own: the container's, and that of its host. Not all of these can be looked up."""
    names = (endpoint.hostname, endpoint.given_hostname or short_id(endpoint.task_id))
    return tuple(dict.fromkeys(name for name in names if is_name(name)))


def _addresses(endpoint: dispatcher.TaskEndpoint) -> list[str]:
    return [address for address in (endpoint.address.split("/")[0], endpoint.address6) if address]


def services_on_networks(
    service: dispatcher.ServiceEndpoints, here: Here, spanning: Collection[str], wired: Collection[str] = ()
) -> dict[str, protocol.Service]:
    """A service as each of its networks knows it, by network id.

    Args:
        service: as the leader describes it.
        here: this node.
        spanning: ids of the networks that span nodes; others end at this one.
        wired: ids of those whose tasks reach each other over the nodes' own interfaces.
    """
    return {
        on.network_id: protocol.Service(
            id=service.service_id,
            name=service.name,
            stack_id=service.stack_id,
            aliases=tuple(dict.fromkeys(on.aliases)),
            vip=on.virtual_ip if service.mode != types.ENDPOINT_MODE_DNSRR else "",
            vip6=on.virtual_ip6 if service.mode != types.ENDPOINT_MODE_DNSRR else "",
            endpoints=tuple(
                protocol.Endpoint(
                    task_id=endpoint.task_id,
                    slot=endpoint.slot,
                    address=endpoint.address.split("/")[0],
                    address6=endpoint.address6,
                    aliases=_own_names(endpoint),
                )
                for endpoint in on.endpoints
                if on.network_id in wired or _reached(endpoint, here, spans=on.network_id in spanning)
            ),
            remotes=tuple(
                protocol.Remote(address, endpoint.data_path_address)
                for endpoint in (*on.endpoints, *on.silent)
                if on.network_id in spanning and endpoint.node_id != here.node_id and is_remote(endpoint, here)
                for address in _addresses(endpoint)
            ),
            peers=tuple(
                address
                for address in service.mesh_addresses
                if on.network_id in spanning
                and on.network_id == service.ingress_network_id
                and _is_elsewhere(address, here)
            ),
            ports=tuple(
                protocol.NamedPort(port.name, PROTOCOLS[port.protocol], port.target_port)
                for port in service.ports
                if port.name and port.protocol in PROTOCOLS
            ),
            avoided=tuple(
                address
                for endpoint in on.endpoints
                if here.silent and endpoint.data_path_address in here.silent
                for address in _addresses(endpoint)
            ),
        )
        for on in service.networks
    }


def published_ports(
    service: dispatcher.ServiceEndpoints, here: Here, spanning: Collection[str]
) -> list[protocol.PublishedPort]:
    """The ports at which this node answers for a service.

    It answers with its own tasks, which then see the client's address; in ingress mode, when it has none, with those of
    other nodes. In host mode it answers only where it has one.
    """
    through = next((on for on in service.networks if on.network_id == service.ingress_network_id), None)
    if through is None:
        return []
    ports = []
    for port in service.ports:
        if port.protocol not in PROTOCOLS or not port.published_port:
            continue
        host_mode = port.mode == types.PUBLISH_MODE_HOST
        endpoints = [endpoint for endpoint in through.endpoints if endpoint.node_id == here.node_id]
        if host_mode and not endpoints:
            continue
        spans = through.network_id in spanning
        if not endpoints:
            others = [each for each in through.endpoints if _reached(each, here, spans=spans)]
            endpoints = [each for each in others if each.data_path_address not in here.silent] or others
        ports.append(
            protocol.PublishedPort(
                protocol=PROTOCOLS[port.protocol],
                published=port.published_port,
                network_id=through.network_id,
                service_id=service.service_id,
                target=port.target_port,
                host_ip=port.host_ip,
                endpoints=tuple(address for endpoint in endpoints for address in _addresses(endpoint)),
                # Tasks see the clients of a port in host mode anyway; of UDP there is nobody who reads such headers.
                proxy_protocol=0 if host_mode or port.protocol != types.PORT_PROTOCOL_TCP else service.proxy_protocol,
            )
        )
    return ports


def _version(address: str) -> int:
    """4 or 6; 0 for what is no address."""
    family, version = (socket.AF_INET6, 6) if ":" in address else (socket.AF_INET, 4)
    try:
        socket.inet_pton(family, address)
    except OSError:
        return 0
    return version
