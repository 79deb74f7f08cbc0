"""Tells the administrators what the conversion to teams has left for them to do, for as long as that is undone."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from orch_manager.admission.allowance import Excess, allowing_command, published_ports
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.teams.transfers import Named, describe_object, top_level_objects, with_members
from orch_model.access.privileges import is_covered
from orch_model.access.risks import is_safe_for_team
from orch_model.access.task_access import socket_access
from orch_model.access.teams import TeamsByName, lacks_team, starts_with_team, team_with_name
from orch_model.labels import UPGRADE_REVIEWED_LABEL
from orch_proto.control_pb2 import UpgradeFinding
from orch_proto.objects_pb2 import Cluster, EndedDenyRule, Node, Service, Stack, WithheldObjects
from orch_proto.specs_pb2 import Team

_ADOPTION: Final = "It also frees the reserved names that no other owner uses: see `orch team inspect` first."


def upgrade_findings(reader: StoreReader) -> Iterator[UpgradeFinding]:
    """Yields the findings for converted state. `orch status` shows them, and `orch node upgrade` does in advance."""
    cluster = cluster_of(reader)
    if UPGRADE_REVIEWED_LABEL in cluster.spec.annotations.labels:
        return
    notes = cluster.upgrade_notes
    for rule in notes.deny_rules:
        yield from _deny_rule(reader, rule)
    for number, text in enumerate(notes.other_rules):
        yield UpgradeFinding(key=f"rule/{number}", subject="cluster", summary="has lost a rule of 0.1.0", cause=text)
    yield from _users(cluster)
    for key in notes.socket_service_ids:
        service = reader.get(Service, key)
        if service is not None and (loss := socket_loss(cluster.teams, service)):
            yield UpgradeFinding(
                key=f"socket/{key}",
                subject=describe_object(service),
                summary="has lost rights of its Docker socket",
                cause=loss,
                advice="Name a team in x-orch.docker_api_prefix, or use the role admin instead, and deploy again.",
                command="orch team ls",
            )
    if notes.withheld:
        yield from _withheld(reader, cluster)


def socket_loss(teams: TeamsByName, service: Service) -> str:
    """Returns what a service's Docker socket can no longer do, or an empty string."""
    access = socket_access(service.spec.task.container)
    if service.team or access is None or not lacks_team(teams, access.role, access.team):
        return ""
    if access.team:
        return f"it refuses all calls, because the prefix {access.team} has not become a team"
    return "it can only read, because the role deploy needs a team"


def _deny_rule(reader: StoreReader, ended: EndedDenyRule) -> Iterator[UpgradeFinding]:
    nodes = filter(None, (reader.get(Node, key) for key in ended.node_ids))
    names = sorted(name_of(node) for node in nodes if not is_covered(ended.rule, node.description.denied_privileges))
    if not names:
        return
    advice = (
        f"Run `orchd --deny {shlex.quote(ended.rule)}` there: with `sudo systemctl edit orchd`, add the rule to "
        '`Environment="ORCHD_DENY=RULE RULE"`, and restart orchd. A node with any rule starts no privileged task.'
    )
    if ended.exceptions:
        advice += f" That also denies {', '.join(ended.exceptions)}, which was an exception."
    yield UpgradeFinding(
        key=f"deny/{ended.rule}",
        subject="cluster",
        summary=f"no longer denies {ended.rule}",
        cause=f"the managers keep no deny rules any more, and this one held on {', '.join(names)}",
        advice=advice,
    )


def _users(cluster: Cluster) -> Iterator[UpgradeFinding]:
    for user in cluster.users:
        if not lacks_team(cluster.teams, user.role, user.team):
            continue
        name = shlex.quote(user.name)
        wider = team_with_name(cluster.teams, user.team)
        cause = "a deployer needs a team, and this one had no stack prefix"
        if wider is not None:
            cause = f"the prefix {user.team} overlaps with team {wider.name}"
        elif user.team:
            cause = f"the prefix {user.team} has not become a team"
        yield UpgradeFinding(
            key=f"user/{user.name}",
            subject=f"user {user.name}",
            summary="has lost access",
            cause=cause,
            advice=f"Issue a certificate for a team or with another role, or run `orch cluster user rm {name}`.",
            command=f"orch cluster user add {name} --team {wider.name if wider else 'TEAM'}",
        )


def _withheld(reader: StoreReader, cluster: Cluster) -> Iterator[UpgradeFinding]:
    unowned = {item.id: item for item in top_level_objects(reader) if not item.team}
    for group in cluster.upgrade_notes.withheld:
        team = cluster.teams.get(group.team)
        items = sorted((unowned[key] for key in group.reasons if key in unowned), key=describe_object)
        if team is None or not items:
            continue
        named = {name_of(item) for item in unowned.values() if starts_with_team(name_of(item), team.name)}
        advice, command = _how_to_return(reader, team, group, items, sorted(named.difference(map(name_of, items))))
        # The advice for a stack names the secrets, configs and volumes that have gone with it.
        subjects = [item for item in items if isinstance(item, Stack | Service)] or items
        for item in subjects:
            yield UpgradeFinding(
                key=f"owner/{item.id}",
                subject=describe_object(item),
                summary=f"has gone to the administrators instead of team {team.name}",
                cause=group.reasons[item.id],
                advice=advice,
                command=command,
            )


def _how_to_return(
    reader: StoreReader, team: Team, group: WithheldObjects, items: Sequence[Named], kept: Sequence[str]
) -> tuple[str, str]:
    """Returns the advice and the command that give a group to its team, and leave the `kept` names as they are."""
    needs = [Excess("", need.option, need.value) for need in group.needs if need.option]
    members = [*reader.find(Service, team=team.name), *(each for item in items for each in with_members(reader, item))]
    ports = published_ports(each.spec for each in members if isinstance(each, Service))
    words = ["--adopt", *(word for name in kept for word in ("--except", name))]
    advice = f"The command gives the team {', '.join(map(describe_object, items))}. {_ADOPTION}"
    if not all(need.option for need in group.needs):
        advice = f"First change what no team can be allowed, and what other owners' services rely on. {advice}"
    if unsafe := [need.value for need in needs if need.option == "--allow" and not is_safe_for_team(need.value)]:
        advice += f" Allowing {', '.join(unsafe)} makes its members administrators, so it also needs --force."
    return advice, f"{allowing_command(team, needs, ports)} {shlex.join(words)}"
