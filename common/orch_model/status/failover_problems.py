"""Finds the volumes with ``failover`` that orch does not switch to their standby by itself."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import quote

from orch_model.status.backup_problems import stack_of_volume
from orch_model.status.problem import ClusterProblem, Severity
from orch_model.status.snapshot import Snapshot


def failover_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields the problems. None follows from that of a node: it comes later, and needs a message of its own."""
    for trouble in snapshot.info.failover_troubles:
        node = snapshot.node_name(trouble.node_id)
        stack = stack_of_volume(snapshot, trouble.volume)
        if not trouble.is_due:
            yield ClusterProblem(
                f"volume/{trouble.volume}/lease",
                Severity.WARNING,
                "volume",
                trouble.volume,
                "would not fail over by itself",
                trouble.why,
                f"It needs three managers, and a working orchd on {node}. Look for `lease.` in its log.",
                "orch node ls",
                stack=stack,
            )
            continue
        summary = "waits for you to fail it over"
        if trouble.has_lease_ended:
            summary += f", and its users on {node} cannot answer, because their lease has ended"
        yield ClusterProblem(
            f"volume/{trouble.volume}/failover",
            Severity.CRITICAL,
            "volume",
            trouble.volume,
            summary,
            trouble.why,
            f"Bring {node} back, which loses nothing, or go on from the standby.",
            f"orch volume failover {quote(trouble.volume)}",
            stack=stack,
        )
