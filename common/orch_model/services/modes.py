"""Rules derived from a service's spec: its mode, slots, task count and update monitoring period."""

from orch_model.labels import NAMESPACE_LABEL
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UpdateConfig

#: The fields of ``ServiceMode`` that make a service a job.
JOB_MODES = ("replicated_job", "global_job")

#: A task's position in its service: a number starting at 1, or the node ID for a global service.
type Slot = int | str


def slot_of(task: Task) -> Slot:
    """Returns a task's slot: its replica number, or its node's ID in a global service."""
    return task.slot or task.node_id


def is_global(service: Service) -> bool:
    """Returns whether the service runs one task on every eligible node."""
    return service.spec.mode.WhichOneof("mode") in ("global", "global_job")


def desired_tasks(service: Service) -> int | None:
    """Returns the desired number of tasks or job completions; None until a global service's nodes are counted."""
    if service.rollout.is_skipped or (is_stopped(service) and not is_job(service)):
        return 0
    if service.spec.mode.HasField("replicated_job"):
        return service.spec.mode.replicated_job.total_completions
    if not is_global(service):
        return 0 if service.idle_since_unix_ms else service.spec.mode.replicated.replicas
    return service.global_nodes if service.HasField("global_nodes") else None


def is_stopped(service: Service) -> bool:
    """Returns whether `orch stack stop` has stopped the service."""
    return bool(service.stopped_since_unix_ms)


def is_dormant(service: Service) -> bool:
    """Returns whether a service is stopped, or has been scaled to zero for lack of requests.

    In both cases it gets its tasks back without a change to its spec.
    """
    return bool(service.idle_since_unix_ms) or is_stopped(service)


def start_command(service: Service) -> str:
    """Returns the command that starts a stopped service."""
    annotations = service.spec.annotations
    stack = annotations.labels.get(NAMESPACE_LABEL, "")
    return f"orch stack start {stack} {annotations.name.removeprefix(f'{stack}_')}"


def is_job(service: Service) -> bool:
    """Returns whether the service's tasks run to completion instead of being kept running."""
    return service.spec.mode.WhichOneof("mode") in JOB_MODES


def is_scheduled(service: Service) -> bool:
    """Returns whether the service is a job that runs on a schedule, instead of after each change."""
    return service.spec.HasField("schedule")


def is_suspended(job: Service) -> bool:
    """Returns whether a job is stopped or has been scaled to 0, which also stops its schedule."""
    if is_stopped(job):
        return True
    return not is_global(job) and not job.spec.mode.replicated_job.total_completions


def concurrent_tasks(spec: ServiceSpec) -> int:
    """Returns how many tasks of a replicated service or replicated job run at the same time."""
    if not spec.mode.HasField("replicated_job"):
        return spec.mode.replicated.replicas
    job = spec.mode.replicated_job
    return min(job.max_concurrent or job.total_completions, job.total_completions)


def most_tasks(spec: ServiceSpec) -> int:
    """Returns the most tasks that a replicated service or job can run at once without a change by the user.

    For an autoscaled service that is its maximum, and otherwise it is `concurrent_tasks`.
    """
    is_scaled_to_zero = spec.mode.HasField("replicated") and not spec.mode.replicated.replicas
    if is_scaled_to_zero:  # the autoscaler leaves such a service at 0
        return 0
    return spec.autoscale.max_replicas or concurrent_tasks(spec)


def monitor_ms(config: UpdateConfig) -> int:
    """Returns how long a new task is monitored for failure (Compose: ``update_config.monitor``), in milliseconds."""
    return config.monitor_ms if config.HasField("monitor_ms") else defaults.UPDATE_MONITOR_MS


def progress_deadline_ms(config: UpdateConfig) -> int:
    """Returns how long a new task may take to start running before the update counts it as overdue."""
    is_set = config.HasField("progress_deadline_ms")
    return config.progress_deadline_ms if is_set else defaults.UPDATE_PROGRESS_DEADLINE_MS


def is_standalone(item: Service | Task) -> bool:
    """Returns whether a service or task represents a standalone container, as `orch run` or `docker run` starts."""
    return (item.spec if isinstance(item, Task) else item.spec.task).HasField("standalone")


def mention(spec: ServiceSpec) -> str:
    """Returns "service NAME" or "container NAME", for messages."""
    return f"{'container' if spec.task.HasField('standalone') else 'service'} {spec.annotations.name}"


def is_current_run(task: Task, container: Service) -> bool:
    """Returns whether a task belongs to the latest start of a standalone container."""
    return task.spec.force_update == container.spec.task.force_update


def routes_to_tasks(spec: ServiceSpec) -> bool:
    """Returns whether a service has a route that is not a redirect."""
    return any(not route.redirect for route in spec.endpoint.routes)
