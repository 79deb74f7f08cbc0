"""What the mode of a service says: so many tasks, or one on every suitable node; and what a task's slot is then."""

from __future__ import annotations

from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UpdateConfig

#: The fields of ``ServiceMode`` that make a service a job.
JOB_MODES = ("replicated_job", "global_job")

#: Which place of its service a task has: a number from 1, or of a global service the id of the node that it is for.
Slot = int | str


def slot_of(task: Task) -> Slot:
    """The task's place."""
    return task.slot or task.node_id


def is_global(service: Service) -> bool:
    """True when the service is to run on every node that takes tasks and meets its constraints."""
    return service.spec.mode.WhichOneof("mode") in ("global", "global_job")


def desired_tasks(service: Service) -> int | None:
    """How many tasks a service is to have, or a job to complete; None until a global one's nodes are counted."""
    if service.spec.mode.HasField("replicated_job"):
        return service.spec.mode.replicated_job.total_completions
    if not is_global(service):
        return service.spec.mode.replicated.replicas
    return service.global_nodes if service.HasField("global_nodes") else None


def is_job(service: Service) -> bool:
    """Returns whether the service's tasks run to completion instead of being kept running."""
    return service.spec.mode.WhichOneof("mode") in JOB_MODES


def concurrent_tasks(spec: ServiceSpec) -> int:
    """Returns how many tasks of a replicated service or replicated job run at the same time."""
    if not spec.mode.HasField("replicated_job"):
        return spec.mode.replicated.replicas
    job = spec.mode.replicated_job
    return min(job.max_concurrent or job.total_completions, job.total_completions)


def monitor_ms(config: UpdateConfig) -> int:
    """Returns how long a new task is monitored for failure (Compose: ``update_config.monitor``), in milliseconds."""
    return config.monitor_ms if config.HasField("monitor_ms") else defaults.UPDATE_MONITOR_MS
