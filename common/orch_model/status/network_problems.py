"""Turns the measurements of a network check into findings, for `orch doctor network` and for `orch status`.

Every node probes every other node, so one fault shows up in many probes. These rules report each fault once: a path
between two nodes counts only for the first check that it fails, and paths that fail in the same way are blamed on as
few nodes as possible.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Final, NamedTuple

from orch_model.network.addressing import data_path_ports
from orch_model.status.blocked_traffic import BETWEEN_NODES, EGRESS, PORTS, PROXY
from orch_model.status.diagnosis import Diagnosis, diagnosis
from orch_model.status.examination import Examination
from orch_proto.node_pb2 import ExaminedNode, PeerProbe

#: The largest clock skew that is not reported. Certificates and log order depend on synchronised clocks.
_CLOCK_MS: Final = 1000
_MAX_LISTED_PATHS: Final = 4
#: The path MTU that nodes report when only the smallest ping gets a reply.
_SMALL_PING_BYTES: Final = 96
#: The subjects of the findings which show that traffic does not flow.
_BLOCKED_SUBJECTS: Final = BETWEEN_NODES | {PORTS, PROXY, EGRESS, "unreachable-ports"}
#: The host names at the two ends of a network path.
type NodePair = frozenset[str]
#: Builds the finding for all paths that fail in one particular way, given the nodes to blame.
type _Failure = Callable[[Examination, tuple[str, ...], Mapping[NodePair, PeerProbe]], Diagnosis]


def diagnose(examination: Examination) -> list[Diagnosis]:
    """Evaluates a network test, and returns all findings, with problems before informational notes."""
    found = [
        *_unreachable_nodes(examination),
        *_refused(examination),
        *_broken_paths(examination),
        *_small_mtus(examination),
        *_closed_ports(examination),
        *_unreachable_client_ports(examination),
        *_clocks(examination),
        *_local_findings(examination),
    ]
    return sorted(found, key=lambda finding: finding.is_note)


def blocked_traffic(examination: Examination) -> list[Diagnosis]:
    """Returns the findings of a network check that belong in `orch status`: those which show that traffic is blocked.

    Nodes that have not taken part are no finding, because the status has other rules for nodes that are down. A
    finding's key stays the same while the same nodes are affected.
    """
    found = [*_broken_paths(examination), *_unreachable_client_ports(examination)]
    # Findings are not merged across nodes, so that repairing one node does not turn the rest into a new problem.
    for node_id, complaint in _complaints(examination):
        name = examination.name(node_id)
        own = complaint.about((name,))
        if own.subject in BETWEEN_NODES:  # The status lists it under the cluster, so its summary must name the node.
            own = replace(own, summary=f"{own.summary} on {name}")
        found.append(own)
    blocked = {each.key: each for each in found if each.subject in _BLOCKED_SUBJECTS and not each.is_note}
    return list(blocked.values())


# ---- single nodes ----------------------------------------------------------------------------------------------------


def _unreachable_nodes(examination: Examination) -> list[Diagnosis]:
    pinged_by: dict[str, list[str]] = {}
    for source, target, probe in examination.probes():
        if probe.answers_ping:
            pinged_by.setdefault(target, []).append(examination.name(source))
    found = []
    for node in examination.nodes:
        # A hung network process also keeps a node from answering, and must not be taken for a stopped daemon.
        if problems := examination.unhealthy.get(node.node_id):
            advice = "read the log on that node: journalctl -u 'orch*' -p warning"
            found.append(diagnosis("node", (node.hostname,), "cannot start tasks", problems, advice))
            continue
        if node.answers:
            if not node.data_path_address:
                found.append(_no_data_path(node))
            continue
        callers = pinged_by.get(node.node_id)
        if callers:
            why = (
                f"its host replies to pings from {_join_names(sorted(callers))}: orchd is not running or cannot reach "
                "a manager"
            )
            advice = "run systemctl status orchd on that node; managers listen on port 2377"
            advice += "; if it left the cluster: orch node rm"
        else:
            why = f"its host is unreachable too ({node.data_path_address or 'no address known'})"
            advice = "power it on or repair its network; if it is permanently lost: orch node rm --force"
        found.append(diagnosis("node", (node.hostname,), "does not respond to the manager", why, advice))
    return found


def _no_data_path(node: ExaminedNode) -> Diagnosis:
    why = "it has no data-path address, which is normal for a rootless node"
    return diagnosis("node", (node.hostname,), "its tasks cannot reach tasks on other nodes", why, is_note=True)


def _refused(examination: Examination) -> list[Diagnosis]:
    names: dict[str, list[str]] = {}
    for node_id, why in examination.refused.items():
        names.setdefault(why, []).append(examination.name(node_id))
    return [diagnosis("node", tuple(sorted(nodes)), "could not be examined", why) for why, nodes in names.items()]


class _Complaint(NamedTuple):
    """The content of a `NodeFinding` in hashable form, so that identical findings of several nodes can be merged."""

    subject: str
    what: str
    why: str
    advice: str
    command: str
    is_note: bool

    def about(self, names: tuple[str, ...]) -> Diagnosis:
        """Returns this complaint as a finding about the nodes with the given names."""
        found = diagnosis(self.subject, names, self.what, self.why, self.advice, is_note=self.is_note)
        return replace(found, command=self.command)


def _complaints(examination: Examination) -> list[tuple[str, _Complaint]]:
    """Returns each finding that a node has reported about itself, with the node's ID."""
    return [
        (node_id, _Complaint(each.subject, each.what, each.why, each.advice, each.command, each.note))
        for node_id, result in (*examination.opened.items(), *examination.probed.items())
        for each in result.findings
    ]


def _local_findings(examination: Examination) -> list[Diagnosis]:
    """Returns the findings that nodes report about themselves, with identical findings merged across nodes."""
    reporters: dict[_Complaint, list[str]] = {}
    for node_id, complaint in _complaints(examination):
        reporters.setdefault(complaint, []).append(examination.name(node_id))
    return [complaint.about(tuple(sorted(names))) for complaint, names in reporters.items()]


def _unreachable_client_ports(examination: Examination) -> list[Diagnosis]:
    """Returns a finding for each node whose routes or published ports work on its host, but not from other nodes."""
    eligible = examination.in_overlay()
    ports: dict[str, set[int]] = {}
    callers: dict[str, list[str]] = {}
    for source, target, probe in examination.probes():
        # If no packet gets through at all, that has a finding of its own.
        if probe.blocked_ports and target in eligible and _first_failure(probe) is not _no_connectivity:
            ports.setdefault(target, set()).update(probe.blocked_ports)
            callers.setdefault(target, []).append(examination.name(source))
    return [
        diagnosis(
            "unreachable-ports",
            (examination.name(target),),
            f"cannot be reached on {', '.join(f'{port}/tcp' for port in sorted(ports[target]))}",
            f"probes on the host itself get an answer, but those from {_join_names(sorted(names))} do not: a firewall "
            "in front of the host, or a rule for its network interface, blocks them",
            "open these ports in your provider's firewall; if only some clients may connect, admit the other nodes too",
        )
        for target, names in callers.items()
    ]


def _clocks(examination: Examination) -> list[Diagnosis]:
    if len(examination.clocks) < 2:
        return []
    middle = median(examination.clocks.values())
    allowed = _CLOCK_MS + examination.clocks_took_ms
    skewed = {node_id: clock - middle for node_id, clock in examination.clocks.items() if abs(clock - middle) > allowed}
    return [
        diagnosis(
            "clock",
            (examination.name(node_id),),
            f"its clock is {abs(skew_ms) / 1000:.0f} s {'ahead' if skew_ms > 0 else 'behind'}",
            "certificates and the order of log lines depend on it",
            "synchronise all nodes with the same time source (chrony, systemd-timesyncd)",
        )
        for node_id, skew_ms in skewed.items()
    ]


def _closed_ports(examination: Examination) -> list[Diagnosis]:
    callers: dict[tuple[str, int], list[str]] = {}
    for source, target, probe in examination.probes():
        for port in probe.closed_ports:
            callers.setdefault((target, port), []).append(examination.name(source))
    return [
        diagnosis(
            "port",
            tuple(sorted(names)),
            f"cannot connect to manager {examination.name(target)} at port {port}/tcp",
            "a firewall drops or rejects the connection",
            f"open {port}/tcp on managers for all nodes",
        )
        for (target, port), names in callers.items()
    ]


# ---- paths between nodes --------------------------------------------------------------------------------------------


def _broken_paths(examination: Examination) -> list[Diagnosis]:
    eligible = examination.in_overlay()
    tried: set[NodePair] = set()
    failing: dict[_Failure, dict[NodePair, PeerProbe]] = {}
    for source, target, probe in examination.probes():
        if source not in eligible or target not in eligible:
            continue
        path = frozenset((examination.name(source), examination.name(target)))
        tried.add(path)
        failure = _first_failure(probe)
        if failure is _no_encryption and not examination.opened[target].can_encrypt:
            continue
        if failure:
            failing.setdefault(failure, {})[path] = probe
    return [failure(examination, _culprits(paths, tried), paths) for failure, paths in failing.items()]


def _first_failure(probe: PeerProbe) -> _Failure | None:
    """Returns the function that reports the first check that a probe failed, or None if all checks passed.

    Only the first failure counts, because the later checks depend on the earlier checks.
    """
    if not probe.overlay_small:
        return _no_overlay if probe.answers_ping else _no_connectivity
    if not probe.overlay_full:
        return _too_large
    if not probe.overlay_stream:
        return _no_stream
    return _no_encryption if probe.encrypted_overlay_fails else None


def _culprits(paths: Collection[NodePair], tried: Collection[NodePair]) -> tuple[str, ...]:
    """Returns the names of the nodes to blame for the failing network paths.

    If the nodes that have no working path account for every failure, only those nodes are blamed. Otherwise both ends
    of each failing path are blamed.
    """
    ends = sorted({name for path in paths for name in path})
    counts = Counter(name for path in tried for name in path)
    working = {name for path in tried if path not in paths for name in path}
    # If only one path of a node was tried, the fault may as well be at its other end.
    isolated = {name for name in ends if counts[name] > 1 and name not in working}
    return tuple(sorted(isolated) if all(path & isolated for path in paths) else ends)


def _between(paths: Collection[NodePair], culprits: Sequence[str]) -> str:
    """Describes the affected paths, such as "between a and b"."""
    pairs = sorted(tuple(sorted(path)) for path in paths)
    if len(pairs) > 1 and len(culprits) == 1:
        return f"between {culprits[0]} and all other nodes"
    named = [" and ".join(pair) for pair in pairs[:_MAX_LISTED_PATHS]]
    more = f", and {len(pairs) - _MAX_LISTED_PATHS} more pairs" if len(pairs) > _MAX_LISTED_PATHS else ""
    return f"between {', '.join(named)}{more}"


def _no_connectivity(
    examination: Examination, culprits: tuple[str, ...], paths: Mapping[NodePair, PeerProbe]
) -> Diagnosis:
    addresses = [node.data_path_address for node in examination.nodes if examination.name(node.node_id) in culprits]
    found = diagnosis(
        "path",
        culprits,
        f"tasks cannot reach each other {_between(paths, culprits)}",
        f"the data-path addresses ({', '.join(addresses)}) answer neither ping nor the overlay's UDP packets",
        f"check the routes between these addresses, and open {examination.data_path_port}/udp between all nodes, "
        "also in your provider's firewall",
    )
    return _with_host_firewalls(examination, found)


def _no_overlay(examination: Examination, culprits: tuple[str, ...], paths: Mapping[NodePair, PeerProbe]) -> Diagnosis:
    port = examination.data_path_port
    found = diagnosis(
        "overlay",
        culprits,
        f"tasks cannot reach each other {_between(paths, culprits)}",
        f"ping works but the overlay does not: something drops VXLAN on UDP port {port}",
        f"open {port}/udp between all nodes, also in your provider's firewall; if the port is taken (as on VMware), "
        "use `orch cluster update --data-path-port`",
    )
    return _with_host_firewalls(examination, found)


def _no_encryption(
    examination: Examination, culprits: tuple[str, ...], paths: Mapping[NodePair, PeerProbe]
) -> Diagnosis:
    _, port = data_path_ports(examination.data_path_port)
    found = diagnosis(
        "encryption",
        culprits,
        f"tasks on encrypted networks cannot reach each other {_between(paths, culprits)}",
        f"the plain overlay works but the encrypted one does not: something drops WireGuard on UDP port {port}",
        f"open {port}/udp between all nodes, also in your provider's firewall",
    )
    return _with_host_firewalls(examination, found)


def _with_host_firewalls(examination: Examination, found: Diagnosis) -> Diagnosis:
    """Adds to the finding about a blocked path the firewall chains of its nodes that may drop its packets."""
    chains = {
        examination.name(node_id): result.dropping_chains
        for node_id, result in examination.probed.items()
        if result.dropping_chains and examination.name(node_id) in found.names
    }
    if not chains:
        return found
    named = [f"{' or '.join(chains[name])} on {name}" for name in sorted(chains)[:_MAX_LISTED_PATHS]]
    return replace(
        found,
        cause=f"{found.cause}; it may be the firewall's {', or '.join(named)}",
        advice=f"let orch open the firewall of {_join_names(sorted(chains))}; if it already has, {found.advice}",
        command="orch node firewall --apply",
    )


def _too_large(examination: Examination, culprits: tuple[str, ...], paths: Mapping[NodePair, PeerProbe]) -> Diagnosis:
    """Returns the finding that large overlay packets are lost on some paths between nodes.

    The MTU is measured with pings, so such loss means that either large pings or large UDP packets are blocked.
    """
    del examination
    mtu = min((probe.path_mtu_bytes for probe in paths.values()), default=0)
    size = f"pings of {mtu} bytes pass, but UDP packets of that size do not"
    return diagnosis(
        "size",
        culprits,
        f"large packets from tasks are lost {_between(paths, culprits)}",
        size if mtu > _SMALL_PING_BYTES else "large pings are lost too, so orch cannot measure the path MTU",
        "raise the path MTU to match the interfaces, or set a smaller mtu in the network's driver_opts",
    )


def _small_mtus(examination: Examination) -> list[Diagnosis]:
    """Reports paths whose MTU is below the largest interface MTU. Networks adapt, but transfers are slower."""
    widest = max((result.mtu_bytes for result in examination.opened.values()), default=0)
    probes = [
        (frozenset((examination.name(source), examination.name(target))), probe)
        for source, target, probe in examination.probes()
        if probe.path_mtu_bytes > _SMALL_PING_BYTES
    ]
    narrow: dict[NodePair, PeerProbe] = {}
    for path, probe in probes:
        is_narrower_direction = path not in narrow or probe.path_mtu_bytes <= narrow[path].path_mtu_bytes
        if probe.path_mtu_bytes < widest and is_narrower_direction:
            narrow[path] = probe
    if not narrow:
        return []
    culprits = _culprits(narrow, {path for path, _ in probes})
    mtu = min(probe.path_mtu_bytes for probe in narrow.values())
    interfaces = sorted(
        f"{examination.name(node_id)}: {result.interface} {result.mtu_bytes}"
        for node_id, result in examination.opened.items()
        if examination.name(node_id) in culprits
    )
    return [
        diagnosis(
            "mtu",
            culprits,
            f"packets of more than {mtu} bytes do not pass {_between(narrow, culprits)}",
            f"an interface or the path has a smaller MTU ({'; '.join(interfaces)}; the largest is {widest})",
            "networks adapt within a minute, but are faster if all paths have the same MTU",
            is_note=True,
        )
    ]


def _no_stream(examination: Examination, culprits: tuple[str, ...], paths: Mapping[NodePair, PeerProbe]) -> Diagnosis:
    cards = {
        f"{examination.name(node_id)}: {result.interface}{f' ({result.driver})' if result.driver else ''}"
        for node_id, result in examination.opened.items()
        if examination.name(node_id) in culprits
    }
    return diagnosis(
        "offload",
        culprits,
        f"TCP connections from tasks hang {_between(paths, culprits)}",
        "single packets pass but streams do not: a network card miscalculates VXLAN checksums",
        f"disable offloading and retry: ethtool -K INTERFACE tx-checksum-ip-generic off ({'; '.join(sorted(cards))})",
    )


def _join_names(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
