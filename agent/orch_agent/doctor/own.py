"""What a node finds wrong with itself: its interface, its resolvers, the names that its tasks look up, its firewall."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from orch_agent.assignments import Holdings
from orch_agent.doctor.namespaces import run_inside
from orch_agent.network import probe_packets
from orch_agent.network.desired_state import Here, services_on_networks, spans_nodes
from orch_agent.network.mtu import encryption_bytes, overhead_bytes
from orch_kernel import KernelError
from orch_model.network.addressing import data_path_ports
from orch_network import limits
from orch_network.dns.upstream import parse_resolv_conf
from orch_proto import node_pb2 as calls

_RESOLV_CONF: Final = Path("/etc/resolv.conf")
#: Exists nowhere, so that a resolver answers by itself (RFC 6761).
_NO_NAME: Final = "orch-doctor.invalid"
#: Networks in which a name is looked up.
_LOOKUPS: Final = 16


@dataclass(frozen=True, slots=True)
class Lookup:
    """A name that a task must be able to resolve."""

    namespace: Path
    network: str
    name: str


async def complaints_about_resolvers() -> list[calls.NodeFinding]:
    """Those of the node's name servers that say nothing; a problem when none answers, else a note."""
    try:
        servers = parse_resolv_conf(_RESOLV_CONF.read_text(encoding="utf-8", errors="replace"))
    except OSError:
        servers = ()
    answers = await asyncio.gather(*(asyncio.to_thread(probe_packets.resolve, server, _NO_NAME) for server in servers))
    return resolver_complaints({server: answer is not None for server, answer in zip(servers, answers, strict=True)})


def resolver_complaints(answering: Mapping[str, bool]) -> list[calls.NodeFinding]:
    """What it means that these name servers answer, or do not. Pure."""
    silent = [server for server, answers in answering.items() if not answers]
    if not answering:
        return [
            calls.NodeFinding(
                subject="resolver",
                what="tasks resolve no names outside of the cluster",
                why=f"{_RESOLV_CONF} names no IPv4 name server",
                advice="add a line such as: nameserver 192.0.2.53",
                note=True,
            )
        ]
    if not silent:
        return []
    every = len(silent) == len(answering)
    verb = "does" if len(silent) == 1 else "do"
    return [
        calls.NodeFinding(
            subject="resolver",
            what="tasks resolve no names outside of the cluster" if every else "names outside of the cluster come late",
            why=f"{' and '.join(silent)} of {_RESOLV_CONF} {verb} not answer at port 53",
            advice="name a server that answers, or let the node reach it",
            note=not every,
        )
    ]


def lookups(held: Holdings, here: Here, attached: Collection[str], namespaces: Path) -> list[Lookup]:
    """For each network with a task here, one such task and the name of a service with an address there."""
    names: dict[str, str] = {}
    for service in held.services.values():
        for network_id, known in services_on_networks(service, here, ()).items():
            if known.vip:
                names.setdefault(network_id, known.name)
    found: dict[str, Lookup] = {}
    for task_id in attached:
        task = held.tasks.get(task_id)
        for on in task.networks if task is not None else ():
            network = held.networks.get(on.network_id)
            if network is not None and on.network_id in names and on.network_id not in found:
                path = namespaces / f"task-{task_id}"
                found[on.network_id] = Lookup(path, network.spec.annotations.name, names[on.network_id])
    return list(found.values())[:_LOOKUPS]


async def complaints_about_names(wanted: Iterable[Lookup]) -> list[calls.NodeFinding]:
    """The names that tasks of this node cannot resolve."""
    found = await asyncio.gather(*map(_fails, wanted))
    return [
        calls.NodeFinding(
            subject="names",
            what=f"tasks in network {lookup.network} cannot resolve {lookup.name}",
            why=f"{limits.DNS_ADDRESS} does not answer them" if answer is None else "its answer has no address",
            advice="wait half a minute for a repair and repeat; then look into the log of orchd on that node",
        )
        for lookup, answer in filter(None, found)
    ]


async def _fails(lookup: Lookup) -> tuple[Lookup, tuple[int, int] | None] | None:
    # A task that ended meanwhile has no namespace.
    with suppress(OSError, KernelError):
        answer = await run_inside(lookup.namespace, lambda: probe_packets.resolve(limits.DNS_ADDRESS, lookup.name))
        if answer is None or answer[1] == 0:
            return lookup, answer
    return None


def complaints_about_sizes(
    held: Holdings, here: Here, passing_bytes: int, interface_bytes: int
) -> list[calls.NodeFinding]:
    """Networks that cannot follow what the ways to other nodes carry: somebody has set their MTU, or IPv6 needs more.

    Args:
        held: what is assigned to this node.
        here: this node.
        passing_bytes: the largest packet that arrives at all other nodes.
        interface_bytes: the largest that the interface here takes. What exceeds that alone is split, and arrives.
    """
    found: list[calls.NodeFinding] = []
    if passing_bytes >= interface_bytes:
        return found
    for network in held.networks.values():
        if not spans_nodes(network, here):
            continue
        overhead = overhead_bytes(here.data_path_address)
        overhead += encryption_bytes(here.data_path_address) if network.spec.encrypted else 0
        fits, needed = passing_bytes - overhead, limits.MIN_IPV6_MTU if network.spec.enable_ipv6 else 0
        if max(network.spec.mtu, needed) <= fits:
            continue
        if needed > fits:
            why = f"IPv6 needs {needed} bytes, and the way to other nodes has room for {fits}"
            advice = f"have the way carry {needed + overhead} bytes, or make the network without IPv6"
        else:
            why = f"its mtu is set to {network.spec.mtu}, and the way to other nodes has room for {fits}"
            advice = f"make the network with mtu={fits}, or without an mtu: then it follows the way"
        what = f"large packets of tasks in network {network.spec.annotations.name} get lost"
        found.append(calls.NodeFinding(subject="size", what=what, why=why, advice=advice))
    return found


def complaints_of_network_process(
    status: Mapping[str, Any], nodes: Iterable[calls.ExaminedNode], data_path_port: int
) -> list[calls.NodeFinding]:
    """What the network process knows: other firewalls, whether they do harm or not; nodes that it encrypts for in vain.

    Args:
        status: its answer.
        nodes: those that are examined; of one that does not answer its manager nothing else is expected.
        data_path_port: the cluster's.
    """
    names = {node.data_path_address: node.hostname for node in nodes if node.answers}
    _, port = data_path_ports(data_path_port)
    return [
        *(_note("firewall", sentence) for sentence in status["firewalls"]),
        *(_note("network", sentence) for sentence in status["warnings"]),
        *(
            calls.NodeFinding(
                subject="encryption",
                what=f"its tasks do not reach those on {names[address]} in encrypted networks",
                why=f"no encrypted packet is answered: something drops UDP port {port}",
                advice=f"open {port}/udp between all nodes",
            )
            for address in status["silent_nodes"]
            if address in names
        ),
    ]


def _note(subject: str, sentence: str) -> calls.NodeFinding:
    what, _, why = sentence.partition(":")
    return calls.NodeFinding(subject=subject, what=what, why=why.strip(), note=True)


def driver_of(interface: str) -> str:
    """The name of the driver of a network card; empty for an interface without one."""
    with suppress(OSError):
        return (Path("/sys/class/net") / interface / "device" / "driver").readlink().name
    return ""
