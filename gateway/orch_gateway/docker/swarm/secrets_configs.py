"""The ``/secrets`` and ``/configs`` endpoints, which differ only in that a secret's data is never returned."""

import base64
from functools import partial
from typing import Any, Final

from aiohttp import web

from orch import DataObjects, InvalidArgument, NotFound, UserRole
from orch_docker.documents import Document
from orch_docker.list_filters import SECRET_CONFIG_FILTERS, secret_or_config_matches
from orch_docker.secrets_configs import data_document
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_model.labels import is_obsolete
from orch_model.templates import files
from orch_proto.objects_pb2 import Config, Secret
from orch_proto.specs_pb2 import ConfigSpec, SecretSpec

type _Kind = type[Secret | Config]


def _objects(kind: _Kind, request: ApiRequest) -> DataObjects[Any]:
    return request.backend.client.secrets if kind is Secret else request.backend.client.configs


def _read_spec(kind: _Kind, body: Document) -> SecretSpec | ConfigSpec:
    if body.child("Driver").text("Name"):
        raise body.error("Driver", "external secret stores are not supported: send the data instead")
    templating = body.child("Templating").text("Name")
    if templating not in {"", files.DRIVER}:
        raise body.error("Templating", f"the only template driver is {files.DRIVER}")
    spec = SecretSpec() if kind is Secret else ConfigSpec()
    spec.annotations.name = body.text("Name")
    spec.annotations.labels.update(body.mapping("Labels"))
    spec.templated = bool(templating)
    try:
        spec.data = base64.b64decode("".join(body.text("Data").splitlines()), validate=True)
    except ValueError as error:
        raise body.error("Data", "expected base64") from error
    return spec


async def _find(kind: _Kind, request: ApiRequest) -> Secret | Config:
    missing = NotFound(f"{kind.__name__.lower()} {request.reference} not found")
    try:
        item: Secret | Config = await _objects(kind, request).get(request.reference)
    except NotFound as error:
        raise missing from error
    if is_obsolete(item):
        raise missing
    return item


async def _list(kind: _Kind, request: ApiRequest) -> web.Response:
    filters = request.filters(SECRET_CONFIG_FILTERS)
    items: list[Secret | Config] = await _objects(kind, request).list()
    documents = [
        data_document(item) for item in items if not is_obsolete(item) and secret_or_config_matches(filters, item)
    ]
    return web.json_response(documents)


async def _inspect(kind: _Kind, request: ApiRequest) -> web.Response:
    return web.json_response(data_document(await _find(kind, request)))


async def _create(kind: _Kind, request: ApiRequest) -> web.Response:
    body = await request.document()
    spec = _read_spec(kind, body)
    if kind is Secret and not spec.data:
        raise body.error("Data", "a secret cannot be empty")
    created = await _objects(kind, request).create(
        spec.annotations.name, spec.data, labels=spec.annotations.labels, templated=spec.templated
    )
    return web.json_response({"ID": created.value.id}, status=201)


async def _update(kind: _Kind, request: ApiRequest) -> web.Response:
    version = request.integer("version")
    if version < 1:
        raise InvalidArgument(f"invalid version {version}", "", "send the object's Version.Index")
    item = await _find(kind, request)
    spec = _read_spec(kind, await request.document())
    name = item.spec.annotations.name
    if spec.annotations.name != name or (spec.data and spec.templated != item.spec.templated):
        raise InvalidArgument(f"cannot update {name}", "only updates to Labels are allowed")
    item.meta.version_index = version
    await _objects(kind, request).update(item, spec)
    return web.Response()


async def _remove(kind: _Kind, request: ApiRequest) -> web.Response:
    item = await _find(kind, request)
    await _objects(kind, request).remove(item.id)
    return web.Response(status=204)


def _routes(kind: _Kind, path: str) -> tuple[ApiRoute, ...]:
    return (
        ApiRoute("GET", path, partial(_list, kind), UserRole.READ, managers_only=True),
        ApiRoute("GET", path + "/{id}", partial(_inspect, kind), UserRole.READ, managers_only=True),
        ApiRoute("POST", path + "/create", partial(_create, kind), UserRole.DEPLOY, managers_only=True),
        ApiRoute("POST", path + "/{id}/update", partial(_update, kind), UserRole.DEPLOY, managers_only=True),
        ApiRoute("DELETE", path + "/{id}", partial(_remove, kind), UserRole.DEPLOY, managers_only=True),
    )


ROUTES: Final = (*_routes(Secret, "/secrets"), *_routes(Config, "/configs"))
