"""Which privileges, settings, hosts and ports a team may use. Managers and nodes apply the same rules."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any, Final

from orch_model.access.confinement import escalations
from orch_model.access.privileges import BIND, BIND_READ_ONLY, DOCKER_API, all_privileges, is_covered, split_path
from orch_model.ingress.rules import domain_covers
from orch_proto.specs_pb2 import ContainerSpec, TaskSpec, Team

#: Every team has these.
BASIC_PRIVILEGES: Final = (f"{DOCKER_API}read",)


def allows_privilege(team: Team, privilege: str) -> bool:
    """Returns whether a team may use a privilege in normal form."""
    return is_covered(privilege, (*team.privileges, *BASIC_PRIVILEGES))


def forbidden_settings(task: TaskSpec) -> Iterator[str]:
    """Yields the settings that no team may use, because `confinement` forbids them and no privilege allows them."""

    def needs_privilege(name: str, value: Any) -> bool:
        return bool(all_privileges(ContainerSpec(**{name: value})))

    # What needs a privilege is checked by `allows_privilege`. Take it out of a copy, and check what is left.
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
    """Returns whether a team may route a host."""
    return any(domain_covers(domain, host) for domain in team.domains)


def format_ports(team: Team) -> str:
    """Returns a team's ports as in ``443,8000-8099``."""
    return ",".join(str(item.first) if item.first == item.last else f"{item.first}-{item.last}" for item in team.ports)


def lists_port(team: Team, port: int) -> bool:
    """Returns whether a port is in one of a team's ranges."""
    return any(item.first <= port <= item.last for item in team.ports)


def directories_of(team: Team) -> list[tuple[str, bool]]:
    """Returns the paths that a team may mount, each with whether it may write there."""
    return [(path, kind == BIND) for kind, path in map(split_path, team.privileges) if kind in (BIND, BIND_READ_ONLY)]
