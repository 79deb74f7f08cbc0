"""Rejects services that reserve more memory or CPU than any single node has."""

from functools import cached_property

from orch_manager.store.tables import StoreReader
from orch_model.services.modes import mention
from orch_proto import defaults
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Resources
from orch_rpc.errors import FailedPrecondition


class ReservationCheck:
    """Checks services' memory and CPU reservations against the capacity of the largest nodes.

    One instance serves a whole request, so that the largest nodes are looked up only once.
    """

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader

    @cached_property
    def _largest(self) -> dict[str, int]:
        offers = [node.description.resources for node in self._reader.all(Node)] or [Resources()]
        return {"memory": max(each.memory_bytes for each in offers), "CPU": max(each.nano_cpus for each in offers)}

    def check(self, spec: ServiceSpec, what: str, previous: ServiceSpec | None = None) -> None:
        """Rejects reservations that exceed every node's capacity. Resources that are merely in use are accepted.

        A reservation that the `previous` spec already had does not block other changes.

        Raises:
            FailedPrecondition: the service reserves more than the largest node has.
        """
        reserved = spec.task.resources.reservations
        if previous is not None and previous.task.resources.reservations == reserved:
            return
        for label, needed in (("memory", reserved.memory_bytes), ("CPU", reserved.nano_cpus)):
            # The capacity is 0 in a new cluster whose node has not reported its resources yet.
            if needed and 0 < self._largest[label] < needed:
                raise FailedPrecondition(
                    what,
                    f"{mention(spec)} reserves {_format_amount(label, needed)} of {label}, and the "
                    f"largest node has {_format_amount(label, self._largest[label])}",
                    "lower deploy.resources.reservations, or add a node that is large enough; nothing was changed",
                )


def _format_amount(label: str, value: int) -> str:
    if label != "memory":
        return f"{value / 1e9:g}"
    if value >= 1024 * defaults.MIB:
        return f"{value / (1024 * defaults.MIB):.1f} GiB"
    return f"{value / defaults.MIB:.0f} MiB"
