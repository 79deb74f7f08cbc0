"""The admission checks that standalone containers must pass in addition to those for all services."""

from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import is_visible
from orch_manager.scheduling.nodes import host_ports
from orch_manager.state import task_states
from orch_manager.state.containers import has_claims
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.network.published_ports import PortIndex
from orch_model.services.constraints import first_violated
from orch_model.services.standalone_runs import pinned_node_ids
from orch_model.templates.placeholders import slot_name
from orch_proto.objects_pb2 import Network, Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE
from orch_rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied


def model_of(reader: StoreReader, spec: ServiceSpec, current: Service | None) -> Service | None:
    """Returns the service from which a spec may inherit networks, pinned images and volume passwords.

    For an update, that is the stored service itself. For a new container, it is the service named in `orch run --like`,
    whose full ID is written into the spec. Otherwise the result is None.

    Raises:
        NotFound: the `--like` service does not exist, or the caller may not see it.
    """
    if current is not None or not spec.task.standalone.like_service_id:
        return current
    service: Service = resolve(reader, Service, spec.task.standalone.like_service_id)
    spec.task.standalone.like_service_id = service.id  # `owner_of_new` needs the full ID
    return service


def check_standalone(reader: StoreReader, spec: ServiceSpec, model: Service | None, what: str) -> None:
    """Checks the state, restart policy and networks of a standalone container. Other specs always pass.

    The networks must already be resolved to IDs. The container may join the networks of `model` (see `model_of`) even
    if they are not attachable.

    Raises:
        InvalidArgument: the container's settings contradict each other.
        PermissionDenied: one of its other overlay networks is not attachable.
    """
    if not spec.task.HasField("standalone"):
        return
    if spec.standalone_state not in (task_states.READY, task_states.RUNNING, task_states.SHUTDOWN):
        raise InvalidArgument(what, "standalone_state must be READY, RUNNING or SHUTDOWN")
    if spec.task.standalone.auto_remove and spec.task.restart.condition != RESTART_CONDITION_NONE:
        raise InvalidArgument(what, "--rm and --restart contradict each other", "use only one of them")
    permitted = {attachment.target for attachment in (model or Service()).spec.task.networks}
    for attachment in spec.task.networks:
        network = None if attachment.target in permitted else reader.get(Network, attachment.target)
        if network is not None and network.spec.driver in ("", "overlay") and not network.spec.attachable:
            raise PermissionDenied(
                what,
                f"network {network.spec.annotations.name} is not manually attachable",
                "use a network created with --attachable, or with attachable: true in its stack file; "
                "or run the container like one of the network's services: orch run --like SERVICE",
            )


def check_chosen_node(reader: StoreReader, spec: ServiceSpec, team: str, what: str) -> None:
    """Rejects a new container that is pinned to a node which its team's constraints exclude.

    Every container that a Docker client creates is pinned to a node.
    """
    constraints = tuple(spec.task.placement.team_constraints)
    if not constraints:
        return
    for node_id in pinned_node_ids(Task(spec=spec.task)):
        node = reader.get(Node, node_id)
        if node is not None and (broken := first_violated(constraints, node)):
            why = f"team {team} runs only on nodes with {broken}, and {name_of(node)} is not one of them"
            raise FailedPrecondition(what, why, "use orch run without --node, which chooses a node")


def is_starting(spec: ServiceSpec, current: Service | None) -> bool:
    """Returns whether a write starts or restarts a standalone container.

    That is the moment at which the container claims its published ports and static IP addresses.
    """
    old = (current or Service()).spec
    is_new_run = old.standalone_state != task_states.RUNNING or old.task.force_update != spec.task.force_update
    return spec.standalone_state == task_states.RUNNING and is_new_run


def check_ports_on_node(reader: StoreReader, container: Service, what: str) -> None:
    """Rejects the start of a standalone container if another task on its node uses one of its host ports."""
    own = task_states.newest(reader.find(Task, service_id=container.id))
    ports = host_ports(container.endpoint.ports)
    if own is None or not own.node_id or not ports:
        return
    taken = PortIndex()
    for task in reader.find(Task, node_id=own.node_id):
        if task.endpoint.ports and task.service_id != container.id and has_claims(reader, task):
            for port in host_ports(task.endpoint.ports):
                taken.add(port, task.id)
    for port in ports:
        if publisher := reader.get(Task, next(taken.clashes(port), "")):
            name = slot_name(publisher) if is_visible(reader, publisher) else "another stack"
            _, _, number = port
            reason = f"port is already allocated: {name} has port {number} on this node"
            raise FailedPrecondition(what, reason, "stop it, or publish another port")
