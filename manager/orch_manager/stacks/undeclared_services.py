"""Finds the services of a stack that are not in its file, and decides which of them a deploy prunes."""

from orch_manager.stacks.snapshots import is_declared
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_standalone
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Service


def undeclared_services(
    reader: StoreReader, stack_id: str, request: ApplyStackRequest, *, is_rollback: bool
) -> list[Service]:
    """Returns the stored services of a stack that a request does not declare."""
    desired = {spec.annotations.name for spec in request.spec.services}
    undeclared = []
    for service in reader.find(Service, stack_id=stack_id):
        if name_of(service) in desired or not is_declared(service):
            continue
        if is_rollback and is_standalone(service):
            continue  # No release lists standalone containers, so every rollback would otherwise prune them.
        undeclared.append(service)
    return undeclared


def is_pruned(undeclared: Service, request: ApplyStackRequest) -> bool:
    """Returns whether a request prunes an undeclared service, or an earlier deploy has already pruned it."""
    if undeclared.is_pending_removal:
        return True
    return request.prune and name_of(undeclared) not in request.inactive_services


def kept_warning(name: str, request: ApplyStackRequest) -> str:
    """Returns the warning for an undeclared service that a request does not prune."""
    if name in request.inactive_services:
        return f"service {name} is in no active profile and keeps running: `orch service rm {name}` removes it"
    return f"service {name} is not in the file and keeps running: --prune removes it"
