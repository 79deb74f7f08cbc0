"""Refuses requests that exceed a quota. The checks run inside the transaction that writes the change."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cache
from typing import Final

from orch_manager.state.quotas import (
    Usage,
    all_quotas,
    charged_memory_bytes,
    exceeded_reason,
    lacks_memory_limit,
    owner_name,
)
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.stack_prefix import prefix_covers, prefixes_overlap
from orch_model.services.constraints import first_violated
from orch_model.services.modes import is_global, mention, most_tasks
from orch_model.services.pods import partners_of
from orch_proto.control_pb2 import QuotaUsage
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import Quota
from orch_rpc.callers import STACK_PREFIX
from orch_rpc.errors import Denial, FailedPrecondition, InvalidArgument, PolicyRefusal

_UINT64_MAX: Final = 2**64 - 1
_SET_A_LIMIT: Final = "set deploy.resources.limits.memory (or --limit-memory)"


def check_quotas(reader: StoreReader, changed: Iterable[StoreObject], what: str, *, stack: str = "") -> None:
    """Checks new and changed services against every quota that covers them.

    Args:
        reader: the state before the change.
        changed: the objects about to be written.
        what: the first part of the error message.
        stack: the name of their stack, if that may not be stored yet.

    Raises:
        PolicyRefusal: a quota would be exceeded, or a service under a memory quota has no memory limit.
    """
    services = [item for item in changed if isinstance(item, Service)]
    for quota in all_quotas(reader):
        new = {
            service.id: service
            for service in services
            if prefix_covers(quota.prefix, stack or owner_name(reader, service))
        }
        if not new:
            continue
        if reason := _missing_limits(quota, new.values()):
            raise PolicyRefusal(what, reason, _SET_A_LIMIT, denial=Denial.QUOTA)
        old = _covered(reader, quota)
        if reason := exceeded_reason(quota, _requested(reader, old.values()), _requested(reader, (old | new).values())):
            raise PolicyRefusal(
                what,
                reason,
                "request less (see orch quota ls), or ask an admin to raise the quota",
                denial=Denial.QUOTA,
            )


def check_new_quotas(reader: StoreReader, quotas: Sequence[Quota], what: str) -> None:
    """Checks the quotas that are about to replace the cluster's.

    Raises:
        InvalidArgument: a prefix is not valid or occurs twice.
        FailedPrecondition: existing services exceed a changed quota. Their tasks could not restart under it.
    """
    if len({quota.prefix for quota in quotas}) != len(quotas):
        raise InvalidArgument(what, "a prefix has more than one quota", "keep one quota per prefix")
    current = all_quotas(reader)
    for quota in (quota for quota in quotas if quota not in current):
        if not STACK_PREFIX.fullmatch(quota.prefix):
            reason = f"{quota.prefix!r} is not a valid stack prefix"
            raise InvalidArgument(what, reason, "use lowercase letters, digits, - and _, without a wildcard")
        for item in quota.ports:
            if not 0 < item.first <= item.last:
                raise InvalidArgument(what, f"{item.first}-{item.last} is not a valid port range", "write 8000-8099")
        services = _covered(reader, quota).values()
        if reason := _missing_limits(quota, services):
            raise FailedPrecondition(what, reason, f"{_SET_A_LIMIT} for it first")
        if reason := exceeded_reason(quota, Usage(), _requested(reader, services)):
            raise FailedPrecondition(what, reason, "scale down or remove services first, or choose a higher quota")


def quota_usage(reader: StoreReader, caller_prefix: str) -> list[QuotaUsage]:
    """Returns the usage of the quotas that can affect stacks with this prefix."""
    found = []
    for quota in all_quotas(reader):
        if prefixes_overlap(caller_prefix, quota.prefix):
            used = _requested(reader, _covered(reader, quota).values())
            found.append(QuotaUsage(quota=quota, tasks=used.tasks, memory_bytes=min(used.memory_bytes, _UINT64_MAX)))
    return found


def _covered(reader: StoreReader, quota: Quota) -> dict[str, Service]:
    return {
        service.id: service
        for service in reader.all(Service)
        if prefix_covers(quota.prefix, owner_name(reader, service))
    }


def _missing_limits(quota: Quota, services: Iterable[Service]) -> str:
    for service in services:
        if not service.pending_delete and lacks_memory_limit(quota, service.spec.task):
            return f"{mention(service.spec)} has no memory limit, which the memory quota for {quota.prefix}* requires"
    return ""


def _requested(reader: StoreReader, services: Collection[Service]) -> Usage:
    total = Usage()
    count_nodes = cache(lambda constraints: sum(not first_violated(constraints, node) for node in reader.all(Node)))
    specs = {service.spec.annotations.name: service.spec for service in services}
    for service in (service for service in services if not service.pending_delete):
        owner = next((specs[name] for name in partners_of(service.spec, specs)[-1:] if name in specs), service.spec)
        tasks = most_tasks(owner)  # a sharer grows with its pod
        if is_global(service):
            tasks = count_nodes(tuple(service.spec.task.placement.constraints))
        total += Usage(tasks, tasks * charged_memory_bytes(service.spec.task))
    return total
