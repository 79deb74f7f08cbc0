"""Refuses requests that exceed a quota. The checks run inside the transaction that writes the change."""

from collections.abc import Collection, Iterable
from functools import cache
from typing import Final

from orch_manager.state.owners import team_of
from orch_manager.state.quotas import Usage, charged_memory_bytes, exceeded_reason, lacks_memory_limit
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import has_quota
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_global, mention, most_tasks
from orch_model.services.pods import target_chain
from orch_model.services.revisions import has_fallback
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Stack, Volume
from orch_proto.specs_pb2 import Team
from orch_rpc.errors import Denial, FailedPrecondition, PolicyRefusal

#: The kinds of object that count towards the bytes that a team stores.
_STORED_KINDS: Final = (Stack, Service, Network, Secret, Config, Volume)
_SET_A_LIMIT: Final = "set deploy.resources.limits.memory (--limit-memory for a service, --memory for a container)"


def check_quotas(reader: StoreReader, changed: Iterable[StoreObject], what: str) -> None:
    """Checks new and changed objects against their teams' quotas.

    Args:
        reader: the state before the change.
        changed: the objects about to be written.
        what: the first part of the error message.

    Raises:
        PolicyRefusal: a quota would be exceeded, or a service under a memory quota has no memory limit.
    """
    owned = [item for item in changed if isinstance(item, _STORED_KINDS)]
    for name in sorted({item.team for item in owned}):
        team = team_of(reader, name)
        if not has_quota(team):
            continue
        written = [item for item in owned if item.team == team.name]
        _check_stored_bytes(reader, team, written, what)
        new = {item.id: item for item in written if isinstance(item, Service)}
        if reason := _missing_limits(team, new.values()):
            raise PolicyRefusal(what, reason, _SET_A_LIMIT, denial=Denial.QUOTA)
        old = {service.id: service for service in reader.find(Service, team=team.name)}
        before, after = requested_usage(reader, old.values()), requested_usage(reader, (old | new).values())
        if reason := exceeded_reason(team, before, after):
            raise PolicyRefusal(
                what,
                reason,
                "request less (see orch team ls), or ask an admin to raise the quota",
                denial=Denial.QUOTA,
            )
        before += _held_for_stable_revisions(reader, old.values())
        after += _held_for_stable_revisions(reader, (old | new).values())
        if reason := exceeded_reason(team, before, after):
            why = f"{reason} while the stable revisions keep their higher memory limits, in case the release fails"
            advice = "deploy the lower limits first, and use the freed memory once that release has succeeded"
            raise PolicyRefusal(what, why, advice, denial=Denial.QUOTA)


def _check_stored_bytes(reader: StoreReader, team: Team, written: Iterable[StoreObject], what: str) -> None:
    """Refuses a change after which a team would store more than a quota allows, unless the change stores no more.

    Every manager keeps all objects in memory, so without this bound one team could fill them all.
    """
    before = {item.id: _stored_bytes(item) for kind in _STORED_KINDS for item in reader.find(kind, team=team.name)}
    after = before | {item.id: _stored_bytes(item) for item in written}
    needed_bytes = sum(after.values())
    if needed_bytes > max(defaults.QUOTA_STORED_BYTES, sum(before.values())):
        raise PolicyRefusal(
            what,
            f"the quota of team {team.name} allows {defaults.QUOTA_STORED_BYTES // defaults.MIB} MiB of stacks, "
            f"services, secrets, configs and other objects, and {needed_bytes / defaults.MIB:.1f} MiB are needed",
            "remove stacks, configs and secrets that are no longer used, and put large files into an image",
            denial=Denial.QUOTA,
        )


def _stored_bytes(item: StoreObject) -> int:
    """Returns the size of an object in the store. A service also counts the copy of its spec in each of its tasks."""
    task_bytes = most_tasks(item.spec) * item.spec.task.ByteSize() if isinstance(item, Service) else 0
    return item.ByteSize() + task_bytes


def _held_for_stable_revisions(reader: StoreReader, services: Iterable[Service]) -> Usage:
    """Returns the memory that services need in addition to `requested_usage` if their new revisions fail."""
    held_bytes = 0
    for service in filter(has_fallback, services):
        stable = Service(spec=service.previous.spec, pending_delete=service.pending_delete)
        needed, requested = requested_usage(reader, [stable]), requested_usage(reader, [service])
        tasks = min(needed.tasks, requested.tasks)  # A lower replica count applies to the stable revision too.
        held_bytes += max(0, tasks * charged_memory_bytes(stable.spec.task) - requested.memory_bytes)
    return Usage(memory_bytes=held_bytes)


def check_new_quota(reader: StoreReader, team: Team, what: str) -> None:
    """Checks that a team's existing services fit into the team's new quota.

    Raises:
        FailedPrecondition: the services exceed the quota or lack a memory limit, so their tasks could not restart under
            it.
    """
    services = reader.find(Service, team=team.name)
    if reason := _missing_limits(team, services):
        raise FailedPrecondition(what, reason, f"{_SET_A_LIMIT} for it first")
    if reason := exceeded_reason(team, Usage(), requested_usage(reader, services)):
        raise FailedPrecondition(what, reason, "scale down or remove services first, or choose a higher quota")


def _missing_limits(team: Team, services: Iterable[Service]) -> str:
    for service in services:
        if not service.pending_delete and lacks_memory_limit(team, service.spec.task):
            return f"{mention(service.spec)} has no memory limit, which the memory quota of team {team.name} requires"
    return ""


def requested_usage(reader: StoreReader, services: Collection[Service]) -> Usage:
    """Returns the number of tasks and the memory that these services count towards their team's quota.

    A service counts with the most tasks that it may have, and a global service with one task for each eligible node.
    """
    total = Usage()
    count_nodes = cache(lambda constraints: sum(not first_violated(constraints, node) for node in reader.all(Node)))
    specs = {service.spec.annotations.name: service.spec for service in services}
    for service in services:
        if service.pending_delete:
            continue
        targets = target_chain(service.spec, specs)
        main = specs.get(targets[-1], service.spec) if targets else service.spec
        tasks = most_tasks(main)  # A sidecar scales with its pod's main service.
        if is_global(service):
            tasks = count_nodes(constraints_of(service.spec.task))
        total += Usage(tasks, tasks * charged_memory_bytes(service.spec.task))
    return total
