"""Finds out on which TCP ports a task listens, and waits for those that it needs in order to be ready.

The kernel has no notification for a new listening socket, so the node polls: often while the task is young, and then
less and less. A status is reported only if the ports have changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from orch_agent.task.context import TaskContext
from orch_agent.task.health import readiness_delay_s
from orch_agent.task.status import StatusTracker
from orch_model.services.readiness import describe_ports, has_own_ports, overdue_error, target_ports
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task

#: The range from which Linux picks a port for a process that asks for any (net.ipv4.ip_local_port_range). The next task
#: of the service would get a different one.
_EPHEMERAL: Final = range(32768, 61000)
#: The longest time between two scans while a task waits for its ports.
_WAITING_SCAN_S: Final = 1.0


class PortMonitor:
    """Monitors the listening ports of one task.

    Args:
        task: returns the latest version of the task.
        tracker: keeps and reports the task's status.
        context: the node's components that all task controllers share.
    """

    def __init__(self, task: Callable[[], Task], tracker: StatusTracker, context: TaskContext) -> None:
        self._task = task
        self._tracker = tracker
        self._context = context

    async def run(self) -> None:
        """Keeps the listening ports in the status of a running task up to date, until it is cancelled."""
        if not has_own_ports(self._task()):
            return
        # After an agent restart, the task is old, and its next regular scan may be minutes away.
        delay_s = readiness_delay_s(0)
        while True:
            await asyncio.sleep(delay_s)
            if self._tracker.status.state == types.TASK_STATE_RUNNING:
                await self.scan()
            delay_s = min(readiness_delay_s(self._tracker.age_s()), defaults.PORT_SCAN_MAX_MS / 1000)

    async def wait_until_listening(self) -> None:
        """Waits until the task listens on the ports in its `port_wait`, and keeps the closed ones in its status.

        After the timeout, only the required ports are awaited, and the task is reported as overdue. It is not stopped,
        because it may be upgrading its data. The leader decides what becomes of it.
        """
        tracker = self._tracker
        began_s = tracker.age_s() - tracker.frozen_s()
        waited_s = 0.0
        while True:
            await asyncio.sleep(min(readiness_delay_s(waited_s), _WAITING_SCAN_S))
            waited_s = tracker.age_s() - tracker.frozen_s() - began_s
            await self.scan()
            wait = self._task().port_wait  # The leader clears it if the user turns the wait off.
            closed = sorted(set(wait.ports).difference(tracker.status.listening_ports))
            tracker.status.closed_ports[:] = closed
            is_late = waited_s >= wait.timeout_ms / 1000
            awaited = [port for port in closed if port in wait.required_ports] if is_late else closed
            if not awaited:
                tracker.status.ClearField("error")
                tracker.status.ClearField("reason")
                return
            message = f"{'overdue' if is_late else 'starting'}: waiting for it to listen on {describe_ports(awaited)}"
            if is_late:
                tracker.status.error = overdue_error(awaited, wait.timeout_ms)
                tracker.status.reason = types.FAILURE_REASON_NOT_LISTENING
            if not tracker.status.message.startswith(message):
                tracker.set_message(message, tracker.notice(), is_warning=True)
                tracker.report()

    async def scan(self) -> None:
        """Reads the task's listening ports into its status, and reports a change if the task is running."""
        if not has_own_ports(self._task()):
            return
        try:
            found = await self._context.preparer.networks.listening_ports(self._tracker.status.container.pid)
        except OSError:
            return  # The container has just exited, or the node is short of resources. Keep the known ports.
        task = self._task()
        expected = found & {*target_ports(task.endpoint.spec).values(), *task.port_wait.ports}
        others = sorted(port for port in found - expected if port not in _EPHEMERAL)
        ports = sorted([*expected, *others[: defaults.OTHER_LISTENING_PORTS]][: defaults.SERVICE_PORTS])
        status = self._tracker.status
        # A server closes its ports when it is told to stop. The leader needs the ports that it had open before.
        is_stopping = task.desired_state > types.TASK_STATE_RUNNING
        if ports == list(status.listening_ports) or is_stopping:
            return
        status.listening_ports[:] = ports
        if status.state == types.TASK_STATE_RUNNING:
            self._context.records.try_write_status(task.id, status)
            self._tracker.report()
