"""The states of a task that a rebalance moves to another node, and their descriptions for users."""

from typing import Final

from orch_proto import objects_pb2 as objects
from orch_proto.types_pb2 import TASK_STATE_RUNNING

QUEUED: Final = objects.MOVE_STATE_QUEUED
LEAVING: Final = objects.MOVE_STATE_LEAVING
ARRIVING: Final = objects.MOVE_STATE_ARRIVING
ABANDONED: Final = objects.MOVE_STATE_ABANDONED
_VERBS: Final = {QUEUED: "will move it", ABANDONED: "did not move it"}


def is_moving(task: objects.Task) -> bool:
    """Returns whether a live task takes part in an unfinished rebalance move.

    The task may be queued to move, be leaving its node, or be the replacement on the new node.
    """
    return task.move.state in (QUEUED, LEAVING, ARRIVING) and task.desired_state <= TASK_STATE_RUNNING


def describe(move: objects.TaskMove) -> str:
    """Returns a sentence that says to which node a rebalance moves a task, and why."""
    return f"a rebalance {_VERBS.get(move.state, 'moves it')} to {move.node_name}, because {move.reason}"
