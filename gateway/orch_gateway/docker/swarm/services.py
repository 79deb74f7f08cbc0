"""The Docker API's ``/services`` endpoints, which list, inspect, create, update and remove services."""

import json
import secrets
from typing import Final

from aiohttp import web

from orch import InvalidArgument, NotFound, OutOfDate, UserRole, repeat_if_out_of_date
from orch_docker.list_filters import SERVICE_FILTERS, service_matches
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_document, service_status_document
from orch_gateway.docker.polling import MIRRORS, find, polled
from orch_gateway.docker.registry_auth import header_login
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.swarm.stack_deploys import check_new_service, take_warnings
from orch_gateway.mirror import MirroredState
from orch_model.access.teams import stated_name
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec


def find_service(state: MirroredState, reference: str) -> Service:
    """Returns a service from the mirrored state, by ID, name or ID prefix.

    As in Swarm, a removed service is not found, even while its tasks are still stopping.

    Raises:
        NotFound: no service matches.
        InvalidArgument: several services match.
    """
    service = find("service", state.services, reference, lambda item: item.spec.annotations.name)
    if service.pending_delete:
        raise NotFound(f"service {reference} not found")
    return service


async def list_services(request: ApiRequest, state: MirroredState) -> str:
    """Returns the JSON list of the services that match the filters, with task counts if ``status`` is set."""
    filters = request.filters(SERVICE_FILTERS, "runtime")
    with_status = request.flag("status")
    counts = await request.backend.client.services.task_counts() if with_status else {}
    items = []
    for service in state.services.values():
        if not service.pending_delete and service_matches(filters, service) and filters.equals("runtime", "container"):
            text = state.json_of(service, service_document)
            if with_status:
                status = service_status_document(service, counts[service.id])
                # Extending the cached JSON saves converting the service again.
                text = f'{text.removesuffix("}")},"ServiceStatus":{json.dumps(status)}}}'
            items.append(text)
    return f"[{','.join(items)}]"


def inspect_service(request: ApiRequest, state: MirroredState) -> str:
    """Returns the JSON of the service in the request's path, for ``docker service inspect``."""
    service = find_service(state, request.reference)
    if request.flag("insertDefaults"):
        return json.dumps(service_document(service, state.networks, insert_defaults=True))
    return state.json_of(service, service_document)


async def create_service(request: ApiRequest) -> web.Response:
    """Creates a service from Docker's service spec. A service without a name gets a random name."""
    spec, warnings = read_service_spec(await request.document())
    if not spec.annotations.name:
        team = stated_name(request.backend.principal.team)
        suffix = secrets.token_hex(4)
        # Use a hyphen for teams, because the names TEAM_* are reserved if the administrators own a stack named TEAM.
        spec.annotations.name = f"{team}-{suffix}" if team else f"service_{suffix}"
    check_new_service(request, spec)
    created = await request.backend.client.services.create(spec, registry_auth=_registry_auth(request, spec))
    return web.json_response({"ID": created.value.id, "Warnings": [*warnings, *created.warnings] or None}, status=201)


async def update_service(request: ApiRequest) -> web.Response:
    """Replaces a service's spec, or rolls the service back.

    The update fails if the spec has changed since the client read it. The manager's own writes to the service, for
    example to allocate its ports, do not count as such a change.
    """
    return await repeat_if_out_of_date(lambda: _try_update(request))


async def _try_update(request: ApiRequest) -> web.Response:
    version = request.integer("version")
    body = await request.document()
    rollback = request.text("rollback")
    if rollback not in {"", "none", "previous"}:
        raise InvalidArgument(f"invalid rollback {rollback!r}", "", "use previous or none")
    state = await _latest(request)
    service = find_service(state, request.reference)
    if version not in state.equal_versions[service.id]:
        raise OutOfDate(
            f"cannot update service {request.reference}", "it has changed since it was read", "read it again"
        )
    services = request.backend.client.services
    warnings: list[str] = []
    if rollback == "previous":
        updated = await services.rollback(service)
    else:
        spec, warnings = read_service_spec(body, service.spec, state.networks.values())
        updated = await services.update(service, spec, registry_auth=_registry_auth(request, spec))
    return web.json_response({"Warnings": [*take_warnings(request), *warnings, *updated.warnings] or None})


async def remove_service(request: ApiRequest) -> web.Response:
    """Removes a service, without waiting for its tasks to stop."""
    service = find_service(await _latest(request), request.reference)
    await request.backend.client.services.remove(service, wait=False)
    return web.Response()


async def _latest(request: ApiRequest) -> MirroredState:
    return await request.http.app[MIRRORS].latest(request.backend)


def _registry_auth(request: ApiRequest, spec: ServiceSpec) -> RegistryLogin | bool:
    return header_login(request, spec.task.container.image) or False


ROUTES: Final = (
    ApiRoute("GET", "/services", polled(list_services), UserRole.READ),
    ApiRoute("GET", "/services/{id}", polled(inspect_service), UserRole.READ),
    ApiRoute("POST", "/services/create", create_service, UserRole.DEPLOY, managers_only=True),
    ApiRoute("POST", "/services/{id}/update", update_service, UserRole.DEPLOY, managers_only=True),
    ApiRoute("DELETE", "/services/{id}", remove_service, UserRole.DEPLOY, managers_only=True),
)
