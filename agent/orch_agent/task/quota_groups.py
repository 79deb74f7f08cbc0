"""Maps quotas to the runtime's groups. The prefixes that cover one name extend each other, so their groups nest."""

from __future__ import annotations

from collections.abc import Sequence

from orch_model.access.stack_prefix import prefix_covers
from orch_proto.specs_pb2 import Quota
from orch_runtime.names import GROUP_PREFIX


def group_of(quotas: Sequence[Quota], name: str) -> str:
    """Returns the group for a stack's name or a user's prefix, or "" if no quota covers it."""
    covering = sorted(quota.prefix for quota in quotas if prefix_covers(quota.prefix, name))
    return "/".join(GROUP_PREFIX + prefix for prefix in covering)


def group_limits(quotas: Sequence[Quota]) -> dict[str, int]:
    """Returns the memory limit of each quota's group in bytes, or -1 if it has none."""
    return {
        group_of(quotas, quota.prefix): quota.memory_bytes if quota.HasField("memory_bytes") else -1 for quota in quotas
    }
