"""Handles the API calls that set, list and remove teams.

A write first applies the change in its transaction, and then fails if any object would exceed its team's permissions or
quota.
"""

import copy
import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from orch_manager.admission.neighbours import team_dependency_warnings
from orch_manager.admission.permissions import Excess, describe_excesses
from orch_manager.admission.quotas import check_new_quota, requested_usage
from orch_manager.state.owners import all_teams, owner_by_name, team_of
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.teams.stored_specs import (
    check_quota_during_updates,
    drop_rollback_target,
    fit_service,
    open_tasks,
    stored_excesses,
)
from orch_manager.teams.transfers import (
    Named,
    describe_object,
    free_reserved_names,
    guest_names,
    has_owners_socket,
    reserve,
    set_owner,
    top_level_objects,
    used_by,
    volume_patterns,
    with_members,
)
from orch_manager.teams.validation import overlaps, team_problems
from orch_model.access.image_scope import ImageScope, repository_of
from orch_model.access.permissions import allows_privilege, directories_of
from orch_model.access.privileges import BIND, is_below, normalize
from orch_model.access.risks import is_safe_for_team
from orch_model.access.task_access import socket_access
from orch_model.access.teams import ADMINISTRATORS, starts_with_team, stated_team
from orch_model.images.image_mounts import all_images
from orch_model.services.task_counts import down_nodes
from orch_proto import defaults
from orch_proto.control_pb2 import RemoveTeamRequest, SetTeamRequest, TeamChange, TeamSummary
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, Volume, VolumeCopy
from orch_proto.specs_pb2 import Team
from orch_rpc.caller_categories import is_admin
from orch_rpc.callers import Caller
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OutOfDate
from orch_support.text import first_few

_UINT64_MAX: Final = 2**64 - 1
#: How many objects an error names.
_NAMED: Final = 20


def list_teams(reader: StoreReader, caller: Caller) -> list[TeamSummary]:
    """Returns a summary of each team that a caller may see, with its stacks and usage, sorted by name."""
    summaries = []
    for name in sorted(filter(caller.may_see, all_teams(reader))):
        used = requested_usage(reader, reader.find(Service, team=name))
        summary = TeamSummary(
            team=team_of(reader, name),
            members=_members(reader, name) if is_admin(caller) else (),
            stacks=sorted(map(name_of, reader.find(Stack, team=name))),
            tasks=used.tasks,
            memory_bytes=min(used.memory_bytes, _UINT64_MAX),
        )
        summaries.append(summary)
    return summaries


def set_team(request: SetTeamRequest, transaction: Transaction) -> TeamChange:
    """Creates a team, or replaces its permissions and quota, in a transaction.

    With `adopt`, the team also gets the administrators' objects whose names start with the team's name. Returns those
    objects' descriptions, and any warnings.

    Raises:
        InvalidArgument: a setting is not valid.
        OutOfDate: the team has changed since the client read it.
        NotFound: a network to share, or a stack that the administrators keep, does not exist.
        FailedPrecondition: the team overlaps with another, the change needs `force` or `adopt`, or existing objects
            would exceed the permissions or the quota.
    """
    what = f"cannot set team {request.team.name}"
    if problem := next(team_problems(request.team), ""):
        raise InvalidArgument(what, problem)
    old = all_teams(transaction).get(request.team.name) or Team()
    if request.previous != old:
        raise OutOfDate(what, "it has changed since it was read", "read it again and retry")
    team = _completed(request.team, old)
    if not old.name and team.name in cluster_of(transaction).former_teams:
        team.name_reused_at_unix_ms = transaction.now_unix_ms
    _check_settings(transaction, team, old, what)
    if not request.force:
        _check_narrowing(old, team, what)
    change = TeamChange(warnings=_check_risks(team, old, what, force=request.force))
    warned = set(_dependency_warnings(transaction, team.name))
    known_problems = _problems(transaction)
    if request.adopt:
        change.transferred.extend(_adopt(transaction, team, request.kept, what))
    elif not old.name and (existing := _existing(transaction, team.name)):
        advice = "add --adopt to give them to the team, or choose another name"
        raise FailedPrecondition(what, f"these already have its names: {_listed(existing)}", advice)
    cluster = transaction.edit(Cluster, cluster_of(transaction).id)
    cluster.teams[team.name].CopyFrom(team)
    transaction.update(cluster)
    if problems := _problems(transaction) - known_problems:
        advice = _how_to_fit(transaction, team, old)
        if request.adopt:
            advice += "; --except STACK leaves a stack to the administrators"
        raise FailedPrecondition(what, f"this would not be allowed: {_listed(problems)}", advice)
    for service in transaction.all(Service):
        if service.team:
            change.warnings.extend(fit_service(transaction, service))
    _check_quota(transaction, team, old, what, adopt=request.adopt)
    for name in set(team.networks) - set(old.networks):
        for network in transaction.find(Network, name=name):
            # Rewrite the network unchanged, so that the team's open watches learn that it is now visible.
            transaction.update(copy_of(network))
    change.warnings.extend(text for text in _dependency_warnings(transaction, team.name) if text not in warned)
    change.warnings.extend(_link_warnings(old, team))
    change.warnings.extend(_userns_warnings(transaction, old, team, has_adopted=bool(change.transferred)))
    return change


def remove_team(request: RemoveTeamRequest, transaction: Transaction) -> TeamChange:
    """Removes a team, and gives its objects to the administrators.

    Raises:
        NotFound: there is no such team.
        FailedPrecondition: the team has members, or it has stacks or services and `force` is not set.
    """
    name = request.name
    what = f"cannot remove team {name}"
    if name not in all_teams(transaction):
        raise NotFound(what, "there is no such team", "see orch team ls")
    if members := _members(transaction, name):
        raise FailedPrecondition(what, "it has members", f"remove them first: orch user rm {' '.join(members)}")
    owned = [item for item in top_level_objects(transaction) if item.team == name]
    running = [item for item in owned if isinstance(item, Stack | Service) and not item.pending_delete]
    if running and not request.force:
        advice = "remove them first, or add --force to give them to the administrators"
        raise FailedPrecondition(what, f"it has {_listed(map(describe_object, running))}", advice)
    services = transaction.find(Service, team=name)
    _restrict_remaining_objects(transaction, name)
    change = TeamChange(transferred=_transfer(transaction, owned, ADMINISTRATORS, what))
    if running:
        change.warnings.append(
            f"nothing limits the services of team {name} now, and its members chose their images and settings: "
            "review them before you change them; the earlier releases of its stacks have been dropped"
        )
    change.warnings.extend(_link_warnings(team_of(transaction, name), Team()))
    cluster = transaction.edit(Cluster, cluster_of(transaction).id)
    del cluster.teams[name]
    cluster.former_teams[:] = sorted({*cluster.former_teams, name})
    transaction.update(cluster)
    for service in services:
        # After a rollback, the previous revision's Docker socket could now read the whole cluster.
        if socket_access(service.previous.spec.task.container):
            edited = transaction.edit(Service, service.id)
            change.warnings.append(drop_rollback_target(edited, [Excess("a Docker socket")]))
            transaction.update(edited)
        fit_service(transaction, transaction.edit(Service, service.id))
    return change


def _restrict_remaining_objects(transaction: Transaction, team: str) -> None:
    """Keeps the objects of a team that is being removed from gaining the administrators' rights.

    The team's services remain guests on other owners' networks, where their DNS names are not trusted. The histories of
    its stacks are dropped, because only the team's permissions limited what a rollback could restore.
    """
    for network_id, names in guest_names(transaction, transaction.find(Service, team=team)).items():
        network = transaction.edit(Network, network_id)
        network.formerly_shared_with[:] = sorted(names.union(network.formerly_shared_with))
        transaction.update(network)
    for stack in map(copy_of, transaction.find(Stack, team=team)):
        stack.ClearField("history")
        transaction.update(stack)


def _members(reader: StoreReader, name: str) -> list[str]:
    team = team_of(reader, name)
    return sorted(user.name for user in cluster_of(reader).users if stated_team({name: team}, user.team))


def _dependency_warnings(reader: StoreReader, team: str) -> Iterator[str]:
    """Yields warnings about objects that a team's members control, and that other owners rely on.

    They cover what the administrators' services use of any team, and the networks of `team` that other teams may join.
    """
    specs = [service.spec for service in reader.all(Service) if not service.team and not service.pending_delete]
    yield from team_dependency_warnings(reader, specs)
    for guest in all_teams(reader).values():
        for name in guest.networks:
            if guest.name != team and owner_by_name(reader, Network, name) == team:
                yield f"the members of team {team} control network {name}, which team {guest.name} may join"


def _check_quota(reader: StoreReader, team: Team, old: Team, what: str, *, adopt: bool) -> None:
    if adopt or _quota(team) != _quota(old):
        check_new_quota(reader, team, what)
    may_be_lower = not old.HasField("memory_bytes") or team.memory_bytes < old.memory_bytes
    if adopt or may_be_lower:
        check_quota_during_updates(reader, team, what)


def _quota(team: Team) -> list[int | None]:
    return [getattr(team, name) if team.HasField(name) else None for name in ("tasks", "memory_bytes")]


def _completed(requested: Team, old: Team) -> Team:
    """Returns a normalised copy of a requested team, with the fields that only the manager sets taken from `old`.

    A new team gets user namespaces unless the request says otherwise, whichever client has sent it.
    """
    team = copy.deepcopy(requested)
    team.privileges[:] = sorted(set(map(normalize, team.privileges)))
    for values in (team.domains, team.networks, team.constraints):
        values[:] = sorted(set(values))
    if not requested.HasField("userns"):
        team.userns = old.userns if old.name else True
    team.reserved_names[:] = old.reserved_names
    team.reserved_images[:] = old.reserved_images
    team.former_prefix = old.former_prefix
    team.name_reused_at_unix_ms = old.name_reused_at_unix_ms
    return team


def _check_settings(reader: StoreReader, team: Team, old: Team, what: str) -> None:
    others = [other for other in all_teams(reader).values() if other.name != team.name]
    if not old.name and len(others) >= defaults.TEAMS:
        raise FailedPrecondition(what, f"the limit is {defaults.TEAMS} teams", "remove one with orch team rm")
    for other in others:
        # Only a new overlap is refused, so that teams whose ports already overlap can still be updated.
        if added := sorted(set(overlaps(team, other)) - set(overlaps(old, other))):
            raise FailedPrecondition(what, added[0], f"choose another, or change team {other.name} first")
    for name in sorted(set(team.networks) - set(old.networks)):
        network = next(iter(reader.find(Network, name=name)), None)
        if network is None or network.pending_delete:
            advice = f"create it first: orch network create {shlex.quote(name)}"
            raise NotFound(what, f"there is no network {name}", advice)
        if network.spec.ingress:
            raise FailedPrecondition(what, f"every service without networks joins {name} already", "leave it out")


def _check_risks(team: Team, old: Team, what: str, *, force: bool) -> list[str]:
    unsafe = [item for item in team.privileges if item not in old.privileges and not is_safe_for_team(item)]
    if not unsafe:
        return []
    risk = f"allowing {', '.join(unsafe)}: this makes the team's members administrators"
    if not force:
        advice = "run what needs it in a stack that is not the team's, or add --force if you trust them that far"
        raise FailedPrecondition(what, risk, advice)
    return [risk]


def _lost_directories(old: Team, team: Team) -> list[str]:
    """Returns the host directories that a team could write to with its `old` permissions, but not with the new.

    These are a risk, because nodes cannot tell the symlinks that the team has left there from an administrator's.
    """
    return [path for path, may_write in directories_of(old) if may_write and not allows_privilege(team, BIND + path)]


def _check_narrowing(old: Team, team: Team, what: str) -> None:
    for lost in _lost_directories(old, team):
        for path, _ in directories_of(team):
            if path != lost and is_below(path, lost):
                why = f"it could write to {lost}, so it may have made {path} a symbolic link to another owner's data"
                raise FailedPrecondition(what, why, "check on each node where that path leads, and add --force")


def _link_warnings(old: Team, team: Team) -> Iterator[str]:
    for path in _lost_directories(old, team):
        yield (
            f"bind mounts now follow any symbolic links that team {old.name} has left in {path}; "
            f"check them on each node: find {shlex.quote(path + '/')} -type l"
        )


def _userns_warnings(reader: StoreReader, old: Team, team: Team, *, has_adopted: bool) -> Iterator[str]:
    """Yields warnings about the tasks that a change to a team's default for user namespaces does not reach."""
    is_news = team.userns != old.userns or (team.userns and has_adopted)
    if not is_news:
        return
    if any(open_tasks(reader, service) for service in reader.find(Service, team=team.name)):
        yield (
            f"only new tasks of team {team.name} run {'with' if team.userns else 'without'} a user namespace; "
            "to replace the running tasks of a service, run: orch service update --force SERVICE"
        )


def _existing(reader: StoreReader, team: str) -> set[str]:
    """Returns descriptions of the existing things whose names a new team would own, such as "volume shop_data".

    Volumes, images and shared networks need not exist as stored objects, so references to them are searched too.
    """
    found = {describe_object(item) for item in top_level_objects(reader) if starts_with_team(name_of(item), team)}
    if team in cluster_of(reader).former_teams:
        found.add(f"any events, images, backups, build caches and anonymous volumes of an earlier team {team}")
    shared = (name for other in all_teams(reader).values() for name in other.networks)
    found.update(f"network {name}" for name in shared if starts_with_team(name, team))
    volumes = {item.volume for item in reader.all(VolumeCopy)}
    for service in reader.all(Service):
        volumes.update(volume_patterns(reader, service))
        images = (repository_of(source.image) for source in all_images(service.spec.task.container))
        found.update(f"image {name}" for name in images if not ImageScope(team).refusal(name))
    return found | {f"volume {name}" for name in volumes if starts_with_team(name, team)}


def _adopt(transaction: Transaction, team: Team, kept_names: Collection[str], what: str) -> list[str]:
    """Gives a team the administrators' objects whose names start with its name, and returns their descriptions.

    The objects in `kept_names` stay with the administrators, together with the secrets, configs and volumes that they
    use. The team's reserved names, which look like the team's but stay with the administrators, are recomputed in
    place.
    """
    named = [item for item in top_level_objects(transaction) if starts_with_team(name_of(item), team.name)]
    candidates = [item for item in named if not item.team]
    kept: list[Named] = [item for item in candidates if name_of(item) in kept_names]
    if missing := sorted(set(kept_names).difference(map(name_of, kept))):
        why = f"{missing[0]} is not one of the administrators' stacks or other objects with the team's names"
        raise NotFound(what, why, "see orch stack ls")
    kept += used_by(transaction, kept, candidates)
    # A volume stays where it is if a stack with an unrelated name defines it, even if the volume has one of the team's
    # names.
    stack_ids = {item.id for item in named}
    kept += [item for item in transaction.all(Volume) if item.stack_id and item.stack_id not in stack_ids]
    given = [item for item in named if item not in kept]
    free_reserved_names(transaction, team, given)
    reserve(transaction, team, kept, given)
    return _transfer(transaction, [item for item in candidates if item not in kept], team.name, what)


def _transfer(transaction: Transaction, items: Sequence[Named], owner: str, what: str) -> list[str]:
    for item in items:
        for member in with_members(transaction, item):
            if isinstance(member, Service) and has_owners_socket(transaction, member):
                why = f"{describe_object(member)} has a Docker socket, which cannot pass to another owner"
                raise FailedPrecondition(what, why, "remove it first, and deploy it again afterwards")
        set_owner(transaction, item, owner)
    return sorted(map(describe_object, items))


def _problems(reader: StoreReader) -> set[str]:
    """Returns a description of each object of any team that exceeds that team's permissions.

    All teams are checked, because the ports and names that one team gets are taken from the others. Callers compare the
    results before and after a change, because a spec may still name something that its team has removed, such as a
    container's volume, and that must not block other changes.
    """
    owned = (member for item in top_level_objects(reader) if item.team for member in with_members(reader, item))
    problems = set()
    for item in owned:
        if isinstance(item, Stack):
            continue
        if excesses := stored_excesses(reader, item):
            problems.add(describe_excesses(describe_object(item), excesses))
    return problems


def _how_to_fit(reader: StoreReader, team: Team, old: Team) -> str:
    advice = "allow that too, or change or remove what uses it and wait for its tasks to stop"
    if set(team.constraints) - set(old.constraints):
        advice += "; move a service with orch service update --constraint-add, or with its data by orch volume move"
    used = {task.node_id for service in reader.find(Service, team=team.name) for task in open_tasks(reader, service)}
    if down := used.intersection(down_nodes(reader.all(Node))):
        names = _listed(node_name(reader, node_id) for node_id in down)
        advice += f"; tasks on nodes that are down ({names}) count until you start or remove those nodes"
    return advice


def _listed(items: Iterable[str]) -> str:
    return first_few(sorted(items), _NAMED, "; ")
