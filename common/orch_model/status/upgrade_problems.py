"""Finds an upgrade that has begun and is not finished."""

from __future__ import annotations

from collections.abc import Iterator

from orch_model import compatibility
from orch_model.status.problem import ClusterProblem, Severity, sentence
from orch_model.status.snapshot import Snapshot


def upgrade_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem while changes are paused, or a node is older than a manager."""
    info, nodes = snapshot.info, snapshot.nodes
    versions = {key: node.description.engine.version for key, node in nodes.items()}
    # Only managers set the standard, because a worker could claim any version.
    newest = max((versions.get(each.node_id, "") for each in info.members), key=compatibility.version_key, default="")
    older = {version for version in set(versions.values()) if version and compatibility.is_newer(newest, version)}
    behind = [nodes[key] for key, version in versions.items() if version in older]
    severity = Severity.WARNING
    summary = f"has not finished its upgrade to {newest}"

    has_new_leader = compatibility.reads_schema(versions.get(info.leader_node_id, ""))
    if has_new_leader and not compatibility.is_converted(info.cluster):
        severity = Severity.CRITICAL
        summary = f"{summary}: tasks keep running, but changes are paused"
        cause, advice = compatibility.pause_reason(compatibility.old_managers(nodes.values()))
    elif behind:
        cause = f"these nodes are not upgraded yet: {compatibility.with_versions(behind)}"
        advice = compatibility.UPGRADE_ADVICE
    else:
        return
    yield ClusterProblem(
        "cluster/upgrade", severity, "cluster", "cluster", summary, cause, sentence(advice), "orch node upgrade"
    )
