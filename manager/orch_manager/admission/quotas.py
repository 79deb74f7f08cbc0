"""Refuses requests that exceed a quota. The checks run inside the transaction that writes the change."""

from __future__ import annotations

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
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import Team
from orch_rpc.errors import Denial, FailedPrecondition, PolicyRefusal

_SET_A_LIMIT: Final = "set deploy.resources.limits.memory (or --limit-memory)"


def check_quotas(reader: StoreReader, changed: Iterable[StoreObject], what: str) -> None:
    """Checks new and changed services against their teams' quotas.

    Args:
        reader: the state before the change.
        changed: the objects about to be written.
        what: the first part of the error message.

    Raises:
        PolicyRefusal: a quota would be exceeded, or a service under a memory quota has no memory limit.
    """
    services = [item for item in changed if isinstance(item, Service)]
    for name in sorted({service.team for service in services}):
        team = team_of(reader, name)
        if not has_quota(team):
            continue
        new = {service.id: service for service in services if service.team == team.name}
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
