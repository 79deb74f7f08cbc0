"""Finds the services and tasks of a pod in the store. `orch_model.services.pods` defines the terms."""

from __future__ import annotations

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
    """Returns a sidecar's target. A service of another stack that has taken its name does not count."""
    name, stack = sidecar_target(spec.task), spec.annotations.labels.get(NAMESPACE_LABEL)
    found = reader.find(Service, name=name) if name else ()
    return next((item for item in found if item.spec.annotations.labels.get(NAMESPACE_LABEL) == stack), None)


def sidecars(reader: StoreReader, spec: ServiceSpec) -> list[Service]:
    """Returns the services that name this one as their target."""
    found = reader.find(Service, sidecar_target=(spec.annotations.labels.get(NAMESPACE_LABEL), spec.annotations.name))
    return sorted(found, key=lambda item: item.spec.annotations.name)


def pod_services(reader: StoreReader, service: Service) -> list[Service]:
    """Returns the services of a service's pod, each sidecar after its target. Without a pod, that is the service alone.

    The service replaces the stored one of its name, so it may have a spec that is yet to be written.
    """
    chain = {service.spec.annotations.name: service}
    target = target_service(reader, service.spec)
    while target is not None and target.spec.annotations.name not in chain:
        chain[target.spec.annotations.name] = target
        target = target_service(reader, target.spec)
    members = [*reversed(chain.values())]
    for member in members:  # the list grows, so sidecars of sidecars are found too
        members += [item for item in sidecars(reader, member.spec) if item.spec.annotations.name not in chain]
    return members


def member_examples(reader: StoreReader, task: Task) -> Iterator[Task]:
    """Yields a task for each service of a task's pod. They have no ID if that task has none."""
    service = reader.get(Service, task.service_id)
    if service is None:
        return
    for member in pod_services(reader, service):
        yield task_states.new_task(member, task.slot, task_id=f"{task.id}/{member.id}" if task.id else "", now_ms=0)


def running_members(reader: StoreReader, main: Service) -> list[Service]:
    """Returns the services of a pod, like `pod_services`.

    A main service pending removal also keeps the sidecars that its replacement has taken over.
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
    """Returns the task that has the network namespace and the addresses which a task uses."""
    seen = {task.id}
    while task.target_task_id not in seen and (target := reader.get(Task, task.target_task_id)):
        seen.add(target.id)
        task = target
    return task


def pod_tasks(reader: StoreReader, task: Task) -> list[Task]:
    """Returns the main task, and after it the unfinished tasks that share its network namespace."""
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
    """Returns whether sidecars may join a task.

    An earlier revision of their target may have used the node's network.
    """
    is_live = task_states.should_run(task) and not task_states.is_terminal(task)
    return is_live and task.spec.container.namespaces.network != HOST
