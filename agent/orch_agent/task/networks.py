"""Attaches tasks to their networks, and detaches them."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.network.port_conflicts import describe, try_ports
from orch_agent.packet_client import JsonObject, PacketLink
from orch_agent.task.connections import connect_inside
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.setup.files import OWN_NAME_ADDRESS
from orch_model.network.addressing import by_family
from orch_model.services.modes import is_standalone
from orch_network import protocol as network_protocol
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support import loggers

log = loggers.get("task")


class TaskNetworks:
    """The network attachments of this node's tasks.

    Args:
        network: the link to the network process.
        attach: sends ``attach`` or ``reattach`` to the network process, and returns the path of the namespace.
        assigned: returns the current assignments.
        namespaces: the directory in which the network process mounts network namespaces.
    """

    def __init__(
        self,
        network: PacketLink,
        attach: Callable[[str, network_protocol.Task], Awaitable[str]],
        assigned: Callable[[], AssignedObjects],
        namespaces: Path,
    ) -> None:
        self._namespaces = namespaces
        self._network = network
        self._attach_to_networks = attach
        self._assigned_objects = assigned

    async def attach(self, task: objects.Task, dependencies: TaskDependencies) -> str | None:
        """Returns the path of the task's network namespace, or None if it has none. Raises `TaskFailure`."""
        mode = task.spec.container.namespaces.network
        if mode == "host" or task.target_task_id:
            return None
        if not is_standalone(task):  # a container takes its ports when it starts
            await self.check_host_ports(task)
        return await self._send_networks(network_protocol.OP_ATTACH, task, dependencies)

    async def reattach(self, task: objects.Task, dependencies: TaskDependencies, previous: Collection[str]) -> None:
        """Updates a running task's networks. `previous` holds the IDs of the networks it was attached to.

        Raises:
            TaskFailure: the network process refused them.
        """
        await self._send_networks(network_protocol.OP_REATTACH, task, dependencies)
        # These networks could not be removed when they were unassigned, because the task was still attached to them.
        for network_id in previous:
            if network_id not in self._assigned_objects().networks:
                with contextlib.suppress(LinkRefused, LinkLost):  # reconciliation retries
                    await self._network.call(network_protocol.OP_NETWORK_REMOVE, {"id": network_id})

    async def _send_networks(self, operation: str, task: objects.Task, dependencies: TaskDependencies) -> str:
        addresses = [
            network_protocol.TaskAddress(attachment.network_id, *by_family(attachment.addresses))
            for attachment in task.networks
            if attachment.addresses
        ]
        external = [
            address.network_id
            for address in addresses
            if address.network_id in dependencies.networks
            and not dependencies.networks[address.network_id].spec.internal
        ]
        desired = network_protocol.Task(
            task_id=task.id,
            networks=tuple(addresses),
            default_network=external[0] if external else "",
            resolvers=tuple(task.spec.container.dns.nameservers),
            stack_id=task.stack_id,
            confined=bool(task.team),
        )
        try:
            return await self._attach_to_networks(operation, desired)
        except (LinkRefused, LinkLost) as error:
            raise TaskFailure(f"network: {error}", types.FAILURE_REASON_NETWORK) from error

    async def connect(self, task: objects.Task, port: int) -> socket.socket:
        """Connects to a TCP port of a task, as one of its own processes would. Raises OSError."""
        # Unlike a PID, the path cannot come to mean another task.
        path = None if task.spec.container.namespaces.network == "host" else f"{self._namespaces}/task-{task.id}"
        addresses = (address.partition("/")[0] for attachment in task.networks for address in attachment.addresses)
        return await connect_inside(path, (*addresses, OWN_NAME_ADDRESS), port)

    async def check_host_ports(self, task: objects.Task) -> None:
        """Fails the task if another program on this node uses one of its host-mode ports."""
        ports = [port for port in task.endpoint.ports if port.mode == types.PUBLISH_MODE_HOST]
        try:
            probes = await try_ports(self._network, ports)
        except (LinkRefused, LinkLost) as error:
            raise TaskFailure(f"network: {error}", types.FAILURE_REASON_NETWORK) from error
        for probe in probes:
            if probe.used_by and not probe.lacks_address:
                reason = f"port {describe(probe.port)} on this node is in use by {probe.used_by}"
                raise TaskFailure(f"{reason}: stop that program, or publish another port", types.FAILURE_REASON_NETWORK)

    def detach(self, task: objects.Task) -> None:
        """Schedules the task's detachment from its networks, ahead of later requests. Does not wait for it."""
        has_own_namespace = task.spec.container.namespaces.network != "host" and not task.target_task_id
        if task.networks or has_own_namespace:
            detaching = asyncio.get_running_loop().create_task(
                self._network.call(network_protocol.OP_DETACH, {"task_id": task.id}, retry=True)
            )
            detaching.add_done_callback(_log_detach_failure)


def _log_detach_failure(detaching: asyncio.Task[JsonObject]) -> None:
    if not detaching.cancelled() and (error := detaching.exception()) is not None:
        log.warning("network.detach_failed", why=str(error))
