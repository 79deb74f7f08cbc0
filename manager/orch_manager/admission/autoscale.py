"""Keeps the replica count of an autoscaled service across deploys, updates and rollbacks."""

from __future__ import annotations

from orch_model.services.autoscale import clamped
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument


def keep_count(spec: ServiceSpec, current: Service | None) -> str:
    """Gives a spec the current count, within its bounds. A count of 0 stops the service, as it does any other.

    Returns:
        A warning if that is not the count in the spec, or an empty string.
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
    """Refuses to scale an autoscaled service to a count outside its bounds, other than 0."""
    config, count, name = spec.autoscale, spec.mode.replicated.replicas, spec.annotations.name
    if spec.HasField("autoscale") and count not in (0, clamped(config, count)):
        reason = f"service {name} is autoscaled from {config.min_replicas} to {config.max_replicas} replicas"
        advice = f"change its min or max, or turn autoscaling off: orch service update --autoscale off {name}"
        raise InvalidArgument(what, reason, advice)
