"""Determines the API permissions of a task that mounts the Docker socket.

Such a task gets a socket of its own, with a role and a team, instead of the node's socket.
"""

import posixpath
from typing import Final, NamedTuple

from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import Mount, MountType

API_ROLES: Final = ("read", "deploy", "admin")
#: Container labels that set the socket's role and team, for Docker clients, which cannot send ``x-orch`` settings.
ROLE_LABEL: Final = "orch.docker_api"
TEAM_LABEL: Final = "orch.docker_api_team"
#: The old name of `TEAM_LABEL`, which admission refuses. Stored tasks have it until the schema migration from 0.3.0,
#: and a node's task records until a leader sends the migrated task. Without it, their sockets would read every stack.
OLD_TEAM_LABEL: Final = "orch.docker_api_prefix"
_SOCKET_PATHS: Final = ("var/run/docker.sock", "run/docker.sock", "run/orch/docker.sock")


class SocketAccess(NamedTuple):
    """The role and the team that a task has when it calls the API through its Docker socket."""

    role: str
    #: The team that the task acts as. Empty for access to the whole cluster.
    team: str


def is_api_socket(mount: Mount) -> bool:
    """Returns whether a mount is a bind mount of the Docker socket."""
    return mount.type == MountType.MOUNT_TYPE_BIND and posixpath.normpath(mount.source).lstrip("/") in _SOCKET_PATHS


def socket_access(container: ContainerSpec) -> SocketAccess | None:
    """Returns the role and team that a container requests for its Docker socket, or None if it mounts none."""
    if not any(map(is_api_socket, container.mounts)):
        return None
    return SocketAccess(
        container.docker_api or container.labels.get(ROLE_LABEL, "read"),
        container.docker_api_team or container.labels.get(OLD_TEAM_LABEL) or container.labels.get(TEAM_LABEL, ""),
    )


def task_access(task: Task) -> SocketAccess | None:
    """Returns the role and team that a task's Docker socket actually gets, or None if it mounts none.

    A team's task always acts as that team, whatever it requests. The deploy role without a team is reduced to read.
    """
    requested = socket_access(task.spec.container)
    if requested is None:
        return None
    team = task.team or requested.team
    # The deploy role exists only within a team, but old stack files may still request it without a team.
    return SocketAccess("read" if requested.role == "deploy" and not team else requested.role, team)
