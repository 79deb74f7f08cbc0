"""Decides when a copy's next snapshot is due, and which node gets it."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from orch_manager.state.task_states import node_is_up, unschedulable_reason
from orch_manager.state.volumes.copies import node_name, usable_copies
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, VolumeCopy, VolumeStandby
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError, ResourceExhausted
from orch_support.units import format_duration_ms


@dataclass(slots=True)
class Attempts:
    """The recent attempts to send a group's snapshot. They are kept in memory, so a new leader starts afresh."""

    #: How long the last increment took. The next snapshot starts that much earlier.
    duration_ms: int = 0
    #: The node of the last attempt. Empty if no node was eligible.
    target: str = ""
    failures: int = 0
    retry_at_s: float = 0
    #: Whether to send a full copy next, because the node has refused the last increment.
    in_full: bool = False
    #: When each node began to fail, in Unix milliseconds. 0 if the node should be replaced at once.
    failing_since_ms: dict[str, int] = field(default_factory=dict)

    def add_failure(self, now_s: float, period_ms: int) -> None:
        """Counts a failed attempt, and delays the next one with exponential backoff."""
        wait_ms = min(defaults.STANDBY_RETRY_MS << min(self.failures, 20), period_ms, defaults.STANDBY_REPLACE_MS)
        self.failures += 1
        self.retry_at_s = now_s + wait_ms / 1000

    def add_refusal(self, node_id: str, error: OrchError, now_ms: int) -> None:
        """Records that the receiving node has failed. A node that lacks space is replaced at once."""
        if isinstance(error, ResourceExhausted):
            self.failing_since_ms[node_id] = 0
        elif isinstance(error, InvalidArgument) and not self.in_full:
            self.in_full = True  # The snapshot on which the increment builds may be damaged.
        else:
            self.failing_since_ms.setdefault(node_id, now_ms)

    def given_up(self, now_ms: int) -> set[str]:
        """Returns the nodes that have failed for so long that another node should get the standby."""
        limit_ms = now_ms - defaults.STANDBY_REPLACE_MS
        return {node_id for node_id, since_ms in self.failing_since_ms.items() if since_ms <= limit_ms}


def due_ms(reader: StoreReader, copy: VolumeCopy, now_ms: int, lead_ms: int) -> int | None:
    """Returns when a copy's next snapshot is due, in Unix milliseconds, or None if it cannot have one now.

    `lead_ms` is how long sending the snapshot is expected to take.
    """
    period_ms = policies_of(reader, copy.volume).standby_ms
    if not period_ms or not copy.is_subvolume or not is_available(reader, copy):
        return None
    standby = copy.standby
    if not has_standby(reader, copy) or standby.HasField("failure"):
        return now_ms
    if standby.taken_at_unix_ms > now_ms + period_ms:  # the clock has been set back
        return now_ms
    return standby.taken_at_unix_ms + period_ms - min(lead_ms, period_ms // 2)


def is_available(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a copy is the only usable one, is not locked, and is on a node that is up and not stopping."""
    node = reader.get(Node, copy.node_id)
    is_alone = [each.id for each in usable_copies(reader, copy.volume)] == [copy.id]
    is_running = node is not None and node_is_up(node) and not node.description.stop_reason
    return is_alone and is_running and not copy.HasField("lock")


def is_standby_unwanted(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a copy's standby may be dropped, because the volume no longer has a `standby` policy.

    The standby is kept while the copy is unavailable, since it may then be the only data left.
    """
    return copy.HasField("standby") and not policies_of(reader, copy.volume).standby_ms and is_available(reader, copy)


def require_no_outage(reader: StoreReader, what: str, standby: VolumeStandby, now_ms: int) -> None:
    """Keeps the standby on its node during a short outage, because another node would need a full copy.

    Raises:
        FailedPrecondition: the node takes no tasks for now, and its standby has not been failing for long.
    """
    node = reader.get(Node, standby.node_id)
    if node is None or _is_drained(node) or not (reason := unschedulable_reason(node)):
        return
    if now_ms - (standby.failure.since_unix_ms or now_ms) < defaults.STANDBY_REPLACE_MS:
        name = node_name(reader, node.id)
        advice = f"see orch node ls; after {format_duration_ms(defaults.STANDBY_REPLACE_MS)}, another node takes over"
        raise FailedPrecondition(what, f"{name} cannot take a snapshot now ({reason})", advice)


def choose_node(
    suitable: Sequence[str], current: str, nodes_with_snapshots: Collection[str], given_up: Collection[str]
) -> str:
    """Returns the node for the next snapshot.

    The current standby node is preferred, and then a node with older snapshots, because both need only an increment.
    """
    return min(
        suitable, key=lambda node_id: (node_id in given_up, node_id != current, node_id not in nodes_with_snapshots)
    )


def _is_drained(node: Node | None) -> bool:
    return node is not None and node.spec.availability == NODE_AVAILABILITY_DRAIN
