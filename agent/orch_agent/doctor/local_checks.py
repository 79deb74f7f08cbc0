"""Checks the node's own interface, resolvers and service name resolution."""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from orch_agent.assignments import AssignedObjects
from orch_agent.doctor.namespaces import run_inside
from orch_agent.network import probe_packets
from orch_agent.network.desired_state import LocalNode, service_on_network, spans_nodes
from orch_agent.network.mtu import encryption_bytes, overhead_bytes
from orch_kernel import KernelError
from orch_network import limits
from orch_network.dns.upstream import parse_resolv_conf
from orch_proto import node_pb2 as calls

_RESOLV_CONF: Final = Path("/etc/resolv.conf")
#: A name that cannot exist, so a resolver responds without forwarding the query (RFC 6761).
_NONEXISTENT_NAME: Final = "orch-doctor.invalid"
#: The maximum number of networks in which name resolution is tested.
_MAX_LOOKUPS: Final = 16


@dataclass(frozen=True, slots=True)
class Lookup:
    """A planned DNS test: a service name to resolve from the network namespace of a task on this node."""

    namespace: Path
    network: str
    name: str


async def check_resolvers() -> list[calls.NodeFinding]:
    """Queries the node's name servers and reports those that do not respond."""
    try:
        servers = parse_resolv_conf(_RESOLV_CONF.read_text(encoding="utf-8", errors="replace"))
    except OSError:
        servers = ()
    answers = await asyncio.gather(
        *(asyncio.to_thread(probe_packets.resolve, server, _NONEXISTENT_NAME) for server in servers)
    )
    return resolver_findings({server: response is not None for server, response in zip(servers, answers, strict=True)})


def resolver_findings(answering: Mapping[str, bool]) -> list[calls.NodeFinding]:
    """Turns the results of probing the node's name servers into findings for `orch doctor`.

    `answering` says for each server whether it responded. The finding is a problem if all servers are unresponsive, and
    only a note if some are, or if none is configured.
    """
    silent = [server for server, answers in answering.items() if not answers]
    if not answering:
        return [
            calls.NodeFinding(
                subject="resolver",
                what="tasks cannot resolve names outside the cluster",
                why=f"{_RESOLV_CONF} lists no name server",
                advice="add a line such as: nameserver 192.0.2.53",
                note=True,
            )
        ]
    if not silent:
        return []
    all_failed = len(silent) == len(answering)
    verb = "does" if len(silent) == 1 else "do"
    return [
        calls.NodeFinding(
            subject="resolver",
            what="tasks cannot resolve names outside the cluster"
            if all_failed
            else "names outside the cluster resolve slowly",
            why=f"{' and '.join(silent)} in {_RESOLV_CONF} {verb} not respond on port 53",
            advice="configure a working name server, or allow the node to reach this one",
            note=not all_failed,
        )
    ]


def lookups(
    assigned: AssignedObjects, local_node: LocalNode, attached: Collection[str], namespaces: Path
) -> list[Lookup]:
    """Plans the DNS tests of a network check: one local task and one service name for each network that has both.

    At most `_MAX_LOOKUPS` are returned.
    """
    names: dict[str, str] = {}
    for service in assigned.services.values():
        for on in service.networks:
            if service_on_network(service, on, (), local_node, spans=False).vip:
                names.setdefault(on.network_id, service.name)
    found: dict[str, Lookup] = {}
    for task_id in attached:
        task = assigned.tasks.get(task_id)
        if task is None:
            continue
        for attachment in task.networks:
            network = assigned.networks.get(attachment.network_id)
            if network is not None and network.id in names:
                lookup = Lookup(namespaces / f"task-{task_id}", network.spec.annotations.name, names[network.id])
                found.setdefault(network.id, lookup)
    return list(found.values())[:_MAX_LOOKUPS]


async def check_names(planned: Iterable[Lookup]) -> list[calls.NodeFinding]:
    """Runs the planned DNS lookups in the tasks' network namespaces, and returns a finding for each failure."""
    findings = await asyncio.gather(*map(_check_name, planned))
    return [finding for finding in findings if finding is not None]


async def _check_name(lookup: Lookup) -> calls.NodeFinding | None:
    try:
        response = await run_inside(lookup.namespace, lambda: probe_packets.resolve(limits.DNS_ADDRESS, lookup.name))
    except OSError, KernelError:
        return None  # The task has exited and lost its namespace.
    if response is None:
        why = f"{limits.DNS_ADDRESS} does not respond"
    else:
        _code, record_count = response
        if record_count:
            return None
        why = "the response contains no address"
    return calls.NodeFinding(
        subject="names",
        what=f"tasks in network {lookup.network} cannot resolve {lookup.name}",
        why=why,
        advice="wait 30 seconds for an automatic repair and try again; if it persists, check orchd's log on that node",
    )


def check_mtus(
    assigned: AssignedObjects, local_node: LocalNode, min_path_mtu: int, interface_bytes: int
) -> list[calls.NodeFinding]:
    """Returns a finding for each overlay network whose packets are too large for the path to other nodes.

    A network normally adapts to the path MTU. It cannot if its MTU is fixed, or if IPv6 needs more than the path
    carries.

    Args:
        assigned: the node's assignments.
        local_node: this node.
        min_path_mtu: the size in bytes of the largest packet that reaches all other nodes.
        interface_bytes: the local interface's MTU. Packets that exceed only this limit are fragmented and arrive.
    """
    found: list[calls.NodeFinding] = []
    if min_path_mtu >= interface_bytes:
        return found
    for network in assigned.networks.values():
        if not spans_nodes(network, local_node):
            continue
        overhead = overhead_bytes(local_node.data_path_address)
        if network.spec.encrypted:
            overhead += encryption_bytes(local_node.data_path_address)
        fits = min_path_mtu - overhead
        needed = limits.MIN_IPV6_MTU if network.spec.enable_ipv6 else 0
        if max(network.spec.mtu, needed) <= fits:
            continue
        if needed > fits:
            reason = f"IPv6 needs {needed} bytes, but the path to other nodes carries only {fits}"
            advice = f"raise the path MTU to {needed + overhead} bytes, or create the network without IPv6"
        else:
            reason = f"its mtu is set to {network.spec.mtu}, but the path to other nodes carries only {fits}"
            advice = f"create the network with mtu={fits}, or omit mtu so that it adapts to the path"
        what = f"large packets between tasks in network {network.spec.annotations.name} are dropped"
        found.append(calls.NodeFinding(subject="size", what=what, why=reason, advice=advice))
    return found


def network_process_notes(status: Mapping[str, Any]) -> list[calls.NodeFinding]:
    """Turns the warnings in the network process's status response into notes for `orch doctor`."""
    return [
        calls.NodeFinding(subject=subject, what=what, why=why, note=True)
        for subject, pairs in status["notes"].items()
        for what, why in pairs
    ]


def interface_driver(interface: str) -> str:
    """Returns the name of an interface's driver, or an empty string if it has none."""
    with suppress(OSError):
        return (Path("/sys/class/net") / interface / "device" / "driver").readlink().name
    return ""
