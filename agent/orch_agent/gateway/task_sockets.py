"""Provides a Docker API socket to each task that requests one. See docs/decisions/0038-gateway-sockets.md."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from orch_agent.errors import TaskFailure
from orch_agent.gateway.activation import GatewayActivator
from orch_model.access.task_access import is_api_socket, task_access
from orch_model.gateway_listeners import GatewayListener
from orch_model.templates.placeholders import NodeFacts, expand, task_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import FAILURE_REASON_MOUNT
from orch_rpc.errors import OrchError
from orch_rpc.servers import unix_listener
from orch_runtime.config import Mount

_DIRECTORY: Final = "docker-api"
_LINK: Final = "docker-api.link"
_SOCKET: Final = "docker.sock"
_CONTAINER_DIRECTORY: Final = "/dev/orch"


class TaskSockets:
    """Manages the private Docker API socket of each task that mounts one.

    `directory_of` returns the private directory on the node for a task ID.
    """

    def __init__(self, gateway: GatewayActivator, directory_of: Callable[[str], Path]) -> None:
        self._gateway = gateway
        self._directory_of = directory_of

    def open(self, task: Task) -> None:
        """Creates the task's Docker API socket if it mounts one, replacing any socket left by a previous daemon.

        Raises:
            TaskFailure: the socket cannot be created.
        """
        if (access := task_access(task)) is None:
            return
        directory = self._directory_of(task.id) / _DIRECTORY
        listener = GatewayListener("task", task.id, task_name(task), access.role, access.team)
        try:
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755)
            link = directory.with_name(_LINK)
            if not link.is_symlink():
                link.symlink_to(f"{_CONTAINER_DIRECTORY}/{_SOCKET}")
            (directory / _SOCKET).unlink(missing_ok=True)
            descriptor = os.open(directory, os.O_PATH)  # The full path may be too long for a socket.
            try:
                # Any user in the container may connect. On the node, only root can enter the parent directory.
                self._gateway.add(listener, unix_listener(Path(f"/proc/self/fd/{descriptor}/{_SOCKET}"), mode=0o666))
            finally:
                os.close(descriptor)
        except (OSError, OrchError) as error:
            raise TaskFailure(f"cannot create the Docker API socket: {error}", FAILURE_REASON_MOUNT) from error

    def give_link_to(self, task: Task, root_id: int) -> None:
        """Gives the symlink to a task's open socket to the container's root, whose ID on the node is `root_id`.

        In a sticky directory such as /tmp, the kernel follows a symlink only if it belongs to the directory's owner.
        """
        if task_access(task) is not None:
            os.lchown(self._directory_of(task.id) / _LINK, root_id, root_id)

    def close(self, task_id: str) -> None:
        """Closes the task's Docker API socket and its connections, if it has one."""
        self._gateway.remove(GatewayListener("task", task_id))

    def mounts(self, task: Task, node: NodeFacts) -> list[Mount]:
        """Returns the mounts that expose the Docker API socket in a task's container, or none if it has no socket.

        There is a symlink at each requested target, followed by the socket's directory, which the symlinks point into.
        """

        def bind(name: str, target: str, *, link: bool = False) -> Mount:
            source = str(self._directory_of(task.id) / name)
            return Mount(target, "bind", source, ("ro",), link=link)

        targets = [expand(mount.target, task, node) for mount in task.spec.container.mounts if is_api_socket(mount)]
        links = [bind(_LINK, os.path.normpath(target), link=True) for target in targets]
        return [*links, bind(_DIRECTORY, _CONTAINER_DIRECTORY)] if links else []
