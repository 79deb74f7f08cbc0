"""The ``/services`` endpoints."""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from contextlib import suppress
from typing import Final

from aiohttp import web

from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_document, service_status_document
from orch_gateway.docker.filters import Filters
from orch_gateway.docker.polling import MIRRORS, find, polled
from orch_gateway.docker.registry_auth import service_credentials
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.mirror import MirroredState
from orch_model.network.published_ports import ClusterPorts
from orch_proto import defaults
from orch_proto.control_pb2 import CreateRequest, RemoveRequest, Spec, UpdateRequest
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.callers import UserRole
from orch_rpc.errors import InvalidArgument, NotFound, OutOfDate, rpc_errors

_POLL_S: Final = 0.1
_UPDATE_RETRIES: Final = 2


def find_service(state: MirroredState, reference: str) -> Service:
    """Returns a service. As in Swarm, a removed service is gone even while its tasks are stopping.

    Raises:
        OrchError: Not exactly one service matches.
    """
    service = find("service", state.services, reference, lambda item: item.spec.annotations.name)
    if service.pending_delete:
        raise NotFound(f"service {reference} not found")
    return service


def list_services(request: ApiRequest, state: MirroredState) -> str:
    """Lists the services that match the filters, with their task counts on request."""
    filters, with_status = request.filters("id", "name", "label", "mode", "runtime"), request.flag("status")
    filters.restrict("mode", "replicated", "global", "replicated-job", "global-job")
    items = []
    for service in state.services.values():
        if not service.pending_delete and _matches(service, filters):
            text = state.json_of(service, service_document)
            if with_status:
                status = service_status_document(service, state.tasks_by_service[service.id])
                text = f'{text.removesuffix("}")},"ServiceStatus":{json.dumps(status)}}}'
            items.append(text)
    return f"[{','.join(items)}]"


def inspect_service(request: ApiRequest, state: MirroredState) -> str:
    """Returns one service."""
    service = find_service(state, request.reference)
    if request.flag("insertDefaults"):
        return json.dumps(service_document(service, state.networks, insert_defaults=True))
    return state.json_of(service, service_document)


async def create_service(request: ApiRequest) -> web.Response:
    """Creates a service. One without a name gets a random one."""
    spec, warnings = read_service_spec(await request.document())
    if not spec.annotations.name:
        spec.annotations.name = f"{request.backend.principal.stack_prefix or 'service'}_{secrets.token_hex(4)}"
    await _wait_for_release(request, spec)
    create = CreateRequest(spec=Spec(service=spec), credentials=await service_credentials(request, spec))
    response = await request.backend.control.Create(create)
    warnings += response.warnings
    return web.json_response({"ID": response.object.service.id, "Warnings": warnings or None}, status=201)


async def update_service(request: ApiRequest) -> web.Response:
    """Replaces a service's spec, or rolls it back.

    The manager also writes to services, for example to allocate their ports. Such writes do not fail an update.
    """
    for _ in range(_UPDATE_RETRIES):
        with suppress(OutOfDate):
            return await _try_update(request)
    return await _try_update(request)


async def _try_update(request: ApiRequest) -> web.Response:
    version, body, rollback = request.integer("version"), await request.document(), request.text("rollback")
    if rollback not in {"", "none", "previous"}:
        raise InvalidArgument(f"invalid rollback {rollback!r}", "", "use previous or none")
    state = await _latest(request)
    service = find_service(state, request.reference)
    if version not in state.equal_versions[service.id]:
        raise OutOfDate(
            f"cannot update service {request.reference}", "it has changed since it was read", "read it again"
        )
    update = UpdateRequest(
        kind=OBJECT_KIND_SERVICE,
        id=service.id,
        version_index=service.meta.version_index,
        rollback=rollback == "previous",
        force=rollback == "previous",  # Swarm also rolls back a rollback.
    )
    warnings: list[str] = []
    if not update.rollback:
        spec, warnings = read_service_spec(body, service.spec, state.networks.values())
        await _wait_for_release(request, spec)
        update.MergeFrom(UpdateRequest(spec=Spec(service=spec), credentials=await service_credentials(request, spec)))
    with rpc_errors(f"update service {request.reference}"):
        response = await request.backend.control.Update(update)
    return web.json_response({"Warnings": [*warnings, *response.warnings] or None})


async def remove_service(request: ApiRequest) -> web.Response:
    """Removes a service without waiting for its tasks."""
    service = find_service(await _latest(request), request.reference)
    await request.backend.control.Remove(RemoveRequest(kind=OBJECT_KIND_SERVICE, reference=service.id))
    return web.Response()


async def _latest(request: ApiRequest) -> MirroredState:
    return await request.http.app[MIRRORS].latest(request.backend)


async def _wait_for_release(request: ApiRequest, spec: ServiceSpec) -> None:
    """Waits for removed services to release the name and ports, which Swarm frees at once."""
    deadline_s = time.monotonic() + defaults.REDEPLOY_WAIT_MS / 1000
    while time.monotonic() < deadline_s:
        services = (await _latest(request)).services.values()
        if not any(other.pending_delete and _conflicts(other, spec) for other in services):
            break
        await asyncio.sleep(_POLL_S)


def _conflicts(other: Service, spec: ServiceSpec) -> bool:
    ports = ClusterPorts()
    ports.add([*other.endpoint.ports, *other.spec.endpoint.ports], other.id)
    return other.spec.annotations.name == spec.annotations.name or any(map(ports.owner_of, spec.endpoint.ports))


def _matches(service: Service, filters: Filters) -> bool:
    return (
        filters.matches("id", service.id.startswith)
        and filters.matches("name", service.spec.annotations.name.startswith)
        and filters.has_labels(service.spec.annotations.labels)
        and filters.equals("mode", (service.spec.mode.WhichOneof("mode") or "replicated").replace("_", "-"))
        and filters.equals("runtime", "container")
    )


ROUTES: Final = (
    ApiRoute("GET", "/services", polled(list_services), UserRole.READ),
    ApiRoute("GET", "/services/{id}", polled(inspect_service), UserRole.READ),
    ApiRoute("POST", "/services/create", create_service, UserRole.DEPLOY, managers_only=True),
    ApiRoute("POST", "/services/{id}/update", update_service, UserRole.DEPLOY, managers_only=True),
    ApiRoute("DELETE", "/services/{id}", remove_service, UserRole.DEPLOY, managers_only=True),
)
