"""Waits until a stack has converged or clearly will not."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from orch_cli.deploy.convergence import ServiceConvergence, ServiceProgress
from orch_cli.deploy.monitor import TaskMonitor
from orch_cli.deploy.progress import DeployProgress
from orch_cli.deploy.pulls import PullTracker
from orch_cli.deploy.watch import StackState, follow, read_current
from orch_cli.errors import EXIT_ERROR, EXIT_OK, EXIT_ROLLED_BACK, EXIT_TIMEOUT, EXIT_UNPLACEABLE
from orch_proto.control_pb2 import Filter
from orch_proto.types_pb2 import (
    UPDATE_STATE_COMPLETED,
    UPDATE_STATE_ROLLBACK_COMPLETED,
)

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

TICK_S: Final = 0.1  # monitor periods end without an event from the manager
SETTLE_S: Final = 3.0  # gives a node time to return, or a stopping task time to free its resources


@dataclass(frozen=True, slots=True)
class WaitResult:
    """The outcome of a wait: the exit status, the final state of the services, and whether the user detached."""

    status: int
    services: Sequence[ServiceProgress]
    elapsed_s: float
    detached: bool = False

    @property
    def warning(self) -> str:
        """A warning that lists possible one-shot tasks with no exit status yet, or an empty string."""
        names = ", ".join(service.name for service in self.services if service.unfinished)
        return names and (
            f"warning: still running, so the exit status is not known: {names}\n"
            "         to wait for a one-shot task, use `deploy.mode: replicated-job`; for a server, add a health check"
        )


def exit_status(services: Sequence[ServiceProgress]) -> int | None:
    """Returns the exit status for a final state, or None to keep waiting. `is_stuck` covers unplaced tasks."""
    verdicts = {service.verdict for service in services}
    if verdicts <= {ServiceConvergence.CONVERGED}:
        return EXIT_OK
    verdicts.discard(ServiceConvergence.BLOCKED)  # the dependency determines the outcome
    if not verdicts <= {
        ServiceConvergence.CONVERGED,
        ServiceConvergence.FAILED,
        ServiceConvergence.PAUSED,
        ServiceConvergence.ROLLED_BACK,
    }:
        return None
    return EXIT_ERROR if ServiceConvergence.FAILED in verdicts else EXIT_ROLLED_BACK


def is_stuck(services: Sequence[ServiceProgress]) -> bool:
    """Returns whether some tasks cannot be placed and no other service is making progress."""
    verdicts = {service.verdict for service in services}
    return ServiceConvergence.UNPLACED in verdicts and verdicts <= {
        ServiceConvergence.CONVERGED,
        ServiceConvergence.FAILED,
        ServiceConvergence.BLOCKED,
        ServiceConvergence.UNPLACED,
        ServiceConvergence.PAUSED,
        ServiceConvergence.ROLLED_BACK,
    }


async def wait_converged(
    stub: ControlAsyncStub,
    name: str,
    filters: Sequence[Filter],
    *,
    names: frozenset[str],
    progress: DeployProgress,
    timeout_s: float,
    started: float,
) -> WaitResult:
    """Watches a stack until it converges, fails or times out.

    Args:
        stub: the control API.
        name: the stack name.
        filters: selects the objects to watch.
        names: the full names of the services to wait for.
        progress: the display to update.
        timeout_s: the time limit, counted from ``started``.
        started: ``time.monotonic()`` at the start of the deploy.
    """
    state = StackState(name)
    state.notify = progress.notify
    pulls = PullTracker(stub, state)
    interrupted = asyncio.Event()
    loop = asyncio.get_running_loop()
    with suppress(NotImplementedError, RuntimeError):
        loop.add_signal_handler(signal.SIGINT, interrupted.set)
    watcher = asyncio.create_task(
        _watch(
            stub,
            state,
            filters,
            names=names,
            show=lambda services: progress.update(services, time.monotonic() - started, pulls.slowest(services)),
            started=started,
            deadline=started + timeout_s,
        )
    )
    poller = asyncio.create_task(pulls.run())
    interrupt = asyncio.create_task(interrupted.wait())
    try:
        await asyncio.wait({watcher, interrupt}, return_when=asyncio.FIRST_COMPLETED)
        if watcher.done():
            return watcher.result()
        return WaitResult(EXIT_OK, [], time.monotonic() - started, detached=True)
    finally:
        with suppress(NotImplementedError, RuntimeError):
            loop.remove_signal_handler(signal.SIGINT)
        for task in (watcher, interrupt, poller):
            task.cancel()
        await asyncio.gather(watcher, interrupt, poller, return_exceptions=True)
        progress.close()


def _services(state: StackState, names: frozenset[str], started: float, monitor: TaskMonitor) -> list[ServiceProgress]:
    """Returns the progress of the named services, ignoring rollbacks that finished before ``started``."""
    started_unix_ms = 1000 * (time.time() - (time.monotonic() - started))
    services = []
    for service in state.services.values():
        if service.spec.annotations.name not in names:
            continue
        status = service.update_status
        is_over = status.state == UPDATE_STATE_ROLLBACK_COMPLETED
        if is_over and 0 < status.completed_at_unix_ms < started_unix_ms:
            present = type(service)()
            present.CopyFrom(service)
            present.update_status.state = UPDATE_STATE_COMPLETED
            services.append(present)
        else:
            services.append(service)
    tasks = {identifier: list(own.values()) for identifier, own in state.tasks.items()}
    return monitor.evaluate(services, tasks, now_s=time.monotonic(), now_unix_s=time.time())


async def _watch(
    stub: ControlAsyncStub,
    state: StackState,
    filters: Sequence[Filter],
    *,
    names: frozenset[str],
    show: Callable[[Sequence[ServiceProgress]], None],
    started: float,
    deadline: float,
) -> WaitResult:
    services: list[ServiceProgress] = []
    monitor = TaskMonitor()
    last_progress_s = time.monotonic()
    async with aclosing(follow(stub, state, filters, deadline, tick_s=TICK_S)) as changes:
        async for _ in changes:
            services = _services(state, names, started, monitor)
            now = time.monotonic()
            show(services)
            status = exit_status(services) if len(services) == len(names) else None
            if not is_stuck(services):
                last_progress_s = now
            elif now - last_progress_s >= SETTLE_S:
                status = EXIT_UNPLACEABLE
            if status is None:
                continue
            current = await read_current(stub, state.name, filters)
            if current is None:
                continue
            confirmed = _services(current, names, started, monitor)
            if exit_status(confirmed) == exit_status(services) and is_stuck(confirmed) == is_stuck(services):
                return WaitResult(status, services, now - started)
    return WaitResult(EXIT_TIMEOUT, services, time.monotonic() - started)
