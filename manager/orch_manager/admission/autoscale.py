"""Keeps the replica count of an autoscaled service across deploys, updates and rollbacks."""

from orch_model.services.autoscale import clamped
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument


def keep_count(spec: ServiceSpec, current: Service | None) -> str:
    """Overwrites the replica count in an autoscaled service's new spec with the service's current count.

    The count is clamped to the autoscaler's minimum and maximum. A spec that asks for 0 replicas is left alone, because
    that stops an autoscaled service like any other.

    Returns:
        A warning if a changed count in the spec was overridden, or an empty string.
    """
    wanted = spec.mode.replicated.replicas
    if not spec.HasField("autoscale") or not wanted:
        return ""
    stored = current.spec.mode.replicated.replicas if current else 0
    count = clamped(spec.autoscale, stored or wanted)
    spec.mode.replicated.replicas = count
    if current is None or wanted in (count, stored):
        return ""
    name = spec.annotations.name
    return f"service {name} is autoscaled, so its replica count is {count}, not {wanted}: `orch service scale` sets it"


def check_count(spec: ServiceSpec, what: str) -> None:
    """Rejects a replica count outside an autoscaled service's minimum and maximum. A count of 0 is allowed."""
    config, count, name = spec.autoscale, spec.mode.replicated.replicas, spec.annotations.name
    if spec.HasField("autoscale") and count not in (0, clamped(config, count)):
        reason = f"service {name} is autoscaled from {config.min_replicas} to {config.max_replicas} replicas"
        advice = f"change its min or max, or turn autoscaling off: orch service update --autoscale off {name}"
        raise InvalidArgument(what, reason, advice)
