"""Helpers for standalone containers in the store: which ports they occupy, and in-place updates of their tasks."""

from collections.abc import Collection, Iterable

from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.devices import claim
from orch_model.ingress.routes_and_ports import claimed_ports, ports_among
from orch_model.network.published_ports import ClusterPorts, HostPort, host_port_of
from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import PUBLISH_MODE_HOST, PortConfig
from orch_rpc.errors import FailedPrecondition


def has_claims(reader: StoreReader, task: Task) -> bool:
    """Returns whether a task currently occupies its published ports and static IP addresses.

    A service's task does until it has finished. A standalone container does only from its start to its exit.
    """
    if task_states.is_terminal(task):
        return False
    if not is_standalone(task) or task.status.state >= task_states.STARTING:
        return True
    return (reader.get(Service, task.service_id) or Service()).spec.standalone_state == task_states.RUNNING


def is_stopped_container(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service is a standalone container that is not running.

    The ports and static IP addresses of such a container are free for others to use.
    """
    if not is_standalone(service):
        return False
    return not any(has_claims(reader, task) for task in reader.find(Task, service_id=service.id))


def taken_ports(
    reader: StoreReader, stack_id: str = "", wanted: Iterable[PortConfig] = (), replaced: Collection[str] = ()
) -> ClusterPorts:
    """Returns the published ports that services and running standalone containers occupy, with the owners' IDs.

    Args:
        reader: the cluster state.
        stack_id: the stack that wants to publish ports. Ingress ports that it can take over from its own services do
            not count as taken.
        wanted: the ports that the stack wants to publish.
        replaced: the names of the services that the same request changes or prunes.
    """
    taken = ClusterPorts()
    movable = {host_port_of(port) for port in wanted if port.mode != PUBLISH_MODE_HOST}
    for service in reader.all(Service):
        ports = [] if is_stopped_container(reader, service) else claimed_ports(service)
        is_in_stack = stack_id and service.stack_id == stack_id and not is_standalone(service)
        if is_in_stack and not service.pending_delete:
            free = movable & _ports_given_up(service, replaced)
            ports = [port for port in ports if port.mode == PUBLISH_MODE_HOST or host_port_of(port) not in free]
        taken.add(ports, service.id)
    return taken


def _ports_given_up(service: Service, replaced: Collection[str]) -> set[HostPort]:
    kept = set(map(host_port_of, ports_among(service.routes_and_ports)))
    declared = set(map(host_port_of, service.spec.endpoint.ports))
    if service.is_pending_removal or service.spec.annotations.name in replaced:
        return kept | declared
    return kept - declared


def _take_devices(reader: StoreReader, task: Task) -> str:
    """Assigns the requested devices to the task of a standalone container that is being started.

    Returns why the devices are not available on the task's node, or "" on success or if there is nothing to assign.
    """
    requests = task.spec.container.device_requests
    if not requests or task.assigned_devices:
        return ""
    if not task_states.should_run(task) or not has_claims(reader, task):
        return ""
    if (node := reader.get(Node, task.node_id)) is None:
        return ""  # The task has no node yet, so the scheduler assigns the devices.
    others = (other for other in reader.find(Task, node_id=node.id) if not task_states.is_terminal(other))
    taken = (device for other in others for device in other.assigned_devices)
    found, reason = claim(requests, node.description.devices, taken)
    task.assigned_devices.extend(found)
    return f"{reason} on {node.description.hostname}" if reason else ""


def update_tasks(transaction: Transaction, container: Service) -> None:
    """Copies into a standalone container's tasks the settings that can change without a restart.

    These are the container's name, resources and restart policy. A container that is being started also gets its
    devices.

    Raises:
        FailedPrecondition: the container is being started, and other tasks use its devices.
    """
    spec = container.spec.task
    for old in transaction.find(Task, service_id=container.id):
        task = copy_of(old)
        task.service_name = container.spec.annotations.name
        if old.spec.resources != spec.resources:
            task.spec.resources.CopyFrom(spec.resources)
            task.limits_version += 1
        if old.spec.restart != spec.restart:
            task.spec.restart.CopyFrom(spec.restart)
        # Finished tasks get the new networks so that inspect shows them. The allocator updates the networks of live
        # tasks.
        if task_states.is_terminal(old):
            del task.spec.networks[:]
            task.spec.networks.extend(spec.networks)
        task.spec.standalone.always = spec.standalone.always
        task.spec.standalone.stays_stopped = spec.standalone.stays_stopped
        if reason := _take_devices(transaction, task):
            raise FailedPrecondition(
                f"cannot start container {task.service_name}", reason, "stop a task that has such a device"
            )
        if task != old:
            transaction.update(task)


def remove_container(transaction: Transaction, task: Task) -> None:
    """Marks the container of a finished task as removed. The task stays in its service's history.

    Raises:
        FailedPrecondition: the task has not finished.
    """
    if task.status.state <= task_states.RUNNING:
        raise FailedPrecondition(f"cannot remove the container of {name_of(task)}", "it is running", "stop it first")
    edited = transaction.edit(Task, task.id)
    edited.container_removed = True
    transaction.update(edited)
