"""Probes the paths through the node's own host: from clients to its ports, from HAProxy to routers, and out of tasks.

Only packets decide whether a path works. The host's firewall rules are read after a probe has failed, to name the
chains that may have dropped it.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from orch_agent.doctor import probe_host
from orch_agent.doctor.handshakes import Answer, Target, reaches_router, repeat_handshakes, tcp_handshakes
from orch_agent.doctor.namespaces import run_inside
from orch_agent.doctor.responder import PORT, Responder, listening_sockets
from orch_agent.firewall.commands import opening_commands
from orch_agent.firewall.ports import ROUTE_PORTS, IncomingPort
from orch_agent.network import probe_packets
from orch_kernel import KernelError
from orch_kernel.process import create_files_as
from orch_model.status.blocked_traffic import EGRESS, PORTS, PROXY
from orch_network.addresses import IPV4, IPV6, Family, format_address
from orch_network.datapath.rules.ruleset import cidr
from orch_network.datapath.uplink import UPLINK_POOLS, Uplink
from orch_network.host.firewall import dropping_chains
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.nftables import Hook, Nftables
from orch_network.kernel.rtnetlink import outgoing_link
from orch_proto.node_pb2 import NodeFinding

#: The kernel repeats a lost SYN after one second, so this allows for two.
_TIMEOUT_S: Final = 1.5
#: A service can publish thousands of ports, which a firewall usually treats alike. So only some are probed.
_PORTS_PER_SERVICE: Final = 4
_MAX_PORTS: Final = {"tcp": 64, "udp": 3}
_APPLY: Final = "orch node firewall --apply"
#: Stands for the internet in a route lookup. The address is reserved for documentation (RFC 5737).
_DISTANT_HOST: Final = socket.inet_aton("203.0.113.1")


@dataclass(frozen=True, slots=True)
class PortResults:
    """Which of a node's ports have answered the probe host. A port is in neither list if its probe was inconclusive."""

    open: list[IncomingPort] = field(default_factory=list)
    #: The ports that the host blocks.
    closed: list[IncomingPort] = field(default_factory=list)


def chains_that_drop(family: Family, hooks: Iterable[Hook], *, is_marked: bool) -> list[str]:
    """Returns the names of the chains of the host's firewall that may drop packets at the given hooks.

    `is_marked` says whether orch marks these packets, so that they pass the chains that have its rule at the top.
    """
    with suppress(KernelError), closing(Nftables(family)) as nftables:
        names = (name for hook in hooks for name in dropping_chains(nftables, hook, is_marked=is_marked))
        return list(dict.fromkeys(names))
    return []


async def _firewall_cause(family: Family, hooks: Iterable[Hook], *, is_marked: bool) -> str:
    chains = await asyncio.to_thread(chains_that_drop, family, hooks, is_marked=is_marked)
    if chains:
        return f"the host's firewall blocks the packets, probably in {' or '.join(chains)}"
    return "the host loses the packets, but not in a firewall chain: check its NAT rules, routes and tc filters"


# ---- from clients to the node's ports --------------------------------------------------------------------------------


def choose_ports(ports: Iterable[IncomingPort]) -> list[IncomingPort]:
    """Returns the TCP and UDP ports that one check probes: the first few of each service, up to a limit."""
    chosen: list[IncomingPort] = []
    by_service: Counter[tuple[str, str]] = Counter()
    by_protocol: Counter[str] = Counter()
    for port in ports:
        by_service[port.service_id, port.protocol] += 1
        if by_service[port.service_id, port.protocol] > _PORTS_PER_SERVICE:
            continue
        by_protocol[port.protocol] += 1
        if by_protocol[port.protocol] <= _MAX_PORTS.get(port.protocol, 0):
            chosen.append(port)
    return chosen


async def probe_ports(
    outside: Path, targets: Mapping[IncomingPort, Target], local_services: Collection[str]
) -> PortResults:
    """Probes a node's ports from the probe host.

    Args:
        outside: the probe host's network namespace.
        targets: the address at which to probe each port.
        local_services: the IDs of the services whose published ports lead to a task on this node.
    """
    tcp = {port: target for port, target in targets.items() if port.protocol == "tcp"}
    udp = {port: target for port, target in targets.items() if port.protocol == "udp"}
    datagrams = asyncio.gather(*(run_inside(outside, partial(reaches_router, target)) for target in udp.values()))
    results, arrived = await asyncio.gather(_probe_tcp_ports(outside, tcp, local_services), datagrams)
    results.closed.extend(port for port, has_arrived in zip(udp, arrived, strict=True) if not has_arrived)
    return results


async def _probe_tcp_ports(
    outside: Path, targets: Mapping[IncomingPort, Target], local_services: Collection[str]
) -> PortResults:
    """Probes TCP ports from the probe host, and decides for each port that fails whether the host is to blame.

    A published port may simply have no application behind it. So the node probes it too, with packets that do not pass
    the chains for clients, and the answers are compared.
    """
    from_outside = await run_inside(outside, partial(tcp_handshakes, set(targets.values()), _TIMEOUT_S))
    failed = [target for target, answer in from_outside.items() if answer != Answer.ACCEPTED]
    from_node = await asyncio.to_thread(tcp_handshakes, failed, _TIMEOUT_S)
    # This comes last, because the application may have begun to listen since the first probe, as during a deploy.
    from_outside |= await run_inside(outside, partial(repeat_handshakes, failed))
    results = PortResults()
    for port, target in targets.items():
        if from_outside[target] == Answer.ACCEPTED:
            results.open.append(port)
            continue
        is_listening = port in ROUTE_PORTS or from_node[target] == Answer.ACCEPTED
        # If neither probe is answered and the task is on another node, the fault may be there.
        should_answer = from_node[target] == Answer.REFUSED or port.service_id in local_services
        if is_listening or (should_answer and from_outside[target] == Answer.NONE):
            results.closed.append(port)
    return results


async def closed_port_findings(closed: Sequence[IncomingPort], family: Family) -> list[NodeFinding]:
    """Returns the finding that clients cannot reach the closed ports, with the commands that open them."""
    if not closed:
        return []
    hooks = sorted({Hook.FORWARD if port.is_forwarded else Hook.INPUT for port in closed})
    listed = ", ".join(f"{port.port}/{port.protocol} ({port.purpose})" for port in closed)
    commands = await asyncio.to_thread(opening_commands, closed)
    if commands:
        advice = f"run `{' && '.join(commands)}` on the host, or let orch open all the ports that it needs"
    else:
        advice = "allow these ports on the host"
    # A Compose file often publishes a port only for its author's laptop, and opening it could expose a database.
    if any(port not in ROUTE_PORTS for port in closed):
        private = "if a port need not be public, remove it from `ports` (routes and other services work without it)"
        advice = f"{private}; otherwise {advice}"
    advice += f"; if only some clients may connect, admit the probes from {probe_host.ADDRESSES[family]} too"
    return [
        NodeFinding(
            subject=PORTS,
            what=f"does not admit clients to {listed}",
            why=await _firewall_cause(family, hooks, is_marked=False),
            advice=advice,
            command=_APPLY if commands else "",
        )
    ]


# ---- from HAProxy to the routers -------------------------------------------------------------------------------------


async def probe_router(router: Path, haproxy_user_id: int) -> list[NodeFinding]:
    """Connects to a router as HAProxy does, with the same user and address, and returns a finding if that fails.

    Args:
        router: the network namespace of the temporary network's router.
        haproxy_user_id: the UID of HAProxy's user.
    """

    def listen() -> socket.socket:
        return socket.create_server((format_address(_own_uplink().route_address(IPV4)), PORT))

    def connect(target: Target) -> Answer:
        create_files_as(haproxy_user_id)  # Firewall rules for a user match the owner of the socket.
        return tcp_handshakes([target], _TIMEOUT_S)[target]

    with await run_inside(router, listen) as server:
        # `run_inside` discards its thread, and with it the changed user.
        answer = await run_inside(Path("/proc/self/ns/net"), partial(connect, server.getsockname()))
    if answer == Answer.ACCEPTED:
        return []
    return [
        NodeFinding(
            subject=PROXY,
            what="cannot serve routes, because its proxy's connections to tasks fail",
            why=await _firewall_cause(IPV4, [Hook.OUTPUT, Hook.INPUT], is_marked=True),
            advice=f"allow that host to connect to {cidr(UPLINK_POOLS[IPV4])}, the addresses of its own networks",
            command="orch node firewall",
        )
    ]


def _own_uplink() -> Uplink:
    """Returns the uplink of the router in whose network namespace the thread is."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((probe_host.ADDRESSES[IPV4], PORT))  # sends nothing, but selects an address of the uplink
        return Uplink.with_address(socket.inet_aton(sock.getsockname()[0]))


# ---- out of tasks ----------------------------------------------------------------------------------------------------


async def default_route_findings(router: Path) -> list[NodeFinding]:
    """Returns a finding if the host has an IPv4 route to the internet for its own packets, but none for its tasks'.

    No probe may leave the cluster's hosts, so none uses the default route. Instead, this looks the route up.
    """
    sender = (await run_inside(router, _own_uplink)).router_address(IPV4)
    with closing(NetlinkSocket(NETLINK_ROUTE)) as link:
        if not outgoing_link(link, _DISTANT_HOST) or outgoing_link(link, _DISTANT_HOST, sender=sender):
            return []
    return [
        NodeFinding(
            subject="egress",
            what="has no route to the internet for its tasks",
            why="the host routes only its own packets there: a routing rule, such as a VPN's, or net.ipv4.ip_forward=0",
            advice=f"see `ip rule` on that host, and let it route the packets from {cidr(UPLINK_POOLS[IPV4])}",
        )
    ]


async def probe_egress(task: Path, outside: Path, families: Iterable[Family]) -> list[str]:
    """Sends packets from a task to the probe host, and returns the kinds that get no answer, such as "IPv4 UDP".

    Args:
        task: the network namespace of the placeholder task.
        outside: the probe host's network namespace.
        families: the address families that both have.
    """

    async def fails(family: Family, protocol: str) -> str:
        address = probe_host.ADDRESSES[family]
        works = await run_inside(task, partial(_tcp_works if protocol == "TCP" else _udp_works, address))
        return "" if works else f"{family.name} {protocol}"

    families = list(families)
    sockets = await run_inside(outside, partial(listening_sockets, with_ipv6=IPV6 in families))
    with closing(await Responder.start(*sockets)):
        failed = await asyncio.gather(*(fails(family, protocol) for family in families for protocol in ("TCP", "UDP")))
    return list(filter(None, failed))


def _tcp_works(address: str) -> bool:
    return tcp_handshakes([(address, PORT)], _TIMEOUT_S)[address, PORT] == Answer.ACCEPTED


def _udp_works(address: str) -> bool:
    return bool(probe_packets.echo([probe_packets.Packet(address, probe_packets.SMALL_BYTES)], PORT, _TIMEOUT_S))


async def egress_findings(failed: Sequence[str], *, reaches_other_nodes: bool | None) -> list[NodeFinding]:
    """Returns the finding that the node's tasks cannot connect out, if the probes show that.

    Args:
        failed: the result of `probe_egress`.
        reaches_other_nodes: whether a task reaches the other nodes that its host reaches. None if that is unknown.
    """
    # The other nodes are behind a real interface, so they count for more than the probe host: a firewall may well
    # forward only to that interface. They are probed only over TCP, so a failure of UDP alone remains a problem.
    if reaches_other_nodes and f"{IPV4.name} TCP" in failed:
        return []
    if failed:
        what = f"blocks the outgoing connections of its tasks ({', '.join(failed)})"
    elif reaches_other_nodes is False:
        what = "blocks the outgoing connections of its tasks, at least to the hosts of other nodes"
    else:
        return []
    family = IPV6 if failed and failed[0].startswith(IPV6.name) else IPV4
    return [
        NodeFinding(
            subject=EGRESS,
            what=what,
            why=await _firewall_cause(family, [Hook.FORWARD], is_marked=True),
            advice=f"let that host forward packets from {cidr(UPLINK_POOLS[family])}, and their replies",
            command="orch node firewall",
        )
    ]
