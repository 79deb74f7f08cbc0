"""The Docker API's ``/networks`` endpoints, which list, inspect, create, remove and prune networks."""

from ipaddress import ip_interface
from typing import Final

from aiohttp import web

from orch import AlreadyExists, InvalidArgument, NotFound, PermissionDenied, UserRole
from orch_docker.container_state import is_running
from orch_docker.documents import Json
from orch_docker.list_filters import NETWORK_FILTERS, PRUNE_FILTERS, network_matches
from orch_docker.networks import BRIDGE, INGRESS, LOCAL_NETWORKS, as_shown, network_document, read_network_spec
from orch_gateway.backend import Backend
from orch_gateway.docker.polling import find
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.swarm import stack_deploys
from orch_model.access.teams import default_network_name, starts_with_team, stated_name
from orch_model.name_resolution import may_be_id
from orch_model.templates.placeholders import container_id, task_name
from orch_proto.objects_pb2 import Network, Service, Task

_VIRTUAL: Final = (*LOCAL_NETWORKS.values(), INGRESS)


async def _stored_networks(backend: Backend) -> list[Network]:
    networks = await backend.client.networks.list() if backend.is_manager else []
    return [network for network in networks if not network.pending_delete]


def _with_predefined(backend: Backend, stored: list[Network]) -> list[Network]:
    shown = [as_shown(network, backend.principal.team) for network in stored]
    names = {network.spec.annotations.name for network in shown}
    return shown + [network for network in _VIRTUAL if network.spec.annotations.name not in names]


async def _all_networks(backend: Backend) -> list[Network]:
    return _with_predefined(backend, await _stored_networks(backend))


async def find_network(backend: Backend, reference: str) -> Network:
    """Returns a stored or predefined network by ID, name or ID prefix.

    Raises:
        NotFound: there is no such network.
        InvalidArgument: the prefix is ambiguous, or a team member has named a network outside the team's stacks.
    """
    # The default network can also be found by its stored name and ID, which is how services refer to it.
    stored = await _stored_networks(backend)
    networks = {network.id: network for network in (*stored, *_with_predefined(backend, stored))}
    try:
        return find("network", networks, reference, lambda network: network.spec.annotations.name)
    except NotFound:
        team = stated_name(backend.principal.team)
        is_outside_team = team and not starts_with_team(reference, team) and not may_be_id(reference)
        if is_outside_team and backend.is_manager:
            try:
                await backend.client.networks.get(reference)
            except NotFound as error:
                # This is not a 404, because `docker stack deploy` would replace its advice. It says "not supported",
                # because `docker inspect` tries the other kinds of object only after a 404 or those words.
                why = "using a network outside your stacks is not supported unless it is shared with them"
                raise InvalidArgument(f"cannot find network {reference}", why, error.advice) from error
        raise


async def list_networks(request: ApiRequest) -> web.Response:
    """Lists the stored and predefined networks that match the filters.

    For ``docker stack deploy``, the names are altered, as `stack_deploys` explains.
    """
    filters = request.filters(NETWORK_FILTERS)
    wants_unused = filters.values("dangling") and request.backend.is_manager
    unused: set[str] = set()
    if wants_unused:
        unused = {network.id for network in await request.backend.client.networks.unused()}
    documents = map(network_document, await _all_networks(request.backend))
    found = [document for document in documents if network_matches(filters, document, unused)]
    if stack_deploys.hides_names(request, filters.values("label")):
        found = [{**document, "Name": f"{document['Name']} (to be compared)"} for document in found]
    return web.json_response(found)


async def inspect_network(request: ApiRequest) -> web.Response:
    """Responds with a network's details, including the containers on this node that are attached to it.

    With ``verbose``, it also lists the network's services and their tasks on all nodes.
    """
    backend = request.backend
    network = await find_network(backend, request.reference)
    document = network_document(network)
    # Services can join the predefined networks, and Docker's client looks for them in the swarm scope.
    if request.text("scope") not in {"", document["Scope"], "swarm"}:
        raise NotFound(f"network {request.reference} not found")
    if network in _VIRTUAL:
        return web.json_response(document)
    if network.id == BRIDGE.id:
        network = await find_network(backend, default_network_name(backend.principal.team))
    node_id = (await backend.node_info()).node_id
    tasks = await (backend.client.tasks.list() if request.flag("verbose") else backend.client.tasks.list(node=node_id))
    members = [(task, endpoint) for task in tasks if (endpoint := _endpoint(task, network))]
    document["Containers"] = {container_id(task): endpoint for task, endpoint in members if task.node_id == node_id}
    if request.flag("verbose"):
        document["Services"] = {
            service.spec.annotations.name: _service(service, network, members)
            for service in await backend.client.services.list()
            if any(item.target == network.id for item in service.spec.task.networks)
        }
    return web.json_response(document)


def _endpoint(task: Task, network: Network) -> Json | None:
    addresses = [address for item in task.networks if item.network_id == network.id for address in item.addresses]
    if not addresses or not is_running(task):
        return None
    return {
        "Name": task_name(task),
        "EndpointID": task.id,
        "MacAddress": "",
        "IPv4Address": next((address for address in addresses if ":" not in address), ""),
        "IPv6Address": next((address for address in addresses if ":" in address), ""),
    }


def _service(service: Service, network: Network, members: list[tuple[Task, Json]]) -> Json:
    return {
        "VIP": next((vip.address for vip in service.endpoint.virtual_ips if vip.network_id == network.id), ""),
        "Ports": [f"Target: {port.target_port}, Publish: {port.published_port}" for port in service.endpoint.ports],
        "LocalLBIndex": 0,
        "Tasks": [
            {
                "Name": endpoint["Name"],
                "EndpointID": endpoint["EndpointID"],
                "EndpointIP": str(ip_interface(endpoint["IPv4Address"] or endpoint["IPv6Address"]).ip),
                "Info": {},
            }
            for task, endpoint in members
            if task.service_id == service.id
        ],
    }


async def create_network(request: ApiRequest) -> web.Response:
    """Creates a network. During ``docker stack deploy``, a network that the stack already has is reused."""
    spec, warnings = read_network_spec(await request.document())
    name = spec.annotations.name
    if name in LOCAL_NETWORKS:
        raise PermissionDenied(f"{name} is a pre-defined network and cannot be created")
    for network in await _all_networks(request.backend):
        if network.spec.annotations.name != name:
            continue
        if not stack_deploys.is_redeployed(request, network):
            raise AlreadyExists(f"network with name {name} already exists")  # scripts look for Docker's words
        await stack_deploys.redeploy(request, network, spec, warnings)
        return web.json_response({"Id": network.id, "Warning": ""}, status=201)
    created = await request.backend.client.networks.create(spec)
    return web.json_response({"Id": created.value.id, "Warning": "; ".join((*warnings, *created.warnings))}, status=201)


async def remove_network(request: ApiRequest) -> web.Response:
    """Removes a network, unless it is predefined."""
    network = await find_network(request.backend, request.reference)
    if network.spec.annotations.name in LOCAL_NETWORKS or network.spec.ingress:
        raise PermissionDenied(f"{network.spec.annotations.name} is a pre-defined network and cannot be removed")
    await request.backend.client.networks.remove(network.id)
    return web.Response(status=204)


async def prune_networks(request: ApiRequest) -> web.Response:
    """Removes the unused networks, except the client's default network. On a worker it removes nothing."""
    conditions = request.filters(PRUNE_FILTERS).prune_filter()
    backend = request.backend
    bridge = default_network_name(request.backend.principal.team)
    backend.require_leader()
    removed = await backend.client.networks.prune(only=conditions, keep=bridge) if backend.is_manager else []
    return web.json_response({"NetworksDeleted": removed or None})


ROUTES: Final = (
    ApiRoute("GET", "/networks", list_networks, UserRole.READ),
    ApiRoute("GET", "/networks/", list_networks, UserRole.READ),
    ApiRoute("GET", "/networks/{id}", inspect_network, UserRole.READ),
    ApiRoute("POST", "/networks/create", create_network, UserRole.DEPLOY, managers_only=True),
    ApiRoute("POST", "/networks/prune", prune_networks, UserRole.DEPLOY),
    ApiRoute("DELETE", "/networks/{id}", remove_network, UserRole.DEPLOY, managers_only=True),
)
