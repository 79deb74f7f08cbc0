"""The rules that apply to standalone containers in addition to those for services."""

from __future__ import annotations

from orch_manager.state import task_states
from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE
from orch_rpc.errors import InvalidArgument, PermissionDenied


def check_standalone(reader: StoreReader, spec: ServiceSpec, what: str) -> None:
    """Checks the spec of a standalone container, whose networks must be given by ID. Other specs pass.

    Raises:
        InvalidArgument: its settings contradict each other.
        PermissionDenied: one of its overlay networks is not attachable.
    """
    if not spec.task.HasField("standalone"):
        return
    if spec.standalone_state not in (task_states.READY, task_states.RUNNING, task_states.SHUTDOWN):
        raise InvalidArgument(what, "standalone_state must be READY, RUNNING or SHUTDOWN")
    if spec.task.standalone.auto_remove and spec.task.restart.condition != RESTART_CONDITION_NONE:
        raise InvalidArgument(what, "--rm and --restart contradict each other", "use only one of them")
    for attachment in spec.task.networks:
        network = reader.get(Network, attachment.target)
        if network is not None and network.spec.driver in ("", "overlay") and not network.spec.attachable:
            raise PermissionDenied(
                what,
                f"network {network.spec.annotations.name} is not manually attachable",
                "use a network created with --attachable, or with attachable: true in its stack file",
            )
