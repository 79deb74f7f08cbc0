"""Updates the resource limits of a running container."""

from __future__ import annotations

from typing import Final

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.runtime import Runtime
from orch_agent.task.setup.container_config import resources
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config.resources import check_limits
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import LimitsPlan

#: The values that lift each limit. A removed limit must be reset explicitly.
_NONE: Final[LimitsPlan] = {
    "memory_bytes": -1,
    "memory_swap_bytes": -1,
    "memory_reservation_bytes": -1,
    "cpu_shares": 0,
    "cpu_quota_us": -1,
    "cpus": "",
    "block_weight": 0,
    "block_devices": [],
}


def limits_of(task: objects.Task) -> LimitsPlan:
    """Returns all of a task's limits, including explicit values for those that are unset.

    Raises:
        InvalidConfig, TaskFailure: a limit is not valid.
    """
    spec = task.spec.resources
    limits = resources(spec.limits, spec.reservations)
    check_limits(limits)
    return {**_NONE, **limits}


async def set_limits(runtime: Runtime, task: objects.Task) -> types.LimitsStatus:
    """Applies a task's limits to its container.

    On failure, keeps the old limits and reports the error in the status.
    """
    status = types.LimitsStatus(version=task.limits_version)
    try:
        await runtime.update(task.id, limits_of(task))
    except (LinkLost, LinkRefused, InvalidConfig, TaskFailure) as error:
        status.error = str(error)
    return status
