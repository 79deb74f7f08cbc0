"""Rules of canary releases that managers and clients share. See docs/decisions/0068-canary-releases.md."""

from orch_model.services.modes import is_global
from orch_model.services.releases import fails_requests, is_paused_by_failure, request_failure
from orch_model.services.rollouts import has_paused_update, is_rolling_forward
from orch_model.volumes.drivers import stores_data_on_node
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import CAUSE_UNPLACED, ROLLOUT_PHASE_FAILED, Service, Task
from orch_proto.specs_pb2 import ServiceSpec


def has_canary(service: Service) -> bool:
    """Returns whether a service's update is in its canary stage: its canaries are starting or await promotion.

    The canaries may have failed.
    """
    return service.rollout.update.canary in (types.CANARY_STAGE_STARTING, types.CANARY_STAGE_WAITING)


def awaits_promotion(service: Service) -> bool:
    """Returns whether a service's canaries have started and wait to be promoted, with the update not paused."""
    return service.rollout.update.canary == types.CANARY_STAGE_WAITING and is_rolling_forward(service)


def promotion_refusal(service: Service) -> str:
    """Returns why a service's canaries cannot be promoted without force, such as that a canary has failed.

    The result is empty if the canaries are healthy, or if the service has none.
    """
    if not has_canary(service):
        return ""
    if fails_requests(service):
        return request_failure(service)
    if is_paused_by_failure(service):
        return service.rollout.update.message
    if has_paused_update(service) and service.rollout.update.canary == types.CANARY_STAGE_STARTING:
        return "it was paused before its canaries had started, so resume it first"
    if service.rollout.evaluation.cause == CAUSE_UNPLACED:
        return "no node can run its canary"
    return "a canary has failed" if service.rollout.phase == ROLLOUT_PHASE_FAILED else ""


def is_canary(task: Task, service: Service) -> bool:
    """Returns whether a task is one of the canaries of its service."""
    is_live = task.desired_state <= types.TASK_STATE_RUNNING
    return has_canary(service) and is_live and task.spec_version == service.spec_version


def exclusive_volume(spec: ServiceSpec) -> str:
    """Returns a writable local volume that a replica's old and new task must not use at the same time.

    The result is empty if there is no such volume, or if the update order is start-first, with which the user allows
    the overlap.
    """
    return "" if spec.update.order == types.UPDATE_ORDER_START_FIRST else written_volume(spec)


def written_volume(spec: ServiceSpec) -> str:
    """Returns the name of a volume on the node that a service's tasks can write to, or an empty string."""
    mounts = (mount for mount in spec.task.container.mounts if not mount.read_only)
    return next((mount.source for mount in mounts if stores_data_on_node(mount)), "")


def canary_count(service: Service, replicas: int) -> tuple[int, bool]:
    """Returns (number of canaries, whether they are extra tasks) for a service with `replicas` replicas.

    Canaries normally replace some of the replicas. They run in addition to the replicas if they would otherwise replace
    all of them, unless a volume or a host port rules that out.
    """
    spec = service.spec
    wanted = max(1, spec.canary.replicas)
    has_host_port = any(port.mode == types.PUBLISH_MODE_HOST and port.published_port for port in spec.endpoint.ports)
    cannot_overlap = exclusive_volume(spec) or service.has_anonymous_volumes or (has_host_port and is_global(service))
    if wanted < replicas or cannot_overlap:
        # The stable revision keeps a slot, unless there is only one.
        return min(wanted, max(1, replicas - 1), replicas), False
    return replicas, True


def next_steps(name: str) -> str:
    """Returns advice with the commands that promote or roll back the canaries of the named service."""
    return f"continue with `orch rollout promote {name}`, or roll back with `orch rollback {name}`"
