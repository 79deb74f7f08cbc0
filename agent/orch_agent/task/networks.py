"""Attaches tasks to their networks, and detaches them."""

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
from orch_agent.task.sockets import listening_ports
from orch_model.network.addressing import by_family
from orch_model.services.modes import is_standalone
from orch_network import protocol as network_protocol
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support import loggers

log = loggers.get("task")


class TaskNetworks:
    """Attaches this node's tasks to their networks and detaches them, through the network process.

    Args:
        network: the link to the network process.
        attach: sends ``attach`` or ``reattach`` to the network process, and returns the path of the namespace.
        assigned: returns the node's current assignments.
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
        """Attaches a task to its networks, and returns the path of its network namespace.

        Returns None for a sidecar or a task on the host network, which has no namespace of its own.

        Raises:
            TaskFailure: a host port is in use, or the network process failed.
        """
        mode = task.spec.container.namespaces.network
        if mode == "host" or task.target_task_id:
            return None
        if not is_standalone(task):  # A standalone container's host ports are checked later, when it starts.
            await self.check_host_ports(task)
        return await self._send_networks(network_protocol.OP_ATTACH, task, dependencies)

    async def reattach(self, task: objects.Task, dependencies: TaskDependencies, previous: Collection[str]) -> None:
        """Changes the networks of an attached task. `previous` has the IDs of the networks that it was attached to.

        Raises:
            TaskFailure: the network process refused the new networks.
        """
        await self._send_networks(network_protocol.OP_REATTACH, task, dependencies)
        # These networks could not be removed when they were unassigned, because the task was still attached to them.
        for network_id in previous:
            if network_id not in self._assigned_objects().networks:
                with contextlib.suppress(LinkRefused, LinkLost):  # The next reconciliation retries the removal.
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
        """Connects to a task's TCP port from inside the task's network namespace. Raises OSError on failure."""
        # Identify the namespace by its path, because a PID could be reused by another task.
        path = None if task.spec.container.namespaces.network == "host" else f"{self._namespaces}/task-{task.id}"
        addresses = (address.partition("/")[0] for attachment in task.networks for address in attachment.addresses)
        return await connect_inside(path, (*addresses, OWN_NAME_ADDRESS), port)

    async def listening_ports(self, pid: int) -> set[int]:
        """Returns the TCP ports on which other tasks can reach the task with this PID. Raises OSError on failure."""
        return await asyncio.to_thread(listening_ports, pid)

    async def check_host_ports(self, task: objects.Task) -> None:
        """Raises `TaskFailure` if another process on this node uses a port that the task publishes in host mode."""
        ports = [port for port in task.endpoint.ports if port.mode == types.PUBLISH_MODE_HOST]
        try:
            probes = await try_ports(self._network, ports)
        except (LinkRefused, LinkLost) as error:
            raise TaskFailure(f"network: {error}", types.FAILURE_REASON_NETWORK) from error
        for probe in probes:
            if probe.used_by and not probe.lacks_address:
                reason = f"port {describe(probe.port)} on this node is in use by {probe.used_by}"
                raise TaskFailure(f"{reason}: stop that process, or publish another port", types.FAILURE_REASON_NETWORK)

    def detach(self, task: objects.Task) -> None:
        """Asks the network process to detach a task from its networks, without waiting for the result.

        The request is sent ahead of any later request to the network process.
        """
        has_own_namespace = task.spec.container.namespaces.network != "host" and not task.target_task_id
        if task.networks or has_own_namespace:
            detaching = asyncio.get_running_loop().create_task(
                self._network.call(network_protocol.OP_DETACH, {"task_id": task.id}, retry=True)
            )
            detaching.add_done_callback(_log_detach_failure)


def _log_detach_failure(detaching: asyncio.Task[JsonObject]) -> None:
    if not detaching.cancelled() and (error := detaching.exception()) is not None:
        log.warning("network.detach_failed", why=str(error))
