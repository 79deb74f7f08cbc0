"""Helpers for ordering, copying and comparing specs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import ClusterSpec, ServiceSpec, StackSpec
from orch_rpc.errors import FailedPrecondition


def in_dependency_order(services: Iterable[ServiceSpec]) -> list[ServiceSpec]:
    """Sorts services by name, with dependencies before their dependents."""
    left = {item.annotations.name: item for item in sorted(services, key=lambda item: item.annotations.name)}
    ordered: list[ServiceSpec] = []

    def take(name: str) -> None:
        spec = left.pop(name, None)
        if spec is not None:
            for dependency in spec.depends_on:
                take(dependency.service)
            ordered.append(spec)

    for name in list(left):
        take(name)
    return ordered


def copy_spec(spec: ServiceSpec) -> ServiceSpec:
    """Returns an editable copy of a spec."""
    copied = ServiceSpec()
    copied.CopyFrom(spec)
    return copied


def check_mode_unchanged(service: Service, spec: ServiceSpec, what: str) -> None:
    """Rejects a change of service mode, as Swarm does, because slots have a different meaning in each mode.

    Raises:
        FailedPrecondition: the new spec has a different mode.
    """
    modes = [
        "a standalone container"
        if item.task.HasField("standalone")
        else (item.mode.WhichOneof("mode") or "replicated").replace("_", "-")
        for item in (service.spec, spec)
    ]
    if modes[0] != modes[1]:
        name = spec.annotations.name
        raise FailedPrecondition(
            what,
            f"service {name} is {modes[0]} and cannot become {modes[1]}",
            f"give the new one another name, or remove this one first: orch service rm {name}",
        )


def check_reservations(reader: StoreReader, spec: ServiceSpec, what: str) -> None:
    """Rejects reservations that exceed every node's capacity. Resources that are merely in use are accepted.

    Raises:
        FailedPrecondition: the service reserves more than the largest node has.
    """
    reserved = spec.task.resources.reservations
    nodes = reader.all(Node)
    for label, needed, maximum in (
        (
            "memory",
            reserved.memory_bytes,
            max((node.description.resources.memory_bytes for node in nodes), default=0),
        ),
        ("CPU", reserved.nano_cpus, max((node.description.resources.nano_cpus for node in nodes), default=0)),
    ):
        if needed > maximum:
            raise FailedPrecondition(
                what,
                f"service {spec.annotations.name} reserves {_format_amount(label, needed)} of {label}, and the largest "
                f"node has {_format_amount(label, maximum)}",
                "lower deploy.resources.reservations, or add a node that is large enough; nothing was changed",
            )


def _format_amount(label: str, value: int) -> str:
    if label != "memory":
        return f"{value / 1e9:g}"
    return (
        f"{value / (1024 * defaults.MIB):.1f} GiB"
        if value >= 1024 * defaults.MIB
        else f"{value / defaults.MIB:.0f} MiB"
    )


def without_data(spec: StackSpec) -> StackSpec:
    """Returns a copy of the spec for the stack history, without the content of secrets and configs."""
    retained = StackSpec()
    retained.CopyFrom(spec)
    for item in [*retained.secrets, *retained.configs]:
        item.ClearField("data")
    return retained


def without_tunables(spec: ClusterSpec) -> ClusterSpec:
    """Returns a copy with only the settings that cannot change."""
    stripped = ClusterSpec()
    stripped.CopyFrom(spec)
    stripped.ClearField("policy")
    stripped.annotations.ClearField("labels")
    stripped.ClearField("ca")
    stripped.dispatcher.ClearField("heartbeat_period_ms")
    stripped.orchestration.ClearField("task_history_limit")
    stripped.network.ClearField("data_path_port")
    stripped.ClearField("quotas")
    # An empty submessage is equivalent to an absent one.
    for part in ("annotations", "dispatcher", "orchestration", "network"):
        if not getattr(stripped, part).ByteSize():
            stripped.ClearField(part)
    return stripped


def without_labels(spec: Any) -> Any:
    """Returns a copy of any object's spec without its labels."""
    stripped = type(spec)()
    stripped.CopyFrom(spec)
    stripped.annotations.ClearField("labels")
    return stripped
