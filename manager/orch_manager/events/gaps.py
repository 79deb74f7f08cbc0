"""Gaps are events that stand for missing or deleted ones. Only missing ones can be copied from another manager."""

from __future__ import annotations

from orch_model.enums import enum_word
from orch_proto.control_pb2 import EVENT_LEVEL_WARNING, ClusterEvent, EventBudget, EventGap, EventTier
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER


def missing(position: int, until_ms: int, *, after_position: int = 0, since_ms: int = 0) -> ClusterEvent:
    """Returns the gap for the events up to a position and a time that this manager has not recorded."""
    gap = EventGap(after_position=after_position, since_unix_ms=since_ms)
    return _event(position, until_ms, gap, "no reachable manager has the events up to this time")


def expired(position: int, until_ms: int) -> ClusterEvent:
    """Returns the gap for the events up to a position and a time that were too old."""
    return _event(position, until_ms, EventGap(budget=EventBudget()), "earlier events have expired")


def evicted(position: int, until_ms: int, budget: EventBudget) -> ClusterEvent:
    """Returns the gap for the events of a budget, up to a position and a time, that were deleted to save space."""
    what = enum_word(EventTier, budget.tier).replace("_", " ")
    if budget.owner:
        what += f" of {budget.owner}*"
    return _event(position, until_ms, EventGap(budget=budget), f"earlier {what} were deleted to save space")


def is_missing(gap: ClusterEvent) -> bool:
    """Returns whether a gap stands for events that were never recorded, as opposed to deleted ones."""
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
