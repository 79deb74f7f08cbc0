"""From what nodes found on their ways to each other to sentences about what is wrong. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from orch_proto import defaults
from orch_proto.node_pb2 import ExaminedNode, NetworkExamineResult, NodeFinding, PeerProbe

#: How far a clock may be off before somebody is told; certificates and the order of log lines depend on clocks.
_CLOCK_MS: Final = 1000
_NAMED_WAYS: Final = 4
#: What nodes say of a way on which no larger ping is answered.
_SMALL_PING_BYTES: Final = 96
#: Two nodes, by hostname.
Way = frozenset[str]


@dataclass(frozen=True, slots=True)
class Finding:
    """What is wrong, why, and what to do; a ``note`` is worth knowing and no problem."""

    subject: str
    nodes: tuple[str, ...]
    what: str
    why: str
    advice: str = ""
    note: bool = False


@dataclass(slots=True)
class Examination:
    """What an examination gathered."""

    #: Those that were to take part.
    nodes: Sequence[ExaminedNode]
    #: What nodes said of themselves, by node id.
    opened: dict[str, NetworkExamineResult] = field(default_factory=dict)
    #: What they found of each other, by node id.
    probed: dict[str, NetworkExamineResult] = field(default_factory=dict)
    #: Why a node that answers took no part, by node id.
    refused: dict[str, str] = field(default_factory=dict)
    #: Why a connected node cannot start tasks, by node id.
    unhealthy: dict[str, str] = field(default_factory=dict)
    #: Clocks of nodes in Unix milliseconds, by node id, read within ``clocks_took_ms``.
    clocks: dict[str, int] = field(default_factory=dict)
    clocks_took_ms: int = 0
    #: UDP port of overlays.
    data_path_port: int = defaults.DATA_PATH_PORT

    def name(self, node_id: str) -> str:
        """A node's hostname."""
        return next(node.hostname or node.node_id for node in self.nodes if node.node_id == node_id)

    def probes(self) -> Iterable[tuple[str, str, PeerProbe]]:
        """Each probe with the ids of who sent it and whom it was for."""
        for source, result in self.probed.items():
            for probe in result.probes:
                yield source, probe.node_id, probe

    def in_overlay(self) -> set[str]:
        """The ids of the nodes that could be reached over an overlay."""
        failed = {
            node_id
            for node_id, result in self.opened.items()
            if any(complaint.subject == "overlay" for complaint in result.complaints)
        }
        able = {node.node_id for node in self.nodes if node.answers and node.data_path_address}
        return able & self.opened.keys() - failed


def diagnose(examination: Examination) -> list[Finding]:
    """Everything that is wrong or worth knowing, problems first."""
    forwarding, used_notes = _forwarding(examination)
    found = [
        *_silent_nodes(examination),
        *_refused(examination),
        *_ways(examination),
        *_narrow_ways(examination),
        *_closed_ports(examination),
        *forwarding,
        *_clocks(examination),
        *_own_complaints(examination, used_notes),
    ]
    return sorted(found, key=lambda finding: finding.note)


# ---- single nodes ----------------------------------------------------------------------------------------------------


def _silent_nodes(examination: Examination) -> list[Finding]:
    pinged_by: dict[str, list[str]] = {}
    for source, target, probe in examination.probes():
        if probe.answers_ping:
            pinged_by.setdefault(target, []).append(examination.name(source))
    found = []
    for node in examination.nodes:
        if problems := examination.unhealthy.get(node.node_id):
            advice = "read the log on that node: journalctl -u 'orch*' -p warning"
            found.append(Finding("node", (node.hostname,), "cannot start tasks", problems, advice))
            continue
        if node.answers:
            if not node.data_path_address:
                found.append(_outside(node))
            continue
        callers = pinged_by.get(node.node_id)
        if callers:
            why = f"its host answers {_listed(sorted(callers))}: orchd does not run there, or does not reach a manager"
            advice = "look there: systemctl status orchd; managers take connections at port 2377"
            advice += "; if it left the cluster: orch node rm"
        else:
            why = f"nobody reaches its host either ({node.data_path_address or 'no address known'})"
            advice = "switch it on or mend its network; if it is gone for good: orch node rm --force"
        found.append(Finding("node", (node.hostname,), "does not answer the manager", why, advice))
    return found


def _outside(node: ExaminedNode) -> Finding:
    why = "it has no data-path address, as without root"
    return Finding("node", (node.hostname,), "its tasks do not reach those of other nodes", why, note=True)


def _refused(examination: Examination) -> list[Finding]:
    names: dict[str, list[str]] = {}
    for node_id, why in examination.refused.items():
        names.setdefault(why, []).append(examination.name(node_id))
    return [Finding("node", tuple(sorted(nodes)), "could not be examined", why) for why, nodes in names.items()]


def _own_complaints(examination: Examination, used: Collection[str]) -> list[Finding]:
    """What nodes say of themselves; the same of several nodes is said once."""
    speakers: dict[tuple[str, str, str, str, bool], list[str]] = {}
    for node_id, result in (*examination.opened.items(), *examination.probed.items()):
        for complaint in result.complaints:
            if complaint.what not in used:
                speakers.setdefault(_as_key(complaint), []).append(examination.name(node_id))
    return [
        Finding(subject, tuple(sorted(names)), what, why, advice, note)
        for (subject, what, why, advice, note), names in speakers.items()
    ]


def _as_key(complaint: NodeFinding) -> tuple[str, str, str, str, bool]:
    return complaint.subject, complaint.what, complaint.why, complaint.advice, complaint.note


def _forwarding(examination: Examination) -> tuple[list[Finding], set[str]]:
    """Nodes that drop what tasks send outward; and what they say of their firewalls, which explains it."""
    found, used = [], set()
    for node_id, result in examination.probed.items():
        reached = [probe for probe in result.probes if probe.answers_ping]
        if node_id not in examination.in_overlay() or not reached or any(probe.forwarded for probe in reached):
            continue
        notes = [each for each in examination.opened[node_id].complaints if each.subject == "firewall"]
        used |= {note.what for note in notes}
        why = "; ".join(note.what for note in notes) or "something on it drops forwarded packets"
        advice = "have its firewall accept packets that are forwarded from and to the interfaces orn-*"
        found.append(Finding("firewall", (examination.name(node_id),), "its tasks reach nothing outside", why, advice))
    return found, used


def _clocks(examination: Examination) -> list[Finding]:
    if len(examination.clocks) < 2:
        return []
    middle = median(examination.clocks.values())
    allowed = _CLOCK_MS + examination.clocks_took_ms
    off = {node_id: clock - middle for node_id, clock in examination.clocks.items() if abs(clock - middle) > allowed}
    return [
        Finding(
            "clock",
            (examination.name(node_id),),
            f"its clock is {abs(by_ms) / 1000:.0f} s {'ahead' if by_ms > 0 else 'behind'}",
            "certificates and the order of log lines depend on it",
            "have all nodes keep time with one source (chrony, systemd-timesyncd)",
        )
        for node_id, by_ms in off.items()
    ]


def _closed_ports(examination: Examination) -> list[Finding]:
    callers: dict[tuple[str, int], list[str]] = {}
    for source, target, probe in examination.probes():
        for port in probe.closed_ports:
            callers.setdefault((target, port), []).append(examination.name(source))
    return [
        Finding(
            "port",
            tuple(sorted(names)),
            f"cannot connect to manager {examination.name(target)} at port {port}/tcp",
            "a firewall between them drops or refuses it",
            f"open {port}/tcp on managers for all nodes",
        )
        for (target, port), names in callers.items()
    ]


# ---- ways between nodes ----------------------------------------------------------------------------------------------


def _ways(examination: Examination) -> list[Finding]:
    able = examination.in_overlay()
    tried: set[Way] = set()
    troubled: dict[str, dict[Way, PeerProbe]] = {}
    for source, target, probe in examination.probes():
        if source not in able or target not in able:
            continue
        way = frozenset((examination.name(source), examination.name(target)))
        tried.add(way)
        trouble = _trouble_of(probe)
        if trouble:
            troubled.setdefault(trouble, {})[way] = probe
    return [_TROUBLES[trouble](examination, _culprits(ways, tried), ways) for trouble, ways in troubled.items()]


def _trouble_of(probe: PeerProbe) -> str:
    """The first thing that fails on a way: each later one needs those before."""
    if not probe.overlay_small:
        return "overlay" if probe.answers_ping else "way"
    if not probe.overlay_full:
        return "size"
    return "" if probe.overlay_stream else "stream"


def _culprits(ways: Collection[Way], tried: Collection[Way]) -> tuple[str, ...]:
    """The nodes with which every way is in trouble, if they explain all of it; else both ends of every way."""
    ends = sorted({name for way in ways for name in way})
    alone = [
        name
        for name in ends
        if len(with_it := [way for way in tried if name in way]) > 1 and all(way in ways for way in with_it)
    ]
    return tuple(alone if all(way & set(alone) for way in ways) else ends)


def _between(ways: Collection[Way], culprits: Sequence[str]) -> str:
    """Where it happens, in words."""
    pairs = sorted(tuple(sorted(way)) for way in ways)
    if len(pairs) > 1 and len(culprits) == 1:
        return f"between {culprits[0]} and all other nodes"
    named = [" and ".join(pair) for pair in pairs[:_NAMED_WAYS]]
    more = f", and {len(pairs) - _NAMED_WAYS} more pairs" if len(pairs) > _NAMED_WAYS else ""
    return f"between {', '.join(named)}{more}"


def _no_way(examination: Examination, culprits: tuple[str, ...], ways: Mapping[Way, PeerProbe]) -> Finding:
    del examination
    return Finding(
        "way",
        culprits,
        f"no packet gets through {_between(ways, culprits)}",
        "neither ping nor UDP is answered at the data-path addresses",
        "look for a cable, route or firewall that parts them; orch node inspect shows the addresses",
    )


def _no_overlay(examination: Examination, culprits: tuple[str, ...], ways: Mapping[Way, PeerProbe]) -> Finding:
    port = examination.data_path_port
    return Finding(
        "overlay",
        culprits,
        f"tasks do not reach each other {_between(ways, culprits)}",
        f"ping is answered and the overlay is not: something drops VXLAN, UDP port {port}",
        f"open {port}/udp between all nodes; where others use it, as VMware does: orch cluster update --data-path-port",
    )


def _too_large(examination: Examination, culprits: tuple[str, ...], ways: Mapping[Way, PeerProbe]) -> Finding:
    """Where hosts answer large pings, networks follow what passes; so here they do not, or UDP alone is cut."""
    del examination
    passing = min((probe.path_mtu_bytes for probe in ways.values()), default=0)
    size = f"pings of {passing} bytes pass, and UDP of that size does not"
    return Finding(
        "size",
        culprits,
        f"large packets of tasks get lost {_between(ways, culprits)}",
        size if passing > _SMALL_PING_BYTES else "and large pings too, so orch cannot tell what passes",
        "let the way carry what the interfaces do, or give networks a smaller mtu (driver_opts of a stack file)",
    )


def _narrow_ways(examination: Examination) -> list[Finding]:
    """Ways that carry less than the widest interface takes: networks follow, and transfers are slower."""
    widest = max((result.mtu_bytes for result in examination.opened.values()), default=0)
    probes = [
        (frozenset((examination.name(source), examination.name(target))), probe)
        for source, target, probe in examination.probes()
        if probe.path_mtu_bytes > _SMALL_PING_BYTES
    ]
    narrow: dict[Way, PeerProbe] = {}
    for way, probe in probes:
        if probe.path_mtu_bytes < widest and probe.path_mtu_bytes <= narrow.get(way, probe).path_mtu_bytes:
            narrow[way] = probe
    if not narrow:
        return []
    culprits = _culprits(narrow, {way for way, _ in probes})
    passing = min(probe.path_mtu_bytes for probe in narrow.values())
    interfaces = sorted(
        f"{examination.name(node_id)}: {result.interface} {result.mtu_bytes}"
        for node_id, result in examination.opened.items()
        if examination.name(node_id) in culprits
    )
    return [
        Finding(
            "mtu",
            culprits,
            f"packets of more than {passing} bytes do not pass {_between(narrow, culprits)}",
            f"an interface or something on the way takes no more ({'; '.join(interfaces)}; the widest takes {widest})",
            "networks follow that within a minute; they are faster with one MTU on all ways",
            note=True,
        )
    ]


def _no_stream(examination: Examination, culprits: tuple[str, ...], ways: Mapping[Way, PeerProbe]) -> Finding:
    cards = {
        f"{examination.name(node_id)}: {result.interface}{f' ({result.driver})' if result.driver else ''}"
        for node_id, result in examination.opened.items()
        if examination.name(node_id) in culprits
    }
    return Finding(
        "offload",
        culprits,
        f"TCP connections of tasks hang {_between(ways, culprits)}",
        "single packets pass and streams do not: a network card computes checksums of VXLAN wrongly",
        f"turn that off and repeat: ethtool -K INTERFACE tx-checksum-ip-generic off ({'; '.join(sorted(cards))})",
    )


_TROUBLES: Final[Mapping[str, Callable[[Examination, tuple[str, ...], Mapping[Way, PeerProbe]], Finding]]] = {
    "way": _no_way,
    "overlay": _no_overlay,
    "size": _too_large,
    "stream": _no_stream,
}


def _listed(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
