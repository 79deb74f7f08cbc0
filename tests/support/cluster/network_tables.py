"""Compares each node's kernel tables for a network with the cluster state."""

from collections import Counter
from dataclasses import dataclass, fields
from pathlib import Path

from orch_network import limits
from orch_network.addresses import IPV4, format_address
from orch_network.datapath.rules.sets import ROUTER_BACKENDS
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel import vxlan
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.nftables import Nftables
from orch_proto import objects_pb2, types_pb2
from support.cluster.playground_driver import Playground
from support.network.netlab import tracked
from support.process_state import in_network_namespace


@dataclass(frozen=True)
class Tables:
    """The kernel entries of one network on one node."""

    #: The IDs of the tasks that have a link.
    links: frozenset[str]
    #: The addresses of local and remote tasks.
    routes: frozenset[str]
    #: The addresses of local tasks and of the nodes that run remote tasks.
    neighbours: frozenset[str]
    #: The addresses of the nodes that run remote tasks.
    forwarding: frozenset[str]
    #: The number of virtual IP slots that point to each task.
    slots: Counter[str]
    #: Unallocated addresses that appear in tracked connections.
    unknown_peers: frozenset[str] = frozenset()

    def difference(self, found: Tables) -> dict[str, object]:
        """Returns the missing and unexpected entries, by table."""
        different = {}
        for field in fields(self):
            expected, there = getattr(self, field.name), getattr(found, field.name)
            if expected != there:
                different[field.name] = {"lacking": expected - there, "too much": there - expected}
        return different


def router(playground: Playground, number: int, network_id: str) -> Path:
    """Returns the path of a network's router namespace on a node."""
    (path,) = playground.node_layout(number).run_dir.glob(f"**/netns/net-{network_id}")
    return path


def read_tables(path: Path, known: frozenset[str]) -> Tables:
    """Reads a router's tables. ``known`` holds the allocated addresses of its subnet."""
    link, nftables = in_network_namespace(path, lambda: (NetlinkSocket(NETLINK_ROUTE), Nftables()))
    try:
        links = list(map(rt.read_link, link.dump(rt.list_links())))
        number = next((item.index for item in links if item.name == limits.OVERLAY_LINK), 0)
        routes = [route for body in link.dump(rt.list_routes(IPV4)) if (route := rt.read_route(body)) is not None]
        neighbours = [rt.read_neighbour(body) for body in link.dump(rt.list_neighbours(IPV4))]
        forwarding = [vxlan.read_forwarding(body) for body in link.dump(vxlan.list_forwarding())]
        own = [rt.read_address(body) for body in link.dump(rt.list_addresses(IPV4))]
        slots = nftables.elements(limits.TABLE, ROUTER_BACKENDS).values()
    finally:
        link.close()
        nftables.close()
    gateway = next(address for _, address, prefix_length in own if prefix_length == IPV4.bits)
    network = format_address(gateway).rpartition(".")[0]
    return Tables(
        links=frozenset(item.alias for item in links if item.name.startswith(limits.TASK_LINK_PREFIX) and item.alias),
        routes=frozenset(
            format_address(route.destination)
            for route in routes
            if route.prefix_length == IPV4.bits and route.table == rt.RT_TABLE_MAIN
        ),
        neighbours=frozenset(format_address(item.address) for item in neighbours if item is not None),
        forwarding=frozenset(
            format_address(item.node) for item in forwarding if item is not None and item.link == number
        ),
        slots=Counter(format_address(address[: IPV4.size_bytes]) for address in slots),
        unknown_peers=frozenset(
            address for address in tracked(str(path)) if address.startswith(f"{network}.") and address not in known
        ),
    )


def address_of(task: objects_pb2.Task, network_id: str) -> str:
    """Returns a task's address in a network, or an empty string if it is not attached."""
    found = (item.addresses[0] for item in task.networks if item.network_id == network_id and item.addresses)
    return next(found, "").partition("/")[0]


def expected_tables(playground: Playground, network: objects_pb2.Network) -> dict[int, tuple[Tables, frozenset[str]]]:
    """Returns the expected tables of each node and the allocated addresses of the subnet."""
    numbers = {node.hostname: node.number for node in playground.nodes}
    nodes = {
        item.node.id: numbers[item.node.description.hostname] for item in playground.objects(types_pb2.OBJECT_KIND_NODE)
    }
    tasks = [
        (task, address, nodes[task.node_id])
        for task in playground.running()
        if (address := address_of(task, network.id))
    ]
    # A service's virtual address has 120 slots, which its tasks share evenly.
    sharing = Counter(task.service_id for task, _, _ in tasks)
    slots = Counter({address: limits.SLOTS // sharing[task.service_id] for task, address, _ in tasks})
    vips = {
        vip.address.partition("/")[0]
        for service in playground.services().values()
        for vip in service.endpoint.virtual_ips
        if vip.network_id == network.id
    }
    allocated = frozenset(address for _, address, _ in tasks)
    known = allocated | vips | {pool.gateway.partition("/")[0] for pool in network.ipam.pools}
    result = {}
    for here in numbers.values():
        local = {address for _, address, number in tasks if number == here}
        others = {str(playground.node_layout(number).address) for _, _, number in tasks if number != here}
        result[here] = (
            Tables(
                links=frozenset(task.id for task, _, number in tasks if number == here),
                routes=allocated,
                neighbours=frozenset(local | others),
                forwarding=frozenset(others),
                slots=slots,
            ),
            known,
        )
    return result


def differences(playground: Playground, network: objects_pb2.Network) -> dict[int, dict[str, object]]:
    """Returns the differences between the kernel and the cluster state, by node."""
    found = {}
    for number, (tables, known) in expected_tables(playground, network).items():
        different = tables.difference(read_tables(router(playground, number, network.id), known))
        if different:
            found[number] = different
    return found
