"""Finds out on which TCP ports a task listens, and waits for those that it needs in order to be ready.

The kernel has no notification for a new listening socket, so the node polls: often while the task is young, and then
less and less. A status is reported only if the ports have changed.
"""

import asyncio
import socket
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
#: How long a task may take to accept a connection before its status reports the wait.
_QUIET_ACCEPT_S: Final = 1.0
#: The most ports to which the node tries to connect. A service may publish a range of hundreds.
_PROBED_PORTS: Final = 5
#: Enough to read a server's greeting. Closing a socket with unread data sends a reset, which the server might log.
_GREETING_BYTES: Final = 4096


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

        In an update, the task must also accept a connection, because some servers listen before they have loaded the
        application, which may then crash.

        After the timeout, only the required ports are awaited, and the task is reported as overdue. It is not stopped,
        because it may be upgrading its data. The leader decides what becomes of it.
        """
        tracker = self._tracker
        began_s = tracker.age_s() - tracker.frozen_s()
        waited_s = 0.0
        was_reset = False
        while True:
            await asyncio.sleep(min(readiness_delay_s(waited_s), _WAITING_SCAN_S))
            waited_s = tracker.age_s() - tracker.frozen_s() - began_s
            was_scanned = await self.scan()
            wait = self._task().port_wait  # The leader clears it if the user turns the wait off.
            closed = sorted(set(wait.ports).difference(tracker.status.listening_ports))
            tracker.status.closed_ports[:] = closed
            is_late = waited_s >= wait.timeout_ms / 1000
            awaited = [port for port in closed if port in wait.required_ports] if is_late else closed
            if not awaited:
                tracker.status.ClearField("error")
                tracker.status.ClearField("reason")
                # If the ports are still open after a reset, the server has not crashed: it accepted the connection and
                # then reset it.
                has_reacted = was_reset and was_scanned
                if is_late or has_reacted or await self._wait_until_accepting(wait.timeout_ms / 1000 - waited_s):
                    return
                was_reset = True
                continue
            was_reset = False
            message = f"{'overdue' if is_late else 'starting'}: waiting for it to listen on {describe_ports(awaited)}"
            if is_late:
                tracker.status.error = overdue_error(awaited, wait.timeout_ms)
                tracker.status.reason = types.FAILURE_REASON_NOT_LISTENING
            self._report_waiting(message)

    async def _wait_until_accepting(self, timeout_s: float) -> bool:
        """Waits until the task accepts a connection on one of the ports that it takes over from an older revision.

        Returns:
            False if the connection was refused or reset, as when the server has crashed. True if it was accepted, if
            the time has run out, or if there is no such port.
        """
        task = self._task()
        undeclared = set(task.port_wait.ports).difference(target_ports(task.endpoint.spec).values())
        ports = sorted(task.port_wait.required_ports or undeclared)[:_PROBED_PORTS]
        if not ports:
            return True
        message = f"starting: waiting for it to accept connections on {describe_ports(ports)}"
        notice = asyncio.get_running_loop().call_later(_QUIET_ACCEPT_S, self._report_waiting, message)
        probes = [asyncio.create_task(self._is_accepted(port)) for port in ports]
        try:
            done, _ = await asyncio.wait(probes, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            return all(probe.result() for probe in done)
        finally:
            notice.cancel()
            for probe in probes:
                probe.cancel()

    async def _is_accepted(self, port: int) -> bool:
        """Returns whether the server accepts a connection, which it shows by answering or by closing the connection.

        The node sends no data. A successful connect proves nothing, because the kernel completes the handshake before
        the server calls accept(2).
        """
        try:
            with await self._context.preparer.networks.connect(self._task(), port) as connection:
                connection.shutdown(socket.SHUT_WR)
                await asyncio.get_running_loop().sock_recv(connection, _GREETING_BYTES)
        except OSError:
            return False
        return True

    def _report_waiting(self, message: str) -> None:
        if not self._tracker.status.message.startswith(message):
            self._tracker.set_message(message, self._tracker.notice(), is_warning=True)
            self._tracker.report()

    async def scan(self) -> bool:
        """Reads the task's listening ports into its status, and reports a change if the task is running.

        Returns:
            Whether the ports could be read.
        """
        if not has_own_ports(self._task()):
            return False
        try:
            found = await self._context.preparer.networks.listening_ports(self._tracker.status.container.pid)
        except OSError:
            return False  # The container has just exited, or the node is short of resources. Keep the known ports.
        task = self._task()
        expected = found & {*target_ports(task.endpoint.spec).values(), *task.port_wait.ports}
        others = sorted(port for port in found - expected if port not in _EPHEMERAL)
        ports = sorted([*expected, *others[: defaults.OTHER_LISTENING_PORTS]][: defaults.SERVICE_PORTS])
        status = self._tracker.status
        # A server closes its ports when it is told to stop. The leader needs the ports that it had open before.
        is_stopping = task.desired_state > types.TASK_STATE_RUNNING
        if ports != list(status.listening_ports) and not is_stopping:
            status.listening_ports[:] = ports
            if status.state == types.TASK_STATE_RUNNING:
                self._context.records.try_write_status(task.id, status)
                self._tracker.report()
        return True
