"""Refuses services that reserve more than any node has."""

from __future__ import annotations

from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition


def check_reservations(reader: StoreReader, spec: ServiceSpec, what: str, previous: ServiceSpec | None = None) -> None:
    """Rejects reservations that exceed every node's capacity. Resources that are merely in use are accepted.

    A reservation that the `previous` spec already had does not block other changes.

    Raises:
        FailedPrecondition: the service reserves more than the largest node has.
    """
    reserved = spec.task.resources.reservations
    if previous is not None and previous.task.resources.reservations == reserved:
        return
    nodes = reader.all(Node)
    for label, needed, maximum in (
        (
            "memory",
            reserved.memory_bytes,
            max((node.description.resources.memory_bytes for node in nodes), default=0),
        ),
        ("CPU", reserved.nano_cpus, max((node.description.resources.nano_cpus for node in nodes), default=0)),
    ):
        if 0 < maximum < needed:  # a new cluster's node has not reported its resources yet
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
