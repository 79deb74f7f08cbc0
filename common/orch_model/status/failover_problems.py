"""Finds volumes that have recently failed over, and volumes whose automatic failover does not work."""

from collections.abc import Iterator

from orch_model.events import FAILED_OVER
from orch_model.status.problem import ClusterProblem, Severity
from orch_model.status.snapshot import Snapshot
from orch_model.status.standby_problems import outage_advice
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterEvent
from orch_proto.types_pb2 import VOLUME_COPY_STATE_DIVERGED


def failover_problems(snapshot: Snapshot, no_leader_key: str) -> Iterator[ClusterProblem]:
    """Yields a problem for each volume with ``failover`` that cannot, or would not, fail over automatically.

    Without a leader, it also warns that the tasks which mount these volumes will be fenced. The problems are not marked
    as consequences of the node's outage, because they arise later and need their own notification.
    """
    if snapshot.info.no_leader_for_ms:
        yield from (_without_leader(snapshot, volume, no_leader_key) for volume in snapshot.info.leased_volumes)
    for trouble in snapshot.info.failover_troubles:
        node = snapshot.node_name(trouble.node_id)
        stack = snapshot.stack_of_volume(trouble.volume)
        if not trouble.is_due:
            yield ClusterProblem(
                f"volume/{trouble.volume}/lease",
                Severity.WARNING,
                "volume",
                trouble.volume,
                "would not fail over automatically",
                trouble.why,
                f"Remove the cause. Until then, you must run `orch volume failover {trouble.volume}` if {node} fails.",
                "orch volume ls",
                stack=stack,
            )
            continue
        advice = outage_advice(snapshot, trouble.volume, trouble.node_id, trouble.standby_node_id)
        summary = "waits for you to fail it over" if advice.offers_failover else "cannot fail over"
        if trouble.has_lease_ended:
            summary += f", and its tasks on {node} are fenced, because their lease has expired"
        yield ClusterProblem(
            f"volume/{trouble.volume}/failover",
            Severity.CRITICAL,
            "volume",
            trouble.volume,
            summary,
            trouble.why,
            advice.text,
            advice.command,
            stack=stack,
        )


def recent_failovers(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a warning for each volume that has recently failed over to its standby.

    The service works again, but people must learn that it has lost the writes since the last snapshot.
    """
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
            _advice_after_failover(snapshot, event),
            "orch volume ls",
            since_unix_ms=event.timestamp_unix_ms,
            stack=snapshot.stack_of_volume(event.object_name),
        )


def _advice_after_failover(snapshot: Snapshot, event: ClusterEvent) -> str:
    """Names the diverged copy on the node that this failover has left, if that copy still exists."""
    ending = "This notice ends on its own."
    node_id = event.attributes.get("node", "")
    for copy in snapshot.info.unusable_copies:
        if (copy.volume, copy.node_id, copy.state) == (event.object_name, node_id, VOLUME_COPY_STATE_DIVERGED):
            return f"Those writes may be in the diverged copy on {snapshot.node_name(node_id)}. {ending}"
    return ending


def _without_leader(snapshot: Snapshot, volume: str, no_leader_key: str) -> ClusterProblem:
    return ClusterProblem(
        f"volume/{volume}/lease",
        Severity.CRITICAL,
        "volume",
        volume,
        "has failover, so the tasks that mount it stop answering when its lease expires",
        "only a leader with a quorum renews its lease",
        "Restore the quorum. They then answer again without a restart.",
        "orch --stale cluster info",
        caused_by=no_leader_key,
        stack=snapshot.stack_of_volume(volume),
    )
