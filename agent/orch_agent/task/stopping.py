"""Stops a container. Failed steps are only logged, because the container's exit is awaited regardless."""

import asyncio
import signal
import time

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.runtime import ContainerExit, Runtime
from orch_agent.task.hooks import run_hooks
from orch_agent.task.preparation import PreparedTask
from orch_agent.task.status import StatusTracker
from orch_proto import objects_pb2 as objects
from orch_support import loggers

log = loggers.get("task")
KILL_WAIT_S = 10.0
LAST_GRACE_S = 2.0  # The minimum grace period after pre_stop, as in Kubernetes.


async def terminate(
    runtime: Runtime,
    task: objects.Task,
    prepared: PreparedTask,
    exited: asyncio.Future[ContainerExit],
    tracker: StatusTracker,
) -> ContainerExit:
    """Runs the pre_stop hooks, sends the stop signal and, after the grace period, SIGKILL. Returns the exit status.

    Args:
        runtime: the container runtime.
        task: the task to stop.
        prepared: provides the stop signal and the grace period.
        exited: completes when the container exits.
        tracker: keeps the task's status, which records whether the grace period ran out.
    """
    requested = task.spec.standalone
    grace_s = requested.stop_grace_ms / 1000 if requested.HasField("stop_grace_ms") else prepared.stop_grace_s
    deadline = time.monotonic() + grace_s
    await _run_pre_stop_hooks(runtime, task, grace_s)
    number = requested.stop_signal or prepared.stop_signal
    if number != signal.SIGKILL:
        await send_signal(runtime, task.id, number)
        await asyncio.wait({exited}, timeout=max(deadline - time.monotonic(), min(grace_s, LAST_GRACE_S)))
        tracker.status.outlasted_grace_period = grace_s > 0 and not exited.done()
    while not exited.done():
        await send_signal(runtime, task.id, signal.SIGKILL)
        await asyncio.wait({exited}, timeout=KILL_WAIT_S)
        if not exited.done():
            pid = tracker.status.container.pid
            log.warning("task.kill_timed_out", task=task.id, service=task.service_name, slot=task.slot, pid=pid)
    return exited.result()


async def _run_pre_stop_hooks(runtime: Runtime, task: objects.Task, timeout_s: float) -> None:
    """Runs a task's pre_stop hooks in its container. A failure is only logged."""
    try:
        await run_hooks(runtime, task.id, "pre_stop", task.spec.container.pre_stop, timeout_s)
    except TaskFailure:
        log.warning("task.pre_stop_failed", task=task.id)


async def thaw(runtime: Runtime, task_id: str) -> None:
    """Resumes a paused container so that it can handle its stop signal."""
    try:
        await runtime.resume(task_id)
    except (LinkRefused, LinkLost) as error:
        log.warning("task.resume_failed", task=task_id, why=str(error))


async def send_signal(runtime: Runtime, task_id: str, number: int) -> None:
    """Sends a signal to the main process of a task's container. Errors are not raised."""
    try:
        await runtime.kill(task_id, number)
    except LinkRefused:
        return  # The container has already exited, or has no process yet.
    except LinkLost as error:
        log.warning("task.signal_failed", task=task_id, signal=number, why=str(error))


async def delete_container(runtime: Runtime, task: objects.Task) -> None:
    """Deletes the task's container, if it has one, in up to five attempts."""
    for attempt in range(5):
        try:
            await runtime.delete(task.id)
            break
        except LinkLost:
            continue
        except LinkRefused as error:
            task_log = log.bind(task=task.id, service=task.service_name, slot=task.slot)
            task_log.warning("container.not_deleted", why=str(error), attempt=attempt)
            await asyncio.sleep(0.2 * (attempt + 1))
