"""Turns what the nodes have found in the check of their hosts into the problems and notes of `orch status`."""

from collections.abc import Iterator
from shlex import quote
from typing import Final

from orch_model.host_check import ADDRESS_SUBJECT
from orch_model.status.diagnosis import Diagnosis, diagnosis
from orch_model.status.problem import ClusterProblem, Severity, sentence
from orch_model.status.snapshot import Snapshot
from orch_model.system_accounts import GATEWAY_USER, MANAGER_USER
from orch_proto.objects_pb2 import HostFinding
from orch_support.text import natural_key

#: The summary for each subject that says more than that the host is unfit.
_SUMMARIES: Final = {
    ADDRESS_SUBJECT: "cannot exchange overlay traffic with other nodes",
    MANAGER_USER: "runs its manager as root",
    GATEWAY_USER: "runs its gateway as root",
}


def host_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem for each reason why a node's host would be refused as a new node, or runs a process as root."""
    for node_id, finding in _findings(snapshot):
        if not _is_note(snapshot, finding):
            name = snapshot.node_name(node_id)
            yield ClusterProblem(
                f"node/{node_id}/host/{finding.subject}",
                Severity.WARNING,
                "node",
                name,
                _SUMMARIES.get(finding.subject, "does not meet orch's requirements"),
                finding.why,
                sentence(finding.advice),
                f"orch node inspect {quote(name)}",
            )


def account_problems(snapshot: Snapshot) -> Iterator[Diagnosis]:
    """Yields an `orch doctor` finding for each manager and gateway that runs as root."""
    for node_id, finding in _findings(snapshot):
        if finding.subject in (MANAGER_USER, GATEWAY_USER):
            names = (snapshot.node_name(node_id),)
            yield diagnosis(finding.subject, names, _SUMMARIES[finding.subject], finding.why, finding.advice)


def host_notes(snapshot: Snapshot) -> list[str]:
    """Returns a line for each finding that needs no action, such as SELinux, with the nodes that have reported it."""
    names: dict[str, list[str]] = {}
    for node_id, finding in _findings(snapshot):
        if _is_note(snapshot, finding):
            names.setdefault(f"{finding.why}: {finding.advice}", []).append(snapshot.node_name(node_id))
    return [f"On {', '.join(sorted(nodes, key=natural_key))}, {text}." for text, nodes in sorted(names.items())]


def _findings(snapshot: Snapshot) -> Iterator[tuple[str, HostFinding]]:
    for node_id, node in snapshot.nodes.items():
        for finding in node.description.host_findings:
            if node_id not in snapshot.down:
                yield node_id, finding


def _is_note(snapshot: Snapshot, finding: HostFinding) -> bool:
    # The only node of a cluster sends no overlay traffic, so its data-path address does not matter yet.
    return finding.is_note or (finding.subject == ADDRESS_SUBJECT and len(snapshot.nodes) == 1)
