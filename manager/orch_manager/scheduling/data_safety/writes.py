"""Checks whether a change to services would separate replicas from their volumes.

The results are the warnings that a write returns, and the wait that blocks a rollout until a volume has been moved.
"""

from collections.abc import Iterable, Iterator

from orch_manager.scheduling.data_safety.survey import (
    Replica,
    Survey,
    may_run,
    most_slots,
    needs_its_data,
    serving_revisions,
)
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState
from orch_model.services.modes import is_standalone
from orch_model.services.revisions import without_new_revision
from orch_proto.objects_pb2 import WAIT_REASON_DATA, Service, Task, Wait


def data_warnings(reader: StoreReader, written: Iterable[StoreObject]) -> list[str]:
    """Returns warnings about replicas that a write would cut off from their volumes, or give a separate, empty copy.

    Args:
        reader: the cluster state before the write.
        written: the objects that the write creates or updates.
    """
    state = PendingState(reader)
    changed = []
    for item in written:
        state.set(type(item), item.id, item)
        if isinstance(item, Service) and not is_standalone(item):
            changed.append(item)
    services: dict[str, Service] = {}
    for service in changed:
        if service.id not in services:
            services |= {member.id: member for member in pod_services(state, service)}
    before, after = Survey(reader), Survey(state)
    warnings: list[str] = []
    for service in services.values():
        if needs_its_data(service) and not service.is_pending_removal:
            old = reader.get(Service, service.id) or Service()
            # If the service is only scaled, only the added slots need to be checked.
            has_same_needs = _needs(reader, old) == _needs(state, service)
            first_slot = most_slots(reader, old) + 1 if has_same_needs else 1
            warnings += _warnings(before, after, old, service, first_slot)
    return warnings


def _needs(reader: StoreReader, service: Service) -> list[object]:
    """Returns the parts of a pod's specs that decide on which nodes its replicas and volumes are placed."""
    specs = (member.spec for member in pod_services(reader, service))
    return [(spec.task, spec.annotations, spec.endpoint, spec.HasField("autoscale")) for spec in specs]


def _warnings(before: Survey, after: Survey, old: Service, new: Service, first_slot: int) -> Iterator[str]:
    latest, *stable = (list(after.unsettled(each, first_slot)) for each in serving_revisions(new))
    if obstacle := next((each.obstacle for each in latest if each.obstacle), None):
        advice = f"; to continue: {obstacle.move}" if obstacle.move else ""
        yield f"{name_of(new)} waits for its data: {obstacle.why}{advice}"
    separate = _separate_copies([latest, *stable])
    if separate:
        separate -= _separate_copies(before.unsettled(each, first_slot) for each in serving_revisions(old))
    for volume in sorted({volume for volume, _ in separate}):
        yield (
            f"replicas of {name_of(new)} on different nodes get separate copies of volume {volume}, which start "
            "empty; to share the data, constrain the service to one node or use a network volume"
        )


def _separate_copies(revisions: Iterable[Iterable[Replica]]) -> set[tuple[str, int]]:
    return {(volume, each.task.slot) for replicas in revisions for each in replicas for volume in each.separate}


def wait_for_data(reader: StoreReader, service: Service) -> Wait | None:
    """Returns a `Wait` that blocks a rollout if the new revision cannot run on the node that has a replica's volume.

    All members of the service's pod are checked. The wait's message names the `orch volume move` command that lets the
    rollout continue. The result is None if nothing is in the way, or if no move would help.
    """
    pod = pod_services(reader, service)
    earlier = PendingState(reader)
    for member in pod:
        if member.HasField("previous"):
            earlier.set(Service, member.id, without_new_revision(member))
    before, after = Survey(earlier), Survey(reader)
    for member in pod:
        away = {each.task.slot: each.obstacle for each in after.unsettled(member) if each.obstacle}
        if not away:
            continue
        old = earlier.get(Service, member.id) or member
        stranded = {each.task.slot for each in before.unsettled(old) if each.obstacle}
        for slot, obstacle in away.items():
            serves = any(map(task_states.is_serving, reader.find(Task, slot=(pod[0].id, slot))))
            has_something_to_lose = serves or (slot not in stranded and may_run(reader, member, slot))
            if obstacle.move and has_something_to_lose:
                message = f"waits for its data: {obstacle.why}; to continue: {obstacle.move}"
                return Wait(reason=WAIT_REASON_DATA, message=message)
    return None
