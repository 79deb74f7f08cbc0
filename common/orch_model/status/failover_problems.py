"""Finds the volumes that have failed over, and those with ``failover`` that orch does not switch by itself."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import quote

from orch_model.events import FAILED_OVER
from orch_model.status.backup_problems import stack_of_volume
from orch_model.status.problem import ClusterProblem, Severity
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.control_pb2 import FailoverTrouble


def failover_problems(snapshot: Snapshot, no_leader_key: str) -> Iterator[ClusterProblem]:
    """Yields the problems. None follows from that of a node: it comes later, and needs a message of its own."""
    if snapshot.info.no_leader_for_ms:
        yield from (_without_leader(snapshot, volume, no_leader_key) for volume in snapshot.info.leased_volumes)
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
        summary, advice, command = _way_on(snapshot, trouble)
        if trouble.has_lease_ended:
            summary += f", and its users on {node} cannot answer, because their lease has ended"
        yield ClusterProblem(
            f"volume/{trouble.volume}/failover",
            Severity.CRITICAL,
            "volume",
            trouble.volume,
            summary,
            trouble.why,
            f"Bring {node} back, which loses nothing{advice}",
            command,
            stack=stack,
        )


def _way_on(snapshot: Snapshot, trouble: FailoverTrouble) -> tuple[str, str, str]:
    """Returns the summary, the end of the advice, and a command that works now."""
    volume = quote(trouble.volume)
    if not trouble.standby_node_id:
        return "cannot fail over", ". If it is lost for good, restore a backup.", f"orch backup ls {volume}"
    if trouble.standby_node_id in snapshot.down:
        standby = snapshot.node_name(trouble.standby_node_id)
        return "cannot fail over", f", or {standby}, to go on from the standby.", "orch node ls"
    return "waits for you to fail it over", ", or go on from the standby.", f"orch volume failover {volume}"


def recent_failovers(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a notice for each. The service is well again, but people must learn that it has lost writes."""
    since_ms = snapshot.now_unix_ms - defaults.STATUS_FAILOVER_MS
    for event in snapshot.events:
        if event.action != FAILED_OVER or event.timestamp_unix_ms < since_ms:
            continue
        yield ClusterProblem(
            f"volume/{event.object_name}/failover/{event.timestamp_unix_ms}",
            Severity.WARNING,
            "volume",
            event.object_name,
            f"failed over {event.reason}",
            "whatever was written after that time is not in the volume",
            "Those writes are in the old node's diverged copy until you remove it. This notice ends by itself.",
            "orch volume ls",
            since_unix_ms=event.timestamp_unix_ms,
            stack=stack_of_volume(snapshot, event.object_name),
        )


def _without_leader(snapshot: Snapshot, volume: str, no_leader_key: str) -> ClusterProblem:
    return ClusterProblem(
        f"volume/{volume}/lease",
        Severity.CRITICAL,
        "volume",
        volume,
        f"has failover, so its users stop answering after {defaults.LEASE_MS // 1000} s without a leader",
        "only a leader with a quorum renews its lease",
        "Restore the quorum. They then answer again without a restart.",
        "orch --stale cluster info",
        caused_by=no_leader_key,
        stack=stack_of_volume(snapshot, volume),
    )
