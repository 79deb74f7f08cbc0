"""Implements the gRPC methods of BuildKit's Control and LLBBridge services that buildx calls."""

import platform
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, override
from weakref import WeakValueDictionary

import grpc
from google.protobuf.message import DecodeError

from orch import Denial, InvalidArgument, NotFound, OrchError, PermissionDenied, Unimplemented, UserRole
from orch_gateway.backend import Backend
from orch_gateway.docker.buildx.clients import BuildxClient, Repeats
from orch_gateway.docker.buildx.jobs import Job
from orch_gateway.docker.buildx.limits import waiting_for
from orch_gateway.docker.buildx.options import unsupported
from orch_gateway.docker.buildx.tunnels import Tunnel
from orch_gateway.docker.routing import require_role
from orch_model.images.platforms import normal_architecture
from orch_proto import buildkit_pb2 as buildkit
from orch_rpc.addresses import parse_address
from orch_support import loggers

_log = loggers.get("gateway")
_CONTROL: Final = "/moby.buildkit.v1.Control/"
_BRIDGE: Final = "/moby.buildkit.v1.frontend.LLBBridge/"
_FRONTEND_CAPS: Final = (
    "solve.base", "return", "returnmap", "proto.refarray", "reference.output", "frontend.inputs", "gateway.evaluate",
    "readfile", "statfile",
)  # fmt: skip
_LLB_CAPS: Final = (
    "exporter.multiple",
    # Announced so that orch can refuse these cache types with an error. Otherwise buildx would drop them silently.
    "cache.gha", "cache.s3",
    # Announced so that orch refuses attestations itself. buildx's own error advises upgrading BuildKit.
    "exporter.image.attestations",
    # buildx needs these capabilities to describe a URL context, in which it looks for a policy file.
    "constraints", "platform", "meta.description", "file.base", "source.http", "source.git", "source.git.fullurl",
    "source.git.httpauth", "source.git.keepgitdir", "source.git.knownsshhosts", "source.git.mountsshsock",
    "source.git.subdir",
)  # fmt: skip
#: A worker label that buildx requires before it allows several platforms and --cache-to, and before it leaves the push
#: to the builder.
_SNAPSHOTTER_LABEL: Final = "org.mobyproject.buildkit.worker.snapshotter"
_HOST_GATEWAY_LABEL: Final = "org.mobyproject.buildkit.worker.moby.host-gateway-ip"
_CACHE_RECORD: Final = "orch-build"
_ERROR_CHARACTERS: Final = 4000

type _Context = grpc.aio.ServicerContext[bytes, Any]


@dataclass(frozen=True, slots=True)
class _Method:
    #: The handler, which takes the request and the gRPC context. It returns the response, or writes a stream of them.
    serve: Callable[[Any, _Context], Awaitable[Any]]
    #: The request's message class, or None if the handler reads a stream of requests itself.
    request: Any = buildkit.Empty
    role: UserRole = UserRole.READ


class Control(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # only the stubs are generic
    """Handles the gRPC calls on one buildx connection, with the rights of the connected user.

    `pushed` is where the connection's builds record their pushes. It comes from `BuildxClient.noting_pushes`.
    """

    def __init__(self, backend: Backend, client: BuildxClient, pushed: Repeats) -> None:
        self._pushed = pushed
        self._backend = backend
        self._client = client
        self._workers: buildkit.ListWorkersResponse | None = None
        #: The jobs by ID. They are held weakly, so a job lives only while one of its calls is running.
        self._jobs = WeakValueDictionary[str, Job]()
        self._methods = {
            f"{_CONTROL}ListWorkers": _Method(self._list_workers),
            f"{_CONTROL}DiskUsage": _Method(self._disk_usage, buildkit.DiskUsageRequest),
            f"{_CONTROL}Prune": _Method(self._prune, buildkit.PruneRequest, UserRole.DEPLOY),
            f"{_CONTROL}Solve": _Method(self._solve, buildkit.SolveRequest),
            f"{_CONTROL}Status": _Method(self._status, buildkit.StatusRequest),
            f"{_CONTROL}Session": _Method(self._session, None),
            f"{_BRIDGE}Ping": _Method(self._ping),
            f"{_BRIDGE}Solve": _Method(self._build, buildkit.FrontendSolveRequest, UserRole.DEPLOY),
            f"{_BRIDGE}Evaluate": _Method(self._evaluate),
            f"{_BRIDGE}StatFile": _Method(self._stat_file, buildkit.StatFileRequest),
            f"{_BRIDGE}Return": _Method(self._return, buildkit.ReturnRequest),
        }

    @override
    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        """Returns the handler for an incoming gRPC call.

        Every method is treated as a bidirectional stream, so that gRPC reads no request before the call has passed the
        limits and the role check.
        """
        name = handler_call_details.method

        async def serve(_requests: object, context: _Context) -> None:
            code, message = await self._outcome(name, context)
            if code is not grpc.StatusCode.OK:
                context.set_code(code)
                context.set_details(message[:_ERROR_CHARACTERS].encode(errors="replace").decode())

        return grpc.stream_stream_rpc_method_handler(serve, None, lambda message: message.SerializeToString())

    async def _outcome(self, name: str, context: _Context) -> tuple[grpc.StatusCode, str]:
        if name not in self._methods:
            return grpc.StatusCode.UNIMPLEMENTED, str(unsupported(f"the call {name.rpartition('/')[2]}"))
        try:
            with self._client.limits.open_call():
                await self._call(self._methods[name], context)
        except OrchError as error:
            # With any code other than UNKNOWN, buildx prints the code in front of the message.
            return grpc.StatusCode.UNKNOWN, str(error)
        except grpc.aio.BaseError:  # the client has disconnected
            return grpc.StatusCode.CANCELLED, ""
        except Exception as error:
            _log.exception("request.failed", error, method="POST", path=name)
            return grpc.StatusCode.INTERNAL, "this is a bug in orch; see the node's log for details"
        return grpc.StatusCode.OK, ""

    async def _call(self, method: _Method, context: _Context) -> None:
        try:
            require_role(self._backend.principal, method.role, "changing images or the build cache")
        except PermissionDenied:  # The manager never sees this call, so the gateway must record the denial.
            await self._backend.report_denial("POST", "/build", Denial.ROLE)
            raise
        if method.request is None:
            await method.serve(None, context)
            return
        async with waiting_for("a request"):
            data = await context.read()
        if not isinstance(data, bytes):
            raise InvalidArgument("cannot serve buildx", "its call has no request")
        try:
            request = method.request.FromString(data)
        except DecodeError as error:
            raise InvalidArgument("cannot serve buildx", "its request is malformed") from error
        response = await method.serve(request, context)
        if response is not None:
            await context.write(response)

    def _job(self, ref: str) -> Job:
        return self._jobs.setdefault(ref, Job(self._backend, self._client, self._pushed))

    def _job_of(self, context: _Context) -> Job:
        return self._job(_headers(context).get("buildkit-controlapi-buildid", ""))

    async def _worker(self) -> buildkit.WorkerRecord:
        node = await self._backend.node_info()
        labels = {_SNAPSHOTTER_LABEL: "overlayfs"}
        if node.advertise_address:
            labels[_HOST_GATEWAY_LABEL] = parse_address(node.advertise_address).host
        own = buildkit.Platform(os="linux", architecture=normal_architecture(platform.machine()))
        return buildkit.WorkerRecord(id=node.node_id, labels=labels, platforms=[own])

    async def _list_workers(self, _request: object, _context: _Context) -> buildkit.ListWorkersResponse:
        if self._workers is None:  # buildx asks several times before each build
            self._workers = buildkit.ListWorkersResponse(records=[await self._worker()])
        return self._workers

    async def _ping(self, _request: object, _context: _Context) -> buildkit.PongResponse:
        return buildkit.PongResponse(
            frontend_api_caps=[buildkit.APICap(id=name, enabled=True) for name in _FRONTEND_CAPS],
            llb_caps=[buildkit.APICap(id=name, enabled=True) for name in _LLB_CAPS],
        )

    async def _solve(self, request: buildkit.SolveRequest, _context: _Context) -> buildkit.SolveResponse:
        return await self._job(request.ref).solve(request)

    async def _status(self, request: buildkit.StatusRequest, context: _Context) -> None:
        job = self._job(request.ref)
        async for update in job.follow():
            await context.write(update)

    async def _build(self, request: buildkit.FrontendSolveRequest, context: _Context) -> buildkit.FrontendSolveResponse:
        return await self._job_of(context).build(request)

    async def _evaluate(self, _request: object, _context: _Context) -> buildkit.Empty:
        """Answers ``Evaluate`` without doing anything, because orch has already built the image.

        BuildKit builds lazily, and needs this call to start the work.
        """
        return buildkit.Empty()

    async def _stat_file(self, request: buildkit.StatFileRequest, context: _Context) -> None:
        """Answers ``StatFile``, which asks about a file in a remote context, always with an error.

        Since 0.31, buildx looks for a policy file in every URL context, and builds only if the answer is "not found".
        Any other path is taken for a remote bake file, which is not supported.
        """
        if request.path.endswith(".rego"):
            raise NotFound(f"{request.path} not found", "orch does not read policies from a URL")
        refusal = unsupported("a remote bake file")
        # bake tries its default file names and hides the errors, so also show the refusal as a warning.
        if request.path.endswith("docker-bake.hcl"):
            await self._job_of(context).progress.warn(str(refusal))
        raise refusal

    async def _return(self, request: buildkit.ReturnRequest, context: _Context) -> buildkit.Empty:
        await self._job_of(context).end(request)
        return buildkit.Empty()

    async def _session(self, _request: None, context: _Context) -> None:
        """Runs a buildx session that is tunnelled through this call. Bake and Compose targets share it."""

        async def read() -> bytes:
            data = await context.read()
            try:
                return buildkit.BytesMessage.FromString(data).data
            except DecodeError, TypeError:  # at the end of the stream, `data` is not bytes
                return b""

        async def write(data: bytes) -> None:
            await context.write(buildkit.BytesMessage(data=data))

        await self._client.serve_session(_headers(context), Tunnel(read, write))

    async def _disk_usage(self, request: buildkit.DiskUsageRequest, _context: _Context) -> buildkit.DiskUsageResponse:
        if any(request.filter) or request.age_limit:
            raise Unimplemented("cannot use --filter", "orch reports the build cache as a whole", "leave it out")
        await self._backend.bypass_leaderless_manager()
        measured = await self._backend.client.images.disk_usage(node=await self._backend.node_id())
        response = buildkit.DiskUsageResponse()
        for usage in measured[0].value.usages:
            if usage.kind == "Build Cache" and usage.total:
                record = response.records.add(id=_CACHE_RECORD, record_type="regular", size=usage.size_bytes)
                record.in_use, record.description = usage.active > 0, f"{usage.total} entries"
        return response

    async def _prune(self, request: buildkit.PruneRequest, _context: _Context) -> buildkit.UsageRecord:
        limits = (request.keep_duration, request.reserved_space, request.max_used_space, request.min_free_space)
        if any(request.filter) or any(limits):
            why = "orch removes all of the build cache that is not in use"
            raise Unimplemented("cannot prune with --filter or an amount to keep", why, "leave the option out")
        await self._backend.bypass_leaderless_manager()
        pruned = await self._backend.client.images.prune_build_cache(node=await self._backend.node_id())
        return buildkit.UsageRecord(id=_CACHE_RECORD, record_type="regular", size=pruned.freed_bytes)


def _headers(context: _Context) -> dict[str, str]:
    return {key: value for key, value in context.invocation_metadata() or () if isinstance(value, str)}
