"""Finds the services and tasks of a pod in the store. `orch_model.services.pods` defines the terms."""

from __future__ import annotations

from collections.abc import Iterator

from orch_manager.state import task_states
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.features import HOST
from orch_model.services.modes import slot_of
from orch_model.services.pods import partner_of
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec


def partner_service(reader: StoreReader, spec: ServiceSpec) -> Service | None:
    """Returns a sidecar's partner. A service of another stack that has taken its name does not count."""
    name, stack = partner_of(spec.task), spec.annotations.labels.get(NAMESPACE_LABEL)
    found = reader.find(Service, name=name) if name else ()
    return next((item for item in found if item.spec.annotations.labels.get(NAMESPACE_LABEL) == stack), None)


def sidecars(reader: StoreReader, spec: ServiceSpec) -> list[Service]:
    """Returns the services that name this one as their partner."""
    found = reader.find(Service, partner=(spec.annotations.labels.get(NAMESPACE_LABEL), spec.annotations.name))
    return sorted(found, key=lambda item: item.spec.annotations.name)


def pod_services(reader: StoreReader, service: Service) -> list[Service]:
    """Returns the services of a service's pod, each after its partner. Without a pod, that is the service alone.

    The service stands in for the stored one of its name, so it may have a spec that is yet to be written.
    """
    chain = {service.spec.annotations.name: service}
    partner = partner_service(reader, service.spec)
    while partner is not None and partner.spec.annotations.name not in chain:
        chain[partner.spec.annotations.name] = partner
        partner = partner_service(reader, partner.spec)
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


def running_members(reader: StoreReader, owner: Service) -> list[Service]:
    """Works like `pod_services`, but a retiring owner also keeps the sidecars that its successor has taken over."""
    members = pod_services(reader, owner)
    if not any(each.is_retiring for each in members):
        return members
    stack = reader.find(Service, stack_id=owner.stack_id)
    for member in members:
        name = member.spec.annotations.name
        known = {each.id for each in members}
        members += [each for each in stack if partner_of(each.previous.spec.task) == name and each.id not in known]
    return members


def owner_task(reader: StoreReader, task: Task) -> Task:
    """Returns the task that has the network namespace and the addresses which a task uses."""
    seen = {task.id}
    while task.partner_task_id not in seen and (partner := reader.get(Task, task.partner_task_id)):
        seen.add(partner.id)
        task = partner
    return task


def pod_tasks(reader: StoreReader, task: Task) -> list[Task]:
    """Returns the owner's task, and after it the unfinished tasks that share its network namespace."""
    owner = owner_task(reader, task)
    service = reader.get(Service, owner.service_id)
    if service is None:
        return [owner]
    members = {owner.id: owner}
    for sidecar in running_members(reader, service)[1:]:
        for other in reader.find(Task, slot=(sidecar.id, slot_of(owner))):
            if other.partner_task_id in members and not task_states.is_terminal(other):
                members[other.id] = other
    return list(members.values())


def is_open(task: Task) -> bool:
    """Returns whether sidecars may join a task.

    An earlier version of their partner may have used the node's network.
    """
    is_live = task_states.should_run(task) and not task_states.is_terminal(task)
    return is_live and task.spec.container.namespaces.network != HOST
