"""Compatibility with task statuses written before ``TaskStatus.notice`` existed.

Such statuses remain in the store after an upgrade. The strings below are what those versions wrote. They are frozen
and do not follow the current messages.
"""

from __future__ import annotations

from orch_proto.types_pb2 import TaskState, TaskStatus


def upgraded(status: TaskStatus) -> TaskStatus:
    """Returns a current status unchanged, or a copy of an old one with the missing fields filled in."""
    if status.HasField("notice"):
        return status
    message = status.message
    copy = TaskStatus(paused=message == "paused", unschedulable="no suitable node" in message)
    copy.MergeFrom(status)
    if status.state in (TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE):
        copy.notice = message if message.startswith("out of memory") else message.partition("; ")[2]
    elif status.state <= TaskState.TASK_STATE_PENDING and message != "created":
        copy.notice = message
    return copy
