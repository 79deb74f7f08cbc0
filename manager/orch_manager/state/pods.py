"""Finds the services and tasks of a pod in the store. `orch_model.services.pods` defines the terms."""

from __future__ import annotations

from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.pods import partner_of
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec


def partner_service(reader: StoreReader, spec: ServiceSpec) -> Service | None:
    """Returns a sharer's partner. A service of another stack that has taken its name does not count."""
    name, stack = partner_of(spec.task), spec.annotations.labels.get(NAMESPACE_LABEL)
    found = reader.find(Service, name=name) if name else ()
    return next((item for item in found if item.spec.annotations.labels.get(NAMESPACE_LABEL) == stack), None)


def sharers(reader: StoreReader, spec: ServiceSpec) -> list[Service]:
    """Returns the services that name this one as their partner."""
    found = reader.find(Service, partner=(spec.annotations.labels.get(NAMESPACE_LABEL), spec.annotations.name))
    return sorted(found, key=lambda item: item.spec.annotations.name)


def pod_services(reader: StoreReader, service: Service) -> list[Service]:
    """Returns the services of a service's pod, each after its partner. Without a pod, that is the service alone."""
    seen = {service.id}
    while (partner := partner_service(reader, service.spec)) and partner.id not in seen:
        seen.add((service := partner).id)
    members = [service]
    for member in members:
        members += [item for item in sharers(reader, member.spec) if item.id != service.id]
    return members


def owner_task(reader: StoreReader, task: Task) -> Task:
    """Returns the task that has the network namespace and the addresses which a task uses."""
    seen = {task.id}
    while task.partner_task_id not in seen and (partner := reader.get(Task, task.partner_task_id)):
        seen.add((task := partner).id)
    return task
