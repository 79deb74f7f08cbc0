"""Finds the networks that do not suit the nodes that use them, for `orch status`.

A network keeps the encryption and IP versions that it was created with, but nodes join and change later.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from orch_manager.state.census import ServiceCensus
from orch_manager.state.objects import joined_networks
from orch_manager.state.routes import ingress_config
from orch_manager.store.tables import StoreReader
from orch_model.ingress.nodes import is_ingress_node
from orch_model.network.features import is_overlay
from orch_model.network.new_networks import (
    has_public_address,
    is_ipv4_only_by_default,
    is_plain_by_default,
    lacks_wireguard,
)
from orch_model.network.primary import primary_network
from orch_model.services.modes import routes_to_tasks
from orch_proto.control_pb2 import UnsuitableNetwork
from orch_proto.objects_pb2 import Network, Node, Service
from orch_proto.types_pb2 import PUBLISH_MODE_HOST


def unsuitable_networks(reader: StoreReader, census: Mapping[str, ServiceCensus]) -> list[UnsuitableNetwork]:
    """Returns the networks that cross the internet unencrypted, or lack IPv6 on a node that has no IPv4 route.

    A network is left out if its user has turned encryption or IPv6 off. `census` has the services' counts, by ID.
    """
    nodes = reader.all(Node)
    public = {node.id for node in nodes if has_public_address(node)}
    ipv6_only = {node.id for node in nodes if node.description.is_ipv6_only}
    may_be_plain = public and any(is_plain_by_default(each.spec) for each in reader.all(Network))
    may_lack_ipv6 = ipv6_only and any(is_ipv4_only_by_default(each.spec) for each in reader.all(Network))
    if not may_be_plain and not may_lack_ipv6:  # In this usual case, no service needs to be examined.
        return []
    config = ingress_config(reader)
    all_ids = {node.id for node in nodes}
    ingress_ids = {node.id for node in nodes if is_ingress_node(node, config)}
    # By network ID: the nodes that exchange its traffic, and the nodes whose tasks can connect out only through it.
    senders: defaultdict[str, set[str]] = defaultdict(set)
    stranded: defaultdict[str, set[str]] = defaultdict(set)
    for service in reader.all(Service):
        if service.id not in census or not census[service.id].node_ids:
            continue
        node_ids = census[service.id].node_ids
        joined = (reader.get(Network, each.target) for each in joined_networks(reader, service.spec.task))
        networks = [network for network in joined if network is not None]
        has_routes = routes_to_tasks(service.spec)
        primary_id = primary_network(networks, for_routes=has_routes)
        if any(port.mode != PUBLISH_MODE_HOST for port in service.endpoint.ports):
            senders[primary_id] |= all_ids
        if has_routes:
            senders[primary_id] |= ingress_ids | node_ids
        has_ipv6_route = any(each.spec.enable_ipv6 and not each.spec.internal for each in networks)
        for network in networks:
            if not network.spec.ingress:  # Tasks on the ingress network cannot reach each other.
                senders[network.id] |= node_ids
            if not has_ipv6_route:
                stranded[network.id] |= node_ids & ipv6_only
    found = []
    for network in reader.all(Network):
        entry = UnsuitableNetwork(network=network)
        if is_plain_by_default(network.spec) and len(senders[network.id]) > 1:
            entry.public_node_ids.extend(sorted(senders[network.id] & public))
        if is_ipv4_only_by_default(network.spec):
            entry.ipv6_only_node_ids.extend(sorted(stranded[network.id]))
        if entry.public_node_ids or entry.ipv6_only_node_ids:
            found.append(entry)
    return found


def nodes_needing_wireguard(nodes: Sequence[Node], networks: Iterable[Network]) -> list[str]:
    """Returns the IDs of the nodes without WireGuard, if the cluster uses public addresses and should encrypt."""
    should_encrypt = any(is_overlay(each.spec) and not each.spec.disable_encryption for each in networks)
    if not should_encrypt or not any(map(has_public_address, nodes)):
        return []
    return [node.id for node in nodes if lacks_wireguard(node)]
