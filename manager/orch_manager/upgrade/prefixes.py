"""Works out the teams that the stack prefixes of 0.1.0 become, and the rules of 0.1.0 that end."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, product

from orch_manager.admission.quotas import requested_usage
from orch_manager.state.queries import name_of
from orch_manager.state.quotas import Usage
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.teams.stored_specs import active_templates
from orch_manager.teams.transfers import top_level_objects
from orch_model.access.allowance import format_ports
from orch_model.access.privileges import covers, first_denied, is_covered, normalize
from orch_model.access.task_access import SocketAccess, socket_access
from orch_model.access.teams import TeamsByName, first_word, starts_with_team, stated_name, team_name_problem
from orch_model.compatibility import USERNS_POLICY, prefix_covers
from orch_proto import defaults
from orch_proto.objects_pb2 import EndedDenyRule, Network, Node, Service, Stack
from orch_proto.specs_pb2 import PortRange, Quota, Team


def prefix_of(team: Team) -> str:
    """Returns the prefix that a converted team was."""
    return team.former_prefix or team.name


def sockets_of(reader: StoreReader, service: Service) -> set[SocketAccess]:
    """Returns what the Docker sockets of a service's present and future tasks ask for."""
    return set(filter(None, (socket_access(task.container) for task in active_templates(reader, service))))


def _prefixes(reader: StoreReader) -> list[str]:
    """Returns the prefixes in use, by priority: users' first, and the wider ones first within each source."""
    cluster = cluster_of(reader)
    sources = (
        {user.team for user in cluster.users},
        {access.team for service in reader.all(Service) for access in sockets_of(reader, service)},
        {quota.prefix for quota in cluster.spec.quotas},
        {grant.prefix for grant in cluster.spec.domain_grants},
        {prefix for network in reader.all(Network) for prefix in network.shared_with},
    )
    return [prefix for source in sources for prefix in sorted(source, key=lambda text: (len(text), text))]


def teams_of_prefixes(reader: StoreReader) -> list[Team]:
    """Returns the teams with their allowances. Of overlapping prefixes, a user's wins, and then the wider one."""
    teams: list[Team] = []
    for prefix in _prefixes(reader):
        name = stated_name(prefix)
        is_valid = not team_name_problem(name) and len(prefix) <= len(name) + 1
        is_taken = any(starts_with_team(name, team.name) or starts_with_team(team.name, name) for team in teams)
        if is_valid and not is_taken and len(teams) < defaults.TEAMS:
            teams.append(_team(reader, prefix))
    for quota in cluster_of(reader).spec.quotas:
        _divide(reader, quota, teams)
    return teams


def _divide(reader: StoreReader, quota: Quota, teams: Sequence[Team]) -> None:
    """Limits each team that a quota covered to what it uses, and an equal part of what is free."""
    heirs = [team for team in teams if prefix_covers(quota.prefix, prefix_of(team))]
    total = _usage(reader, quota.prefix)
    for team in heirs:
        used = _usage(reader, prefix_of(team))
        for field in (name for name in ("tasks", "memory_bytes") if quota.HasField(name)):
            free = max(getattr(quota, field) - getattr(total, field), 0)
            share = min(getattr(used, field) + free // len(heirs), getattr(quota, field))
            if not team.HasField(field) or share < getattr(team, field):
                setattr(team, field, share)


def _usage(reader: StoreReader, prefix: str) -> Usage:
    named = ((name_of(reader.get(Stack, each.stack_id) or each), each) for each in reader.all(Service))
    return requested_usage(reader, [service for name, service in named if prefix_covers(prefix, name)])


def port_holder(reader: StoreReader, teams: TeamsByName) -> Team | None:
    """Returns a team that only holds the reserved ports that no team has inherited, or None if there are none."""
    ports = _port_numbers(cluster_of(reader).spec.quotas) - _port_numbers(teams.values())
    if not ports:
        return None
    # No user, socket or object may become that team's.
    names_in_use = [*_prefixes(reader), *map(name_of, top_level_objects(reader))]
    taken = set(map(first_word, names_in_use))
    names = chain(["reserved"], (f"reserved{number}" for number in count(2)))
    holder = Team(name=next(name for name in names if name not in taken))
    for port in sorted(ports):
        if port - 1 not in ports:
            holder.ports.add(first=port)
        holder.ports[-1].last = port
    return holder


def _port_numbers(owners: Iterable[Quota | Team]) -> set[int]:
    return {port for owner in owners for item in owner.ports for port in range(item.first, item.last + 1)}


def _team(reader: StoreReader, prefix: str) -> Team:
    spec = cluster_of(reader).spec
    name = stated_name(prefix)
    quotas = [quota for quota in spec.quotas if prefix_covers(quota.prefix, prefix)]
    # Its users could route the domain of a narrower prefix too, from a stack with that name.
    grants = (
        each for each in spec.domain_grants if prefix_covers(each.prefix, prefix) or prefix_covers(prefix, each.prefix)
    )
    shared = (each for each in reader.all(Network) if any(prefix_covers(other, prefix) for other in each.shared_with))
    team = Team(
        name=name,
        domains=sorted({grant.domain for grant in grants}),
        networks=sorted(name_of(network) for network in shared if not network.pending_delete),
        ports=_common_ports([quota for quota in quotas if quota.ports]),
    )
    if prefix != name:
        team.former_prefix = prefix
        uncovered = {f"{name}-*", f"{name}_*", f"{name}.*"} - {f"{prefix}*"}
        if reader.find(Stack, name=name):
            uncovered.add(f"{name}_*")  # The prefix shop_ never had the names of what is in the stack shop.
        team.reserved_names[:] = sorted({name, *uncovered})
        team.reserved_images[:] = sorted(uncovered)
    return team


def _common_ports(quotas: Sequence[Quota]) -> list[PortRange]:
    if not quotas:
        return []
    ranges = {(item.first, item.last) for item in quotas[0].ports}
    for quota in quotas[1:]:
        cut = ((max(first, item.first), min(last, item.last)) for (first, last), item in product(ranges, quota.ports))
        ranges = {(first, last) for first, last in cut if first <= last}
    # An empty list would allow all unprivileged ports. Port 0 allows none.
    return [PortRange(first=first, last=last) for first, last in sorted(ranges)] or [PortRange()]


def ended_deny_rules(reader: StoreReader) -> Iterator[EndedDenyRule]:
    """Yields each deny rule, with the nodes on which it holds."""
    policy = cluster_of(reader).spec.policy
    nodes: dict[str, list[Node]] = {}
    for node in reader.all(Node):
        inherited = (rule for rule in map(normalize, policy.deny) if not is_covered(rule, _allowed_on(node)))
        for rule in {*inherited, *map(normalize, node.spec.policy.deny)}:
            nodes.setdefault(rule, []).append(node)
    for rule in sorted(nodes):
        allowed = set(map(normalize, policy.allow)).union(*map(_allowed_on, nodes[rule]))
        exceptions = sorted(each for each in allowed if first_denied([rule], [each]) and not covers(each, rule))
        yield EndedDenyRule(rule=rule, node_ids=[node.id for node in nodes[rule]], exceptions=exceptions)


def other_ended_rules(reader: StoreReader, teams: TeamsByName, holder: Team | None) -> Iterator[str]:
    """Describes the other limits that end, each with what replaces it. `holder` is the `port_holder`."""
    spec = cluster_of(reader).spec
    if spec.policy.strict:
        yield "the strict policy: to refuse a privilege to administrators too, run orchd --deny PRIVILEGE on each node"
    prefixes = set(map(prefix_of, teams.values()))
    for quota in spec.quotas:
        if quota.prefix in prefixes:
            continue
        heirs = sorted(team.name for team in teams.values() if prefix_covers(quota.prefix, prefix_of(team)))
        fate = f"it is divided between these teams: {', '.join(heirs)}" if heirs else "only teams have quotas"
        yield f"the quota for {quota.prefix}*: {fate} (see orch team set --help)"
    if holder is not None:
        yield (
            f"the ports {format_ports(holder)}, which no team has inherited: the new team {holder.name} only keeps "
            f"them from the others; to free them, run orch team rm {holder.name}"
        )
    nodes = reader.all(Node)
    for rule in sorted(set[str]().union(*map(_allowed_on, nodes))):
        allowing = sorted(name_of(node) for node in nodes if is_covered(rule, _allowed_on(node)))
        if len(allowing) < len(nodes):
            yield (
                f"--allow {rule} only on {', '.join(allowing)}: to keep the services that need it there, "
                f"give them a placement constraint, or run orchd --deny {rule} on the other nodes"
            )


def _allowed_on(node: Node) -> set[str]:
    return set(map(normalize, (*node.spec.policy.allow, *node.description.policies))) - {USERNS_POLICY}
