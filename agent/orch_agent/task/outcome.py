"""Decides whether a container that ended by itself has completed or failed. Pure."""

from __future__ import annotations

import signal

from orch_agent.errors import TaskFailure
from orch_agent.runtime import ContainerExit
from orch_proto import types_pb2 as types

OOM_REMARK = "out of memory: a process of the container was killed"


def completion_message(end: ContainerExit) -> str:
    """Returns the status message of a task that has completed.

    The exit code decides, as in Swarm. A memory kill that the main process survived is only a remark.

    Raises:
        TaskFailure: the exit code is not 0, or is unknown.
    """
    if end.oom_killed and end.code in (None, 128 + signal.SIGKILL):
        raise TaskFailure(
            "out of memory: the container reached its memory limit and was killed; raise "
            "deploy.resources.limits.memory or use less",
            types.FAILURE_REASON_OOM,
        )
    if end.code is None:
        raise TaskFailure("the container exited with an unknown status", types.FAILURE_REASON_LOST)
    remark = f"; {OOM_REMARK}" if end.oom_killed else ""
    if end.code != 0:
        reason = types.FAILURE_REASON_SIGNAL if end.code > 128 else types.FAILURE_REASON_EXIT_CODE
        raise TaskFailure(f"task: non-zero exit ({end.code}){remark}", reason)
    return "finished"
