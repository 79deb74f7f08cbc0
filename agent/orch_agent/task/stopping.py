"""Stops a container. Failed steps are only logged, because the container's exit is awaited regardless."""

from __future__ import annotations

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.runtime import Runtime
from orch_agent.task.hooks import run_hooks
from orch_model.support import logs
from orch_proto import objects_pb2 as objects

log = logs.get("task")


async def run_last_commands(runtime: Runtime, task: objects.Task, longest_s: float) -> None:
    """Runs the service's pre_stop hooks."""
    try:
        await run_hooks(runtime, task.id, "pre_stop", task.spec.container.pre_stop, longest_s)
    except TaskFailure as failure:
        log.warning("task.pre_stop_failed", task=task.id, why=str(failure))


async def thaw(runtime: Runtime, task_id: str) -> None:
    """Resumes a paused container so that it can handle its stop signal."""
    try:
        await runtime.resume(task_id)
    except (LinkRefused, LinkLost) as error:
        log.warning("task.not_thawed", task=task_id, why=str(error))


async def send_signal(runtime: Runtime, task_id: str, number: int) -> None:
    """Sends a signal to the container's main process."""
    try:
        await runtime.kill(task_id, number)
    except LinkRefused:
        return  # The container has already exited.
    except LinkLost as error:
        log.warning("task.signal_unsent", task=task_id, signal=number, why=str(error))
