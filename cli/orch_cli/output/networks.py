"""Lists the services and tasks that are attached to a network."""

from collections.abc import Iterable, Mapping

from orch_model.templates.placeholders import slot_name
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TaskState
from orch_support.text import natural_key


def members(
    network_id: str, services: Iterable[Service], tasks: Iterable[Task], nodes: Mapping[str, str]
) -> list[dict[str, object]]:
    """Returns the services on a network, sorted by name, with their virtual IPs and tasks.

    Args:
        network_id: the network's ID.
        services: all services in the cluster.
        tasks: all tasks in the cluster. Finished tasks are skipped.
        nodes: host names by node ID.
    """
    tasks_by_service: dict[str, list[object]] = {}
    for task in sorted(tasks, key=lambda task: natural_key(slot_name(task))):
        for attachment in task.networks:
            if attachment.network_id == network_id and task.status.state < TaskState.TASK_STATE_COMPLETE:
                name = slot_name(task)
                node = nodes.get(task.node_id, task.node_id)
                member = {"name": name, "id": task.id, "node": node, "addresses": list(attachment.addresses)}
                tasks_by_service.setdefault(task.service_id, []).append(member)
    found: list[dict[str, object]] = []
    for service in sorted(services, key=lambda service: natural_key(service.spec.annotations.name)):
        addresses = [each.address for each in service.endpoint.virtual_ips if each.network_id == network_id]
        if addresses or service.id in tasks_by_service:
            name = service.spec.annotations.name
            found.append({"name": name, "virtual_ips": addresses, "tasks": tasks_by_service.get(service.id, [])})
    return found
