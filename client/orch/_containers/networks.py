"""Connects standalone containers and services to networks, and disconnects them."""

from contextlib import suppress

from orch._connection.connection import Connection
from orch._containers.container import PATIENCE_S, Container, watch_container
from orch._networks import Networks
from orch._services import Services
from orch._teams import Teams
from orch_docker.container_state import has_ended
from orch_model.access.teams import default_network_name, name_owner
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import is_standalone
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Network, Service
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_rpc.errors import AlreadyExists, FailedPrecondition, NotFound


async def expected_owner(connection: Connection, spec: ServiceSpec) -> str:
    """Returns the team that will own a new container, or an empty string if the administrators will own it.

    A team member's container belongs to the member's team. An administrator's container belongs to a team if the name
    of its stack, or else its own name, is one of that team's names.
    """
    if team := await connection.team():
        return team
    teams = {summary.team.name: summary.team for summary in await Teams(connection).list()}
    return name_owner(teams, spec.annotations.labels.get(NAMESPACE_LABEL) or spec.annotations.name)


async def resolve_network(connection: Connection, reference: str, owner: str) -> str:
    """Resolves a reference to the default network to the name of `owner`'s default network, and creates it if needed.

    The administrators and each team have their own default network for containers. Any other reference is returned
    unchanged.
    """
    if reference != defaults.STANDALONE_NETWORK:
        return reference
    name = default_network_name(owner)
    with suppress(NotFound):
        await Networks(connection).get(name)
        return name
    spec = NetworkSpec(annotations=types.Annotations(name=name), driver="bridge", attachable=True)
    with suppress(AlreadyExists):
        await Networks(connection).create(spec)
    return name


async def set_attachment(
    connection: Connection, service: Service, network: Network, attachment: types.NetworkAttachmentConfig | None
) -> None:
    """Connects a container or service to a network, or disconnects it if `attachment` is None.

    For a standalone container, it also waits until the node has applied the change.

    Raises:
        AlreadyExists: the container or service is already connected.
        FailedPrecondition: it has a network mode, it is not connected, or the node has not applied the change.
    """
    name = service.spec.annotations.name
    network_name = network.spec.annotations.name
    what = f"cannot connect {name} to {network_name}" if attachment else f"cannot disconnect {name} from {network_name}"

    def edit(spec: ServiceSpec) -> None:
        existing = next((item for item in spec.task.networks if item.target == network.id), None)
        if mode := spec.task.container.namespaces.network:
            raise FailedPrecondition(what, f"its network mode is {mode}")
        if attachment and existing:
            raise AlreadyExists(what, "it is already connected")
        if attachment:
            spec.task.networks.append(attachment)
        elif existing:
            spec.task.networks.remove(existing)
        else:
            raise FailedPrecondition(what, "it is not connected")
        # A container that is prepared but not started needs a new task with the new networks.
        if spec.standalone_state == types.TASK_STATE_READY:
            spec.task.force_update += 1

    if not is_standalone(service):
        await Services(connection).edit(service.id, edit)
        return
    async with watch_container(connection, service.id) as container:
        await container.edit(edit)
        if container.service.spec.standalone_state == types.TASK_STATE_READY:
            await container.prepare()
        elif container.is_running:
            await _wait_until_applied(container, what)


async def _wait_until_applied(container: Container, what: str) -> None:
    def is_applied() -> bool:
        task = container.task
        is_allocated = task.spec.networks == container.service.spec.task.networks
        return has_ended(task) or (is_allocated and task.status.limits.version == task.limits_version)

    if not await container.wait_until(is_applied, timeout_s=PATIENCE_S):
        reason = "the change is saved, but no address is free or the node does not respond"
        raise FailedPrecondition(what, reason, "check orch network inspect and orch node ls")
    if error := container.task.status.limits.error:
        raise FailedPrecondition(what, error)
