"""Checks the privileges of services against what nodes forbid with `orchd --deny`.

This module also reports and audits the privileges that the administrators' services are granted.
"""

from collections.abc import Iterable, Iterator, Mapping

from orch_manager.admission.permissions import network_needs
from orch_manager.state.owners import all_teams
from orch_manager.store.tables import StoreReader
from orch_model.access.privileges import HOW_TO_LIFT, all_privileges, first_denied, required_by_container
from orch_model.access.risks import ORDINARY_PRIVILEGES, is_root_equivalent, rule_for
from orch_model.access.task_access import socket_access
from orch_model.access.teams import stated_team
from orch_model.services.modes import mention
from orch_proto.control_pb2 import Grant
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_rpc.authorization import current_call
from orch_rpc.errors import PolicyRefusal

#: A service's new spec and the stored service that it replaces, or None for a new service.
type _Change = tuple[ServiceSpec, Service | None]


def check_not_denied(
    reader: StoreReader, specs: Iterable[ServiceSpec], new_networks: Mapping[str, NetworkSpec], what: str
) -> None:
    """Rejects services that need a privilege which every node denies, because their tasks would stay pending forever.

    Raises:
        PolicyRefusal: no node would run a service. The message names the denied privileges.
    """
    for spec in specs:
        needs = network_needs(reader, spec.task, new_networks)
        required = sorted(map(rule_for, all_privileges(spec.task.container, needs)))
        if not required:
            continue
        denied = sorted({first_denied(node.description.denied_privileges, required) for node in reader.all(Node)})
        if denied and all(denied):  # A node that allows all these privileges contributes an empty string.
            current_call().privileges = tuple(denied)
            why = f"{mention(spec)} asks for {', '.join(denied)}, and no node allows that"
            raise PolicyRefusal(what, why, HOW_TO_LIFT)


def socket_warnings(reader: StoreReader, specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yields a warning for each administrator's service whose Docker socket will have less access than it asks for.

    This happens if the socket names a team that does not exist, or has the role `deploy` without a team.
    """
    for spec in specs:
        access = socket_access(spec.task.container)
        if access is None:
            continue
        if access.team and stated_team(all_teams(reader), access.team) is None:
            yield (
                f"the Docker socket of {mention(spec)} refuses all calls, because there is no team {access.team}: "
                "name a team in docker_api_team (see orch team ls)"
            )
        elif access.role == "deploy" and not access.team:
            yield (
                f"the Docker socket of {mention(spec)} can only read, because the role deploy needs a team: "
                "name one in docker_api_team, or use the role admin"
            )


def describe_grants(
    reader: StoreReader, changes: Iterable[_Change], new_networks: Mapping[str, NetworkSpec] | None = None
) -> Iterator[Grant]:
    """Yields a `Grant` for each notable privilege that the administrators' service specs need.

    Each grant says whether the stored service lacked the privilege, and whether it is equivalent to root access. A
    grant that is both needs the user's confirmation.
    """
    for spec, current in changes:
        stored = _required(reader, current.spec, {}) if current else []
        for privilege in _required(reader, spec, new_networks or {}):
            if privilege not in ORDINARY_PRIVILEGES:
                is_new, is_root = privilege not in stored, is_root_equivalent(privilege)
                yield Grant(
                    service=spec.annotations.name,
                    privilege=privilege,
                    is_new=is_new,
                    is_root_equivalent=is_root,
                    needs_confirmation=is_new and is_root,
                )


def audit_grants(grants: Iterable[Grant]) -> None:
    """Records the newly granted privileges in the current call's audit record, once the write has been stored."""
    current_call().privileges = tuple(f"{grant.privilege} for {grant.service}" for grant in grants if grant.is_new)


def _required(reader: StoreReader, spec: ServiceSpec, new_networks: Mapping[str, NetworkSpec]) -> list[str]:
    required = required_by_container(spec.task.container, network_needs(reader, spec.task, new_networks))
    return sorted(set(map(rule_for, required)))
