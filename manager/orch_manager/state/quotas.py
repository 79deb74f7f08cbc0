"""What a quota covers and how usage is measured. See docs/quotas.md."""

from __future__ import annotations

from dataclasses import dataclass

from orch_manager.store.tables import StoreReader
from orch_model.access.stack_prefix import prefix_covers
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Service, Stack, Task
from orch_proto.specs_pb2 import Quota, TaskSpec


@dataclass(frozen=True, slots=True)
class Usage:
    """The task count and memory that are charged against a quota."""

    tasks: int = 0
    memory_bytes: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.tasks + other.tasks, self.memory_bytes + other.memory_bytes)

    def __sub__(self, other: Usage) -> Usage:
        return Usage(self.tasks - other.tasks, self.memory_bytes - other.memory_bytes)


def all_quotas(reader: StoreReader) -> list[Quota]:
    """Returns the cluster's quotas."""
    return [quota for cluster in reader.all(Cluster) for quota in cluster.spec.quotas]


def owner_name(reader: StoreReader, item: Service | Task) -> str:
    """Returns the name that prefixes are matched against: the stack's, or the service's if it has no stack."""
    if (stack := reader.get(Stack, item.stack_id)) is not None:
        return stack.annotations.name
    return item.service_name if isinstance(item, Task) else item.spec.annotations.name


def has_memory_quota(reader: StoreReader, service: Service) -> bool:
    """Returns whether any quota limits the memory of a service."""
    limiting = (quota for quota in all_quotas(reader) if quota.HasField("memory_bytes"))
    return any(prefix_covers(quota.prefix, owner_name(reader, service)) for quota in limiting)


def charged_memory_bytes(spec: TaskSpec) -> int:
    """Returns the memory that is charged for one task."""
    return max(spec.resources.limits.memory_bytes, spec.resources.reservations.memory_bytes, 0)


def lacks_memory_limit(quota: Quota, spec: TaskSpec) -> bool:
    """Returns whether a task would escape a memory quota by having no limit."""
    return quota.HasField("memory_bytes") and spec.resources.limits.memory_bytes <= 0


def exceeded_reason(quota: Quota, before: Usage, after: Usage) -> str:
    """Describes the limit that a change exceeds, or returns "". Changes that do not increase usage always pass."""
    if quota.HasField("tasks") and after.tasks > max(quota.tasks, before.tasks):
        return f"the quota for {quota.prefix}* allows {quota.tasks} tasks, and {after.tasks} are needed"
    if quota.HasField("memory_bytes") and after.memory_bytes > max(quota.memory_bytes, before.memory_bytes):
        allowed, needed = (f"{item / defaults.MIB:.10g} MiB" for item in (quota.memory_bytes, after.memory_bytes))
        return f"the quota for {quota.prefix}* allows {allowed} of memory, and {needed} are needed"
    return ""
