"""Creates gap markers: pseudo-events that show where the event history is incomplete.

The events were either never recorded by this manager (missing), or deleted. Only missing events can be copied from
another manager.
"""

from orch_model.enums import enum_word
from orch_proto.control_pb2 import EVENT_LEVEL_WARNING, ClusterEvent, EventBudget, EventGap, EventTier
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER


def missing(position: int, until_ms: int, *, after_position: int = 0, since_ms: int = 0) -> ClusterEvent:
    """Returns a gap marker for events that this manager has not recorded, up to `position` and `until_ms`.

    The gap starts at `after_position` and `since_ms`, or by default at the beginning of the history.
    """
    gap = EventGap(after_position=after_position, since_unix_ms=since_ms)
    return _event(position, until_ms, gap, "no reachable manager has the events up to this time")


def expired(position: int, until_ms: int) -> ClusterEvent:
    """Returns a gap marker for events that were deleted for their age, up to `position` and `until_ms`."""
    return _event(position, until_ms, EventGap(budget=EventBudget()), "earlier events have expired")


def evicted(position: int, until_ms: int, budget: EventBudget) -> ClusterEvent:
    """Returns a gap marker for events that were deleted to save space, up to `position` and `until_ms`.

    `budget` says which tier, and possibly which owner, the events belonged to.
    """
    what = enum_word(EventTier, budget.tier).replace("_", " ")
    if budget.owner:
        what += f" of {budget.owner}*"
    return _event(position, until_ms, EventGap(budget=budget), f"earlier {what} were deleted to save space")


def is_missing(gap: ClusterEvent) -> bool:
    """Returns whether a gap marker is for events that this manager never recorded, rather than for deleted events."""
    return not gap.gap.HasField("budget")


def _event(position: int, until_ms: int, gap: EventGap, reason: str) -> ClusterEvent:
    return ClusterEvent(
        kind=OBJECT_KIND_CLUSTER,
        object_name="history",
        action="gap",
        level=EVENT_LEVEL_WARNING,
        position=position,
        timestamp_unix_ms=until_ms,
        gap=gap,
        reason=reason,
    )
