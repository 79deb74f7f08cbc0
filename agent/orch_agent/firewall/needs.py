"""Decides which rules a node needs in the firewalls of its host. Performs no I/O."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from orch_agent.firewall.ports import ROUTE_PORTS, IncomingPort
from orch_agent.firewall.rules import Firewall, Rule, Traffic
from orch_model.network.addressing import data_path_ports
from orch_model.network.firewall_openings import JOIN, NODES, ROUTES, TASKS
from orch_network.kernel.nftables import Hook
from orch_proto import defaults

#: The openings that do not belong to a published port.
NODE_OPENINGS: Final = frozenset((TASKS, NODES, JOIN, ROUTES))


@dataclass(frozen=True, slots=True)
class FirewallFacts:
    """The facts about a node that decide what its host's firewall must accept. The default is a node in no cluster."""

    is_manager: bool = False
    serves_routes: bool = True
    #: The port on which this node's manager listens, or would listen after a promotion.
    manager_port: int = defaults.MANAGER_PORT
    udp_ports: tuple[int, int] = data_path_ports(0)
    data_path_address: str = ""
    #: The addresses of the other nodes.
    addresses: frozenset[str] = frozenset()
    #: The ports that this node publishes now, each with the key of its opening.
    published: tuple[tuple[str, IncomingPort], ...] = ()
    #: The keys of all published ports of the cluster, or None until the leader has said which they are.
    published_keys: frozenset[str] | None = None


@dataclass(frozen=True, slots=True)
class Need:
    """The rules that a node needs for one purpose."""

    #: The opening to which the administrator must agree, as in `FirewallOpening.key`.
    key: str
    description: str
    rules: tuple[Rule, ...]
    #: For the cluster ports, the address of the node that the rules admit.
    address: str = ""


def node_needs(facts: FirewallFacts, firewalls: Sequence[Firewall]) -> Iterator[Need]:
    """Yields what a node needs in the firewalls of its host. Several needs can have the same key."""
    unmarked = [firewall for firewall in firewalls if not firewall.accepts_mark]
    for firewall in unmarked:
        if rules := tuple(firewall.task_rules()):
            yield Need(TASKS, "the outgoing and internal traffic of tasks", rules)
    if any(Hook.INPUT in firewall.chains for firewall in firewalls):
        udp_ports = "-".join(map(str, facts.udp_ports))
        description = f"{facts.manager_port}/tcp, {udp_ports}/udp and ICMP from this cluster's nodes"
        yield Need(NODES, description, ())
        for address in sorted(facts.addresses):
            yield Need(NODES, description, rules_for(_node_traffic(facts, address), unmarked), address)
        yield _join_need(facts, firewalls)
        if facts.serves_routes:
            description = " and ".join(f"{port.port}/tcp" for port in ROUTE_PORTS) + " for routes"
            yield Need(ROUTES, description, port_rules(ROUTE_PORTS, firewalls))
    for key, port in facts.published:
        if rules := port_rules([port], firewalls):
            yield Need(key, f"{port.port}/{port.protocol}, which {port.purpose} publishes", rules)


def is_obsolete(key: str, address: str, facts: FirewallFacts) -> bool:
    """Returns whether the rules of an earlier `Need` must go, because their node, role or published port has gone."""
    if key == JOIN:
        return not facts.is_manager
    if facts.published_keys is None:
        return False
    if key == NODES:
        return address not in facts.addresses
    return key not in NODE_OPENINGS and key not in facts.published_keys


def port_rules(ports: Iterable[IncomingPort], firewalls: Sequence[Firewall]) -> tuple[Rule, ...]:
    """Returns the rules that open ports to all clients."""
    return rules_for((traffic for port in ports for traffic in _port_traffic(port)), firewalls)


def rules_for(traffic: Iterable[Traffic], firewalls: Sequence[Firewall]) -> tuple[Rule, ...]:
    """Returns the rules that make all firewalls accept the traffic, without duplicates."""
    return tuple(dict.fromkeys(rule for each in traffic for firewall in firewalls for rule in firewall.rules(each)))


def _join_need(facts: FirewallFacts, firewalls: Sequence[Firewall]) -> Need:
    """Returns the need for the join port. A worker's has no rules, but its consent applies after a promotion."""
    port = IncomingPort("tcp", facts.manager_port + defaults.JOIN_PORT_OFFSET, "joining", is_forwarded=False)
    description = f"{port.port}/tcp for hosts that join with a token"
    if not facts.is_manager:
        return Need(JOIN, f"{description}, only while this node is a manager", ())
    return Need(JOIN, description, port_rules([port], firewalls))


def _port_traffic(port: IncomingPort) -> Iterator[Traffic]:
    purpose = f"{port.purpose} {port.port}/{port.protocol}"
    ports = range(port.port, port.port + 1)
    if port.is_forwarded:
        # DNAT has already replaced the destination. The link keeps the rule from opening Docker's or a VPN's traffic.
        yield Traffic(Hook.FORWARD, purpose, port.protocol, ports, is_to_tasks=True)
    # The host's port proxy accepts the TCP clients of an IP version that the service's network lacks.
    if not port.is_forwarded or port.protocol == "tcp":
        address = "" if not port.host_ip or ip_address(port.host_ip).is_unspecified else port.host_ip
        yield Traffic(Hook.INPUT, f"{purpose} {address}".strip(), port.protocol, ports, destination=address)


def _node_traffic(facts: FirewallFacts, address: str) -> Iterator[Traffic]:
    cluster_ports = {
        "tcp": range(facts.manager_port, facts.manager_port + 1),
        "udp": range(facts.udp_ports[0], facts.udp_ports[1] + 1),
        "icmp": range(0),
    }
    for protocol, ports in cluster_ports.items():
        purpose = f"node {address} {protocol}"
        yield Traffic(Hook.INPUT, purpose, protocol, ports, source=address)
        yield Traffic(Hook.OUTPUT, purpose, protocol, ports, destination=address)
