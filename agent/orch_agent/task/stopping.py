"""What a container that is to end is told. Its end is waited for in any case, so that failures are logged alone."""

from __future__ import annotations

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.runtime import Runtime
from orch_agent.task.hooks import run_hooks
from orch_model.support import logs
from orch_proto import objects_pb2 as objects

log = logs.get("task")


async def run_last_commands(runtime: Runtime, task: objects.Task, longest_s: float) -> None:
    """Runs what the service wants to be run before its program is told to end."""
    try:
        await run_hooks(runtime, task.id, "pre_stop", task.spec.container.pre_stop, longest_s)
    except TaskFailure as failure:
        log.warning("task.pre_stop_failed", task=task.id, why=str(failure))


async def thaw(runtime: Runtime, task_id: str) -> None:
    """A frozen program cannot end by itself."""
    try:
        await runtime.resume(task_id)
    except (LinkRefused, LinkLost) as error:
        log.warning("task.not_thawed", task=task_id, why=str(error))


async def send_signal(runtime: Runtime, task_id: str, number: int) -> None:
    """Signals the container's first process."""
    try:
        await runtime.kill(task_id, number)
    except LinkRefused:
        return  # it has ended meanwhile
    except LinkLost as error:
        log.warning("task.signal_unsent", task=task_id, signal=number, why=str(error))
