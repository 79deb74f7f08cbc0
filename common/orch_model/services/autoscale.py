"""The rules for ``x-orch.autoscale`` that managers and clients share."""

from typing import Final

from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import AutoscaleConfig, ServiceSpec, TaskSpec
from orch_support.units import format_share

#: The kernel's default for ``cpu_period``.
_CPU_PERIOD_US: Final = 100_000


def tolerance(config: AutoscaleConfig) -> float:
    """Returns the fraction by which usage may differ from the autoscaling target before replicas change."""
    return config.tolerance if config.HasField("tolerance") else defaults.AUTOSCALE_TOLERANCE_PERCENT / 100


def scale_down_delay_ms(config: AutoscaleConfig) -> int:
    """Returns how long the autoscaler must have found fewer replicas sufficient before it scales down."""
    return config.scale_down_delay_ms or defaults.AUTOSCALE_SCALE_DOWN_DELAY_MS


def clamped(config: AutoscaleConfig, replicas: int) -> int:
    """Clamps a replica count to the autoscaler's range from `min` to `max`."""
    return max(config.min_replicas, min(config.max_replicas, replicas))


def set_autoscaled(service: Service, replicas: int, reason: str) -> None:
    """Sets a service's replica count in place on behalf of the autoscaler, and records the reason.

    The service must be an editable copy. The change does not create a new revision.
    """
    if replicas != service.spec.mode.replicated.replicas:
        service.spec.mode.replicated.replicas = replicas
        service.autoscale.changes += 1
        service.autoscale.reason = reason


def was_autoscaled(old: Service, new: Service) -> bool:
    """Returns whether the autoscaler changed a service's replica count between its `old` and `new` state."""
    return new.autoscale.changes > old.autoscale.changes


def _cpu_limit(task: TaskSpec) -> float:
    limits = task.resources.limits
    return limits.nano_cpus / 1e9 or max(0, limits.cpu_quota_us) / (limits.cpu_period_us or _CPU_PERIOD_US)


def cpu_basis(task: TaskSpec) -> tuple[float, str]:
    """Returns the number of cores that the autoscaler's CPU target is relative to, and a phrase for them.

    That is the task's CPU reservation, or else its CPU limit, or else one core.
    """
    if reserved := task.resources.reservations.nano_cpus / 1e9:
        return reserved, "its CPU reservation"
    if limit := _cpu_limit(task):
        return limit, "its CPU limit"
    return 1.0, "one core"


def autoscale_problem(spec: ServiceSpec, *, is_routed: bool) -> str:
    """Returns what is wrong with the autoscaling of a replicated service and what to do, or an empty string."""
    config = spec.autoscale
    if not config.min_replicas:
        return "autoscale needs a min of at least 1: use idle_after to scale to zero"
    if config.max_replicas < config.min_replicas:
        return f"autoscale needs a max of at least its min: write max: {config.min_replicas + 4}, for example"
    return _target_problem(spec, is_routed=is_routed)


def _target_problem(spec: ServiceSpec, *, is_routed: bool) -> str:
    config = spec.autoscale
    if not config.cpu_share and not config.requests_per_second:
        return "autoscale needs a target above 0: add cpu: 70% or requests: 50"
    if config.cpu_share and config.requests_per_second:
        return "autoscale takes one target: remove cpu or requests"
    if config.requests_per_second and not is_routed:
        return "only requests to routes are counted: add a route, or use a cpu target"
    threshold = config.cpu_share * (1 + tolerance(config))
    cores, _ = cpu_basis(spec.task)
    if 0 < _cpu_limit(spec.task) <= threshold * cores:
        return f"autoscale adds replicas above {format_share(threshold)}, which the CPU limit prevents: lower cpu"
    return ""
