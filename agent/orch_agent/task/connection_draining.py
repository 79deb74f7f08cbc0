"""Connection draining: delays a task's stop until it gets no new connections and its open ones have closed.

The leader reports when all nodes have removed the task from load balancing. Without a leader, the task waits for
`defaults.STOP_DELAY_MS`. A task that has a fixed stop delay waits for that delay instead.

A task that serves routes may wait longer than the default delay, but only for clients outside its own networks, such as
HAProxy.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_interface
from typing import Any, Final

from orch_agent.task.sockets import has_clients
from orch_model.services.stop_delay import fixed_stop_delay_ms, longest_stop_delay_ms
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_support import loggers

log = loggers.get("task")
_POLL_INTERVAL_S: Final = 0.05


class ConnectionDrain:
    """The connection draining of one task, which decides when the task's container may be stopped."""

    def __init__(self) -> None:
        self._drained = asyncio.Event()
        self._at_once = False

    def mark_drained(self, *, at_once: bool) -> None:
        """Records that no node sends the task new connections any more.

        With ``at_once``, the stop does not wait for the open connections to finish.
        """
        self._at_once = self._at_once or at_once
        self._drained.set()

    async def delay_stop(self, task: Task, pid: int, exited: asyncio.Future[Any]) -> None:
        """Delays the stop of a running task until its connections have drained or its stop delay has passed.

        Args:
            task: the task that is about to be stopped.
            pid: a process in the task's network namespace.
            exited: completes when the container exits, which ends the delay early.
        """
        timeout_s = longest_stop_delay_ms(task) / 1000
        if fixed_stop_delay_ms(task) is not None:
            await asyncio.wait({exited}, timeout=timeout_s)
        elif task.networks:
            draining = asyncio.get_running_loop().create_task(self.wait(task, pid))
            try:
                await asyncio.wait({exited, draining}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            finally:
                draining.cancel()
            task_log = log.bind(task=task.id, service=task.service_name, slot=task.slot)
            task_log.info("task.stop_delay_ended", confirmed=self._drained.is_set())

    async def wait(self, task: Task, pid: int) -> None:
        """Waits until the task is out of load balancing and its clients have disconnected.

        The wait ends after the default stop delay, unless the task is still answering requests to its routes. That
        further wait has no limit, so the caller must apply a timeout.

        Args:
            task: the task that is about to be stopped.
            pid: a process in the task's network namespace.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(defaults.STOP_DELAY_MS / 1000):
                await self._drained.wait()
                await self._wait_for_clients(pid)
                return
        if task.finishes_requests:
            own = ["127.0.0.0/8", "::1", *(address for network in task.networks for address in network.addresses)]
            await self._wait_for_clients(pid, [ip_interface(address).network for address in own])

    async def _wait_for_clients(self, pid: int, ignored: Collection[IPv4Network | IPv6Network] = ()) -> None:
        while not self._at_once and await asyncio.to_thread(has_clients, pid, ignored):  # noqa: ASYNC110 -- there is no event to wait for
            await asyncio.sleep(_POLL_INTERVAL_S)
