"""The permissions of a task that mounts the Docker socket. It gets its own socket instead of the node's."""

from __future__ import annotations

import posixpath
from typing import Final, NamedTuple

from orch_model.renamed_keys import written_label
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import Mount, MountType

API_ROLES: Final = ("read", "deploy", "admin")
#: Container labels that are equivalent to these fields, because Docker clients do not send ``x-orch``.
ROLE_LABEL: Final = "orch.docker_api"
TEAM_LABEL: Final = "orch.docker_api_team"
_SOCKET_PATHS: Final = ("var/run/docker.sock", "run/docker.sock", "run/orch/docker.sock")


class SocketAccess(NamedTuple):
    """What a task may do through its socket."""

    role: str
    #: The team that the task acts as. Empty for access to the whole cluster.
    team: str


def is_api_socket(mount: Mount) -> bool:
    """Returns whether a mount asks for Docker's socket."""
    return mount.type == MountType.MOUNT_TYPE_BIND and posixpath.normpath(mount.source).lstrip("/") in _SOCKET_PATHS


def socket_access(container: ContainerSpec) -> SocketAccess | None:
    """Returns the permissions that a container requests, or None if it does not mount the socket."""
    if not any(map(is_api_socket, container.mounts)):
        return None
    return SocketAccess(
        container.docker_api or container.labels.get(ROLE_LABEL, "read"),
        container.docker_api_team or container.labels.get(written_label(TEAM_LABEL, container.labels), ""),
    )


def task_access(task: Task) -> SocketAccess | None:
    """Returns the permissions that a task gets. A team's task acts as that team, whatever it requests."""
    requested = socket_access(task.spec.container)
    if requested is None:
        return None
    team = task.team or requested.team
    # Only a team can deploy without being an administrator. Old stack files may still ask for that.
    return SocketAccess("read" if requested.role == "deploy" and not team else requested.role, team)
