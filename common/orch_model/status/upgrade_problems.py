"""Detects a cluster upgrade that has begun and is not finished, or that has left something to do."""

from collections.abc import Iterator

from orch_model import compatibility
from orch_model.status.problem import ClusterProblem, Severity, sentence
from orch_model.status.snapshot import Snapshot
from orch_proto.control_pb2 import ClusterInfoResponse


def migration_problems(info: ClusterInfoResponse) -> Iterator[ClusterProblem]:
    """Yields a problem for each thing that a schema migration has left for the administrators to do."""
    for note in info.migration_notes:
        if note.team:
            name = f"team {note.team}"
            advice = "Add --allow or --domain for what its stacks use, and --except for a stack that it must not get."
        elif note.user:
            name, advice = f"user {note.user}", "Give the user a team or another role, or run `orch user rm`."
        else:
            name, advice = "cluster", "This warning ends a week after the upgrade."
        yield ClusterProblem(
            f"migration/{name} {note.summary}",
            Severity.WARNING,
            "cluster",
            name,
            note.summary,
            note.cause,
            advice,
            note.command,
            since_unix_ms=note.created_at_unix_ms,
        )


def upgrade_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem if any node runs an older version of orch than the newest manager."""
    info, nodes = snapshot.info, snapshot.nodes
    versions = {key: node.description.engine.version for key, node in nodes.items()}
    # Only the managers' versions set the target, because a worker could claim any version.
    newest = max((versions.get(each.node_id, "") for each in info.members), key=compatibility.version_key, default="")
    older = {version for version in set(versions.values()) if version and compatibility.is_newer(newest, version)}
    behind = [nodes[key] for key, version in versions.items() if version in older]
    if not behind:
        return
    summary = f"has not finished its upgrade to {newest}"
    cause = f"these nodes are not upgraded yet: {compatibility.with_versions(behind)}"
    advice = sentence(compatibility.UPGRADE_ADVICE)
    yield ClusterProblem(
        "cluster/upgrade", Severity.WARNING, "cluster", "cluster", summary, cause, advice, "orch node upgrade"
    )
