"""The states of a task in a rebalance, and their wording."""

from __future__ import annotations

from typing import Final

from orch_proto import objects_pb2 as objects
from orch_proto.types_pb2 import TASK_STATE_RUNNING

QUEUED: Final = objects.MOVE_STATE_QUEUED
LEAVING: Final = objects.MOVE_STATE_LEAVING
ARRIVING: Final = objects.MOVE_STATE_ARRIVING
ABANDONED: Final = objects.MOVE_STATE_ABANDONED
_VERBS: Final = {QUEUED: "will move it", ABANDONED: "did not move it"}


def is_moving(task: objects.Task) -> bool:
    """Returns whether a live task has a part in an unfinished move."""
    return task.move.state in (QUEUED, LEAVING, ARRIVING) and task.desired_state <= TASK_STATE_RUNNING


def describe(move: objects.TaskMove) -> str:
    """Says what a rebalance does with a task, and why."""
    return f"a rebalance {_VERBS.get(move.state, 'moves it')} to {move.node_name}, because {move.reason}"
