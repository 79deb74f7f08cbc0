"""Turns the measurements of `orch doctor network` into findings.

Every node probes every other node, so one fault shows up in many probes. These rules report each fault once: a path
between two nodes counts only for the first check that it fails, and paths that fail in the same way are blamed on as
few nodes as possible.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from orch_model.status.diagnosis import Diagnosis, diagnosis
from orch_model.status.examination import Examination
from orch_proto.node_pb2 import ExaminedNode, PeerProbe

#: The largest clock skew that is not reported. Certificates and log order depend on synchronised clocks.
_CLOCK_MS: Final = 1000
_MAX_LISTED_PATHS: Final = 4
#: The path MTU that nodes report when only the smallest ping gets a reply.
_SMALL_PING_BYTES: Final = 96
#: The host names at the two ends of a network path.
NodePair = frozenset[str]
#: Builds the finding for all paths that fail in one particular way, given the nodes to blame.
_Failure = Callable[[Examination, tuple[str, ...], Mapping[NodePair, PeerProbe]], Diagnosis]


def diagnose(examination: Examination) -> list[Diagnosis]:
    """Evaluates a network test, and returns all findings, with problems before informational notes."""
    forwarding, quoted = _forwarding(examination)
    found = [
        *_unreachable_nodes(examination),
        *_refused(examination),
        *_broken_paths(examination),
        *_small_mtus(examination),
        *_closed_ports(examination),
        *forwarding,
        *_clocks(examination),
        *_local_findings(examination, quoted),
    ]
    return sorted(found, key=lambda finding: finding.is_note)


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
    is_note: bool


def _local_findings(examination: Examination, quoted: Collection[str]) -> list[Diagnosis]:
    """Returns the findings that nodes report about themselves, with identical findings merged across nodes.

    Findings whose text is in `quoted` are left out, because another finding already includes them.
    """
    reporters: dict[_Complaint, list[str]] = {}
    for node_id, result in (*examination.opened.items(), *examination.probed.items()):
        for each in result.findings:
            if each.what not in quoted:
                complaint = _Complaint(each.subject, each.what, each.why, each.advice, each.note)
                reporters.setdefault(complaint, []).append(examination.name(node_id))
    return [
        diagnosis(each.subject, tuple(sorted(names)), each.what, each.why, each.advice, is_note=each.is_note)
        for each, names in reporters.items()
    ]


def _forwarding(examination: Examination) -> tuple[list[Diagnosis], set[str]]:
    """Returns findings for nodes that drop outbound task traffic, and the firewall notes quoted in those findings."""
    found = []
    quoted: set[str] = set()
    eligible = examination.in_overlay()
    for node_id, result in examination.probed.items():
        reached = [probe for probe in result.probes if probe.answers_ping]
        forwards_nothing = bool(reached) and not any(probe.forwarded for probe in reached)
        if node_id not in eligible or not forwards_nothing:
            continue
        notes = [each for each in examination.opened[node_id].findings if each.subject == "firewall"]
        quoted |= {note.what for note in notes}
        why = "; ".join(note.what for note in notes) or "the node drops forwarded packets"
        advice = "allow forwarding from and to the interfaces orn-* in its firewall"
        found.append(
            diagnosis("firewall", (examination.name(node_id),), "its tasks cannot reach external hosts", why, advice)
        )
    return found, quoted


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
    return None if probe.overlay_stream else _no_stream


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
    del examination
    return diagnosis(
        "path",
        culprits,
        f"no packet gets through {_between(paths, culprits)}",
        "the data-path addresses respond to neither ping nor UDP",
        "check cables, routes and firewalls; orch node inspect shows the addresses",
    )


def _no_overlay(examination: Examination, culprits: tuple[str, ...], paths: Mapping[NodePair, PeerProbe]) -> Diagnosis:
    port = examination.data_path_port
    return diagnosis(
        "overlay",
        culprits,
        f"tasks cannot reach each other {_between(paths, culprits)}",
        f"ping works but the overlay does not: something drops VXLAN on UDP port {port}",
        f"open {port}/udp between all nodes; if it is taken (as on VMware), use orch cluster update --data-path-port",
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
