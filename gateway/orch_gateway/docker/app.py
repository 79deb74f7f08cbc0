"""Assembles the Docker Engine API from the routes of all modules.

It also does what every request needs: version negotiation, the role check, and turning errors into responses.
"""

from collections.abc import Callable
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from aiohttp import web

from orch import (
    Denial,
    Internal,
    InvalidArgument,
    NotFound,
    OrchError,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
)
from orch_docker.documents import InvalidDocumentError
from orch_docker.filters import InvalidFilterError
from orch_gateway.backend import Backend, NoLeader, NoManager
from orch_gateway.docker import events, system, unsupported
from orch_gateway.docker.buildx import routes as buildx
from orch_gateway.docker.buildx.clients import BUILDX_CLIENTS, BuildxClients
from orch_gateway.docker.engine import builds, disk_usage, image_transfers, images, volumes
from orch_gateway.docker.engine.containers.routes import CONTAINER_ROUTES
from orch_gateway.docker.errors import error_response
from orch_gateway.docker.polling import MIRRORS, Mirrors
from orch_gateway.docker.routing import ApiRequest, ApiRoute, require_role
from orch_gateway.docker.streams import allow_tcp_upgrades
from orch_gateway.docker.swarm import cluster, networks, nodes, secrets_configs, services, stack_deploys, tasks
from orch_gateway.docker.swarm.logged_tasks import LOGGED_TASKS, LoggedTasks
from orch_gateway.docker.versions import API_HEADERS, API_VERSION, negotiate
from orch_support import loggers

#: The endpoints for this node's containers, images and volumes, most of which work without a quorum.
_NODE_ROUTES: Final = (
    *CONTAINER_ROUTES,
    *builds.ROUTES,
    *images.ROUTES,
    *image_transfers.ROUTES,
    *volumes.ROUTES,
    *disk_usage.ROUTES,
)
#: All endpoints of the Docker API. The first route that matches a request serves it.
ROUTES: Final[tuple[ApiRoute, ...]] = (
    *networks.ROUTES,
    *secrets_configs.ROUTES,
    *services.ROUTES,
    *tasks.ROUTES,
    *system.ROUTES,
    *events.ROUTES,
    *cluster.ROUTES,
    *nodes.ROUTES,
    *buildx.ROUTES,
    *unsupported.ROUTES,
    *_NODE_ROUTES,
)
_log = loggers.get("gateway")

type Authenticate = Callable[[web.Request], Backend]


def add_docker_api(app: web.Application, authenticate: Authenticate) -> None:
    """Adds all Docker API endpoints to an aiohttp application, with and without a version prefix."""
    app[MIRRORS] = Mirrors()
    app[BUILDX_CLIENTS] = BuildxClients()
    app[LOGGED_TASKS] = LoggedTasks()
    app[stack_deploys.DEPLOYS] = WeakKeyDictionary()
    allow_tcp_upgrades()
    for route in ROUTES:
        # The current version also gets a literal prefix, which is faster: aiohttp looks up literal prefixes in an
        # index, but tries patterns one by one.
        for prefix in ("", f"/v{API_VERSION}", r"/v{version:[0-9]{1,3}\.[0-9]{1,3}}"):
            app.router.add_route(route.method, prefix + route.path, partial(_serve, route, authenticate))
    app.router.add_route("*", "/{path:.*}", _not_found)
    app.on_response_prepare.append(_add_headers)


async def _serve(route: ApiRoute, authenticate: Authenticate, http: web.Request) -> web.StreamResponse:
    backend = authenticate(http)
    try:
        request = ApiRequest(http, backend, negotiate(http.match_info.get("version", API_VERSION)))
        _authorize(route, request)
        if not route.managers_only and route in _NODE_ROUTES:
            await backend.bypass_leaderless_manager()
        return await route.handler(request)
    except web.HTTPException, ConnectionError:
        raise
    except NoLeader:
        failure: OrchError = await backend.explain_no_leader()
    except NoManager as error:
        failure = await backend.explain_no_manager(error)
    except Exception as error:
        failure = _as_orch_error(error, route)
    finally:
        if route.method not in {"GET", "HEAD"}:
            http.app[MIRRORS].note_write()
    # Clients retry after a 503, which is unsafe once the request has changed something.
    if isinstance(failure, Unavailable) and backend.has_written:
        advice = "the outcome is unknown, because part of the request was carried out: check the state before retrying"
        failure = OutcomeUnknown(failure.what, failure.why, advice)
    if isinstance(failure, PermissionDenied) and not failure.is_audited:
        await backend.report_denial(http.method, http.path, failure.denial or Denial.NOT_PERMITTED)
    if http.writer.output_size:
        raise failure  # The response has already started, so let aiohttp close the connection.
    return error_response(failure)


def _as_orch_error(error: Exception, route: ApiRoute) -> OrchError:
    if isinstance(error, OrchError):
        return error
    if isinstance(error, InvalidDocumentError):
        return InvalidArgument(str(error))
    if isinstance(error, InvalidFilterError):
        return InvalidArgument(error.what, error.why, error.advice)
    if isinstance(error, UnicodeEncodeError):
        return InvalidArgument("invalid request", "it contains text that is not valid Unicode")
    _log.exception("request.failed", error, method=route.method, path=route.path)
    advice = "this is a bug in orch; see the node's log for details"
    return Internal(f"cannot serve {route.method} {route.path}", type(error).__name__, advice)


def _authorize(route: ApiRoute, request: ApiRequest) -> None:
    require_role(request.backend.principal, route.role, f"{route.method} {request.http.path}")
    if route.managers_only:
        request.backend.require_manager()


async def _not_found(_http: web.Request) -> web.Response:
    return error_response(NotFound("page not found"))


async def _add_headers(_http: web.Request, response: web.StreamResponse) -> None:
    if response.content_type == "application/json":
        # Drop the charset parameter, because it makes docker 28 print errors as raw JSON.
        response.headers["Content-Type"] = "application/json"
    response.headers.update(API_HEADERS)
