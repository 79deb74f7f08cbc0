"""From schema 1 to 2: replaces stack prefixes, with their quotas, domains and shared networks, by teams.

All existing objects and names stay with the administrators, because deployers and administrators shared stacks, and
only a person can tell which of those a team may have. The migration's notes give the command that hands them over.
"""

import re
import shlex
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Final

from orch_manager.store.tables import State, cluster_of
from orch_manager.upgrade.steps.old_fields_pb2 import OldClusterSpec, OldNetwork, OldNodeSpec, Quota
from orch_manager.upgrade.steps.shared import view
from orch_proto.objects_pb2 import Cluster, MigrationNote, Network, Node, Service
from orch_proto.specs_pb2 import ContainerSpec, PortRange, Team

#: A valid name of a team, and perhaps a separator.
_PREFIX: Final = re.compile(r"([a-z0-9]+(?:-[a-z0-9]+)*)[-_]?")
#: The names that orch uses for its own objects.
_TAKEN: Final = re.compile(r"ingress|standalone|container|service|(anon|orphan)(-.*)?")
_NAME_LENGTH: Final = 63
_MOST_TEAMS: Final = 1000


def create_teams(state: State) -> None:
    """Creates a team for each prefix that can be one, and notes what the administrators have to do."""
    cluster = cluster_of(state)
    old = view(OldClusterSpec, cluster.spec)
    shares = [(network, view(OldNetwork, network).shared_with) for network in state.all(Network)]
    sockets = {each.spec.annotations.name: _socket(each.spec.task.container) for each in state.all(Service)}
    # Of two prefixes that overlap, only one can be a team: that from the earlier source, or else the wider one.
    sources = (
        {user.team for user in cluster.users},
        {prefix for _, prefix in sockets.values()},
        {quota.prefix for quota in old.quotas},
        {grant.prefix for grant in old.domain_grants},
        {prefix for _, prefixes in shares for prefix in prefixes},
    )
    teams: dict[str, Team] = {}
    for prefix in [prefix for source in sources for prefix in sorted(source, key=lambda text: (len(text), text))]:
        found = _PREFIX.fullmatch(prefix)
        if not found or _TAKEN.fullmatch(found[1]) or len(found[1]) > _NAME_LENGTH or len(teams) == _MOST_TEAMS:
            continue
        if not any(_covers(team.name, found[1]) or _covers(found[1], team.name) for team in teams.values()):
            teams[prefix] = _team(found[1], prefix, old)
    for network, prefixes in shares:
        # Deployers chose the aliases of the services that joined the network, so those stay untrusted.
        network.formerly_shared_with[:] = sorted({*network.formerly_shared_with, *prefixes})
        for prefix, team in teams.items():
            if not network.pending_delete and any(_covers(shared, prefix) for shared in prefixes):
                team.networks[:] = sorted([*team.networks, network.spec.annotations.name])
    for team in teams.values():
        cluster.teams[team.name].CopyFrom(team)
    cluster.migration_notes.extend([*_team_notes(cluster, teams), *_rule_notes(state, old, teams)])
    if names := sorted(name for name, (role, prefix) in sockets.items() if _loses_access(role, prefix, teams)):
        cluster.migration_notes.add(
            summary=f"no longer lets the Docker sockets of {', '.join(names)} do what they did",
            cause="they have no prefix that has become a team: name a team in x-orch.docker_api_team, and deploy again",
            command="orch team ls",
        )


def _socket(container: ContainerSpec) -> tuple[str, str]:
    """Returns the role and the prefix that a container asks for its Docker socket. Either may be empty."""
    role = container.docker_api or container.labels.get("orch.docker_api", "")
    return role, container.docker_api_team or container.labels.get("orch.docker_api_prefix", "")


def _loses_access(role: str, prefix: str, teams: dict[str, Team]) -> bool:
    return prefix not in teams if prefix else role == "deploy"


def _covers(prefix: str, name: str) -> bool:
    """Returns whether a name starts with a prefix at the end of a word."""
    if prefix.endswith(("-", "_")):
        return name.startswith(prefix)
    return name == prefix or name.startswith((f"{prefix}-", f"{prefix}_", f"{prefix}."))


def _team(name: str, prefix: str, old: OldClusterSpec) -> Team:
    quotas = [quota for quota in old.quotas if _covers(quota.prefix, prefix)]
    # Its users could route the domain of a narrower prefix too, from a stack with that name.
    grants = [each for each in old.domain_grants if _covers(each.prefix, prefix) or _covers(prefix, each.prefix)]
    patterns = [f"{name}-*", f"{name}.*", f"{name}_*"]
    return Team(
        name=name,
        former_prefix="" if prefix == name else prefix,
        domains=sorted({grant.domain for grant in grants}),
        ports=_common_ports([quota for quota in quotas if quota.ports]),
        tasks=min((quota.tasks for quota in quotas if quota.HasField("tasks")), default=None),
        memory_bytes=min((quota.memory_bytes for quota in quotas if quota.HasField("memory_bytes")), default=None),
        reserved_names=[name, *patterns],
        reserved_images=[name, *patterns],
    )


def _common_ports(quotas: Sequence[Quota]) -> list[PortRange]:
    if not quotas:
        return []
    ranges = {(item.first, item.last) for item in quotas[0].ports}
    for quota in quotas[1:]:
        cut = ((max(first, item.first), min(last, item.last)) for (first, last), item in product(ranges, quota.ports))
        ranges = {(first, last) for first, last in cut if first <= last}
    # An empty list would allow all unprivileged ports. Port 0 allows none.
    return [PortRange(first=first, last=last) for first, last in sorted(ranges)] or [PortRange()]


def _team_notes(cluster: Cluster, teams: dict[str, Team]) -> Iterator[MigrationNote]:
    for prefix, team in teams.items():
        users = ", ".join(sorted(user.name for user in cluster.users if user.team == prefix)) or "its members"
        yield MigrationNote(
            team=team.name,
            summary="has not got its stacks yet",
            cause=f"it replaces the stack prefix {prefix}, whose objects and names stay with the administrators until "
            f"you hand them over; {users} cannot use them meanwhile",
            command=f"orch team update {team.name} --adopt",
        )
    for user in cluster.users:
        if not _loses_access(user.role, user.team, teams):
            continue
        yield MigrationNote(
            user=user.name,
            summary="has lost access",
            cause=f"the stack prefix {user.team} cannot be a team" if user.team else "a deployer needs a team",
            command=f"orch user create {shlex.quote(user.name)} --team TEAM",
        )


def _rule_notes(state: State, old: OldClusterSpec, teams: dict[str, Team]) -> Iterator[MigrationNote]:
    """Yields the limits that teams cannot express."""
    policies = [old.policy, *(view(OldNodeSpec, node.spec).policy for node in state.all(Node))]
    denied = sorted({rule for policy in policies for rule in policy.deny})
    if denied or old.policy.strict:
        yield MigrationNote(
            summary=f"no longer denies {', '.join(denied) or 'privileges'} to its administrators",
            cause="each node now keeps its own rules: set ORCHD_DENY in the environment of orchd there",
            command="sudo systemctl edit orchd",
        )
    if ended := sorted(quota.prefix for quota in old.quotas if quota.prefix not in teams):
        yield MigrationNote(
            summary=f"no longer has the quotas for {', '.join(ended)}",
            cause="only teams have quotas, and each team has got the smallest limits that covered its whole prefix",
            command="orch team ls",
        )
