"""Checks which privileges, settings, host names and ports a team may use.

Managers and nodes apply the same rules.
"""

import copy
from collections.abc import Iterator
from typing import Any, Final

from orch_model.access.confinement import escalations
from orch_model.access.privileges import BIND, BIND_READ_ONLY, DOCKER_API, all_privileges, is_covered, split_path
from orch_model.ingress.rules import domain_covers
from orch_proto.specs_pb2 import ContainerSpec, TaskSpec, Team

#: The privileges that every team has.
BASIC_PRIVILEGES: Final = (f"{DOCKER_API}read",)


def allows_privilege(team: Team, privilege: str) -> bool:
    """Returns whether a team may use a privilege. A path in the privilege must already be normalised."""
    return is_covered(privilege, (*team.privileges, *BASIC_PRIVILEGES))


def forbidden_settings(task: TaskSpec) -> Iterator[str]:
    """Yields a description of each setting of a task that no team may use, whatever its privileges.

    These are the settings that the module `confinement` forbids and that no privilege can allow.
    """

    def needs_privilege(name: str, value: Any) -> bool:
        return bool(all_privileges(ContainerSpec(**{name: value})))

    # Settings that need a privilege are checked by `allows_privilege`. Remove them from a copy, and check the rest.
    copied = copy.deepcopy(task)
    container = task.container
    rest = copied.container
    for name in ("cap_add", "mounts", "devices", "device_requests", "device_cgroup_rules"):
        rest.ClearField(name)
        getattr(rest, name).extend(item for item in getattr(container, name) if not needs_privilege(name, [item]))
    for name in ("privileges", "namespaces"):
        for field, value in getattr(container, name).ListFields():
            if needs_privilege(name, {field.name: value}):
                getattr(rest, name).ClearField(field.name)
    yield from escalations(copied)
    # The privilege for a bind mount covers its path, but not options such as propagation.
    for mount in container.mounts:
        if needs_privilege("mounts", [mount]):
            yield from escalations(mount.bind)


def allows_host(team: Team, host: str) -> bool:
    """Returns whether a team may create routes for a host name, because one of its domains covers the name."""
    return any(domain_covers(domain, host) for domain in team.domains)


def format_ports(team: Team) -> str:
    """Returns a team's port ranges as text, such as ``443,8000-8099``."""
    return ",".join(str(item.first) if item.first == item.last else f"{item.first}-{item.last}" for item in team.ports)


def lists_port(team: Team, port: int) -> bool:
    """Returns whether a port is in one of a team's ranges."""
    return any(item.first <= port <= item.last for item in team.ports)


def directories_of(team: Team) -> list[tuple[str, bool]]:
    """Returns (path, is writable) for each host path that a team may bind-mount."""
    return [(path, kind == BIND) for kind, path in map(split_path, team.privileges) if kind in (BIND, BIND_READ_ONLY)]
