"""Helpers for ordering and comparing specs."""

from collections.abc import Iterable, Iterator
from typing import Any

from orch_proto.specs_pb2 import ClusterSpec, ServiceSpec


def in_dependency_order(services: Iterable[ServiceSpec]) -> list[ServiceSpec]:
    """Sorts services by name, with dependencies before their dependents."""
    left = {item.annotations.name: item for item in sorted(services, key=lambda item: item.annotations.name)}
    ordered: list[ServiceSpec] = []

    # This is a depth-first search with an explicit stack, because a chain of dependencies can exceed Python's recursion
    # limit. It starts with a dummy root that depends on every service.
    path: list[tuple[ServiceSpec | None, Iterator[str]]] = [(None, iter(list(left)))]
    while path:
        dependent, dependencies = path[-1]
        name = next(dependencies, None)
        if name is None:
            path.pop()
            if dependent is not None:
                ordered.append(dependent)
        elif name in left:
            spec = left.pop(name)
            path.append((spec, (dependency.service for dependency in spec.depends_on)))
    return ordered


def without_tunables(spec: ClusterSpec) -> ClusterSpec:
    """Returns a copy of the cluster's spec without the settings that a plain update may change.

    Comparing two such copies shows whether an update touches any other setting.
    """
    stripped = ClusterSpec()
    stripped.CopyFrom(spec)
    stripped.ClearField("annotations")
    stripped.ClearField("ca")
    stripped.dispatcher.ClearField("heartbeat_period_ms")
    stripped.dispatcher.ClearField("failover_lease_ms")
    stripped.orchestration.ClearField("task_history_limit")
    stripped.network.ClearField("data_path_port")
    stripped.ClearField("ingress")
    stripped.ClearField("backup_min_age_ms")
    # An empty submessage is equivalent to an absent one.
    for part in ("dispatcher", "orchestration", "network"):
        if not getattr(stripped, part).ByteSize():
            stripped.ClearField(part)
    return stripped


def without_labels(spec: Any) -> Any:
    """Returns a copy of any object's spec without its labels."""
    stripped = type(spec)()
    stripped.CopyFrom(spec)
    stripped.annotations.ClearField("labels")
    return stripped
