"""Finds the services and tasks of a pod in the store. `orch_model.services.pods` defines the terms."""

from collections.abc import Iterator

from orch_manager.state import task_states
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.features import HOST
from orch_model.services.modes import slot_of
from orch_model.services.pods import sidecar_target
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec


def target_service(reader: StoreReader, spec: ServiceSpec) -> Service | None:
    """Returns the service whose network namespace a sidecar joins, or None if there is no such service.

    A service in another stack that has taken the target's name does not count.
    """
    name, stack = sidecar_target(spec.task), spec.annotations.labels.get(NAMESPACE_LABEL)
    found = reader.find(Service, name=name) if name else ()
    return next((item for item in found if item.spec.annotations.labels.get(NAMESPACE_LABEL) == stack), None)


def sidecars(reader: StoreReader, spec: ServiceSpec) -> list[Service]:
    """Returns the sidecars that directly join the network namespace of the service with this spec, sorted by name."""
    found = reader.find(Service, sidecar_target=(spec.annotations.labels.get(NAMESPACE_LABEL), spec.annotations.name))
    return sorted(found, key=lambda item: item.spec.annotations.name)


def pod_services(reader: StoreReader, service: Service) -> list[Service]:
    """Returns all services of the pod that a service belongs to, with each sidecar after its target.

    A service outside a pod is returned alone. The given service is used instead of the stored service with its name, so
    it may have a spec that is not written yet.
    """
    chain = {service.spec.annotations.name: service}
    target = target_service(reader, service.spec)
    while target is not None and target.spec.annotations.name not in chain:
        chain[target.spec.annotations.name] = target
        target = target_service(reader, target.spec)
    members = [*reversed(chain.values())]
    for member in members:  # The list grows during the loop, so sidecars of sidecars are found too.
        members += [item for item in sidecars(reader, member.spec) if item.spec.annotations.name not in chain]
    return members


def member_examples(reader: StoreReader, task: Task) -> Iterator[Task]:
    """Yields a hypothetical new task for each service of a task's pod, in the same slot.

    These tasks are not stored, and show what the pod's members would need. Their IDs are derived from the given task's
    ID, and are empty if it has none.
    """
    service = reader.get(Service, task.service_id)
    if service is None:
        return
    for member in pod_services(reader, service):
        yield task_states.new_task(member, task.slot, task_id=f"{task.id}/{member.id}" if task.id else "", now_ms=0)


def running_members(reader: StoreReader, main: Service) -> list[Service]:
    """Returns the services of a main service's pod, including sidecars that have moved on during a release.

    This extends `pod_services`: a main service that is pending removal also keeps the sidecars that its replacement has
    taken over.
    """
    members = pod_services(reader, main)
    if not any(each.is_pending_removal for each in members):
        return members
    stack = reader.find(Service, stack_id=main.stack_id)
    for member in members:
        name = member.spec.annotations.name
        known = {each.id for each in members}
        members += [each for each in stack if sidecar_target(each.previous.spec.task) == name and each.id not in known]
    return members


def main_task_of(reader: StoreReader, task: Task) -> Task:
    """Returns the main task of a task's pod, which owns the network namespace and the addresses.

    For a task that is not a sidecar, that is the task itself.
    """
    seen = {task.id}
    while task.target_task_id not in seen and (target := reader.get(Task, task.target_task_id)):
        seen.add(target.id)
        task = target
    return task


def pod_tasks(reader: StoreReader, task: Task) -> list[Task]:
    """Returns the tasks of a task's pod: the main task, then the unfinished sidecars in its network namespace."""
    main = main_task_of(reader, task)
    service = reader.get(Service, main.service_id)
    if service is None:
        return [main]
    members = {main.id: main}
    for sidecar in running_members(reader, service)[1:]:
        for other in reader.find(Task, slot=(sidecar.id, slot_of(main))):
            if other.target_task_id in members and not task_states.is_terminal(other):
                members[other.id] = other
    return list(members.values())


def is_open(task: Task) -> bool:
    """Returns whether sidecars may join a task's network namespace.

    The task must be meant to run, be unfinished, and not use the host network, as an earlier revision of its service
    may have done.
    """
    is_live = task_states.should_run(task) and not task_states.is_terminal(task)
    return is_live and task.spec.container.namespaces.network != HOST
