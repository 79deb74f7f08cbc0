"""Updates the resource limits of a running container."""

from typing import Final

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.runtime import Runtime
from orch_agent.task.setup.container_config import resources
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config.resources import check_limits
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import LimitsPlan

#: The value that means "no limit" for each limit. A limit that was removed must be reset explicitly.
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
    """Returns a task's cgroup limits for an update of its container, with "no limit" for each limit that is unset.

    Raises:
        InvalidConfig, TaskFailure: a limit is not valid.
    """
    spec = task.spec.resources
    limits = resources(spec.limits, spec.reservations)
    check_limits(limits)
    return {**_NONE, **limits}


async def set_limits(runtime: Runtime, task: objects.Task) -> types.LimitsStatus:
    """Applies a task's resource limits to its running container, and returns the outcome for the task's status.

    On failure, the container keeps its old limits and the result contains the error.
    """
    status = types.LimitsStatus(version=task.limits_version)
    try:
        await runtime.update(task.id, limits_of(task))
    except (LinkLost, LinkRefused, InvalidConfig, TaskFailure) as error:
        status.error = str(error)
    return status
