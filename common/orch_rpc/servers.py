"""Starting and stopping gRPC servers, and the interceptor that turns raised `OrchError`s into statuses."""

import asyncio
import grp
import inspect
import os
import socket
import stat
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, override

import grpc
import grpc.aio

from orch_model.compatibility import CLIENT_ADVICE
from orch_proto import defaults
from orch_rpc.addresses import Address
from orch_rpc.authentication import peer_of
from orch_rpc.callers import CallerKind
from orch_rpc.channels import COMMON_OPTIONS
from orch_rpc.errors import AlreadyExists, FailedPrecondition, Internal, OrchError, Unimplemented
from orch_rpc.method_access import METHODS
from orch_support import loggers

# The class is generic in the type stubs but not at run time.
if TYPE_CHECKING:
    Interceptor = grpc.aio.ServerInterceptor[Any, Any]
else:
    Interceptor = grpc.aio.ServerInterceptor

_log = loggers.get("rpc")
#: The value that `context.read()` returns once the peer has closed its side of a stream.
END_OF_STREAM: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # missing in the stubs
#: How long gRPC may take, after a write has failed, to cancel the handler of a caller that has disconnected.
_CANCELLATION_WAIT_S: Final = 1.0
_SERVER_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    *COMMON_OPTIONS,
    ("grpc.max_send_message_length", defaults.RESPONSE_BYTES),
    ("grpc.so_reuseport", 0),
    ("grpc.max_allowed_incoming_connections", defaults.CONNECTIONS),
    # Clients ping to keep idle streams alive, which must not count as abuse.
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.keepalive_permit_without_calls", 1),
)

#: Called at the end of each call with the method, the name of its status code, and its duration in seconds.
type CallObserver = Callable[[str, str, float], None]


def _ignore_call(_method: str, _code: str, _duration_s: float) -> None:
    """Does nothing. This is the default observer."""


class _ErrorMapper:
    """A wrapper that converts a handler's exceptions to statuses and reports the outcome to an observer."""

    def __init__(self, method: str, observer: CallObserver) -> None:
        self._method = method
        self._observer = observer

    async def _abort(self, context: grpc.aio.ServicerContext[Any, Any], error: Exception) -> None:
        """Aborts the call with the gRPC status for `error`. Anything but an `OrchError` is logged as a bug."""
        if not isinstance(error, OrchError):
            _log.exception("call.failed", error, method=self._method)
            error = Internal(
                f"cannot handle {self._method}",
                f"{type(error).__name__}: {error}",
                "this is a bug in orch; see the server's log for details",
            )
        earlier: Any = context.trailing_metadata() or ()
        trailers = (*earlier, *error.to_trailers())
        try:
            await context.abort(grpc.StatusCode[error.code.name], error.to_details(), trailers)
        except grpc.aio.AbortError as aborted:
            # gRPC stores this exception in the call, and raises it again when the handler returns. Tracebacks would
            # lead back to the call, and that cycle would keep its messages and buffers until a full garbage collection.
            for each in (aborted, error):
                each.__traceback__ = each.__context__ = each.__cause__ = None

    async def run(
        self, behaviour: Callable[[Any, Any], Awaitable[Any]], request: Any, context: grpc.aio.ServicerContext[Any, Any]
    ) -> Any:
        """Runs a coroutine handler, converts its exceptions to gRPC statuses, and reports the call to the observer.

        The handler either returns one response or writes a stream through the context.
        """
        started = time.monotonic()
        code = "OK"
        try:
            async with _expecting_hangup():
                return await behaviour(request, context)
        except grpc.aio.AbortError:
            code = "ABORTED"
            raise
        except asyncio.CancelledError:
            code = "CANCELLED"
            raise
        except Exception as error:
            code = error.code.name if isinstance(error, OrchError) else "INTERNAL"
            await self._abort(context, error)
        finally:
            self._observer(self._method, code, time.monotonic() - started)


@asynccontextmanager
async def _expecting_hangup() -> AsyncIterator[None]:
    """Makes a call end as cancelled, not with an internal error, if the caller disconnects during a write.

    gRPC fails the write first and cancels the handler a moment later, so this waits briefly for the cancellation before
    it re-raises the write's error.
    """
    try:
        yield
    except grpc.aio.InternalError:
        await asyncio.sleep(_CANCELLATION_WAIT_S)
        raise


def as_coroutine(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Awaitable[Any]]:
    """Converts a gRPC handler that yields its responses into a coroutine that writes them through the context.

    A handler that is already a coroutine is returned unchanged.
    """
    return partial(_write_responses, behaviour) if inspect.isasyncgenfunction(behaviour) else behaviour


async def _write_responses(behaviour: Callable[[Any, Any], Any], request: Any, context: Any) -> None:
    """Runs a handler that is an async generator, writes each of its responses to the call, and closes it.

    If gRPC ran the generator itself, it would log a failed write and leave the generator unclosed.
    """
    async with aclosing(behaviour(request, context)) as responses:
        async for response in responses:
            # Wait for the cancellation here, so that it cannot interrupt the handler's clean-up.
            async with _expecting_hangup():
                await context.write(response)


async def _refuse_unknown_call(_requests: object, context: Any) -> NoReturn:
    """Raises Unimplemented for a method that this version of orch does not know.

    The advice names this server's version only if the caller is authenticated.
    """
    is_anonymous = peer_of(context).kind is CallerKind.ANONYMOUS
    advice = "use the cluster's version of orch" if is_anonymous else CLIENT_ADVICE
    raise Unimplemented("cannot accept the request", "it is a call that this version of orch does not know", advice)


class ErrorInterceptor(Interceptor):
    """Maps raised `OrchError`s to their statuses, for every method of a server."""

    def __init__(self, observer: CallObserver = _ignore_call) -> None:
        self._observer = observer

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the method's handler wrapped in the error mapping.

        An unknown method of orch gets a handler that explains the version mismatch. Any other unknown method gets None.
        """
        handler = await continuation(handler_call_details)
        path = str(handler_call_details.method)
        if handler is not None:
            mapper = _ErrorMapper(path, self._observer)
        elif path.startswith("/orch.") and path not in METHODS:
            handler = grpc.stream_unary_rpc_method_handler(_refuse_unknown_call)  # on the wire, every call is a stream
            # Unknown methods are not observed, or callers could create arbitrary labels in the metrics.
            mapper = _ErrorMapper(path, _ignore_call)
        else:
            return None

        def wrap(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
            behaviour = as_coroutine(behaviour)

            # grpc.aio inspects the type of the function, which a partial would hide.
            async def run(request: Any, context: Any) -> Any:
                return await mapper.run(behaviour, request, context)

            return run

        return with_behaviour(handler, wrap)


def with_behaviour(
    handler: Any,
    wrap: Callable[[Callable[[Any, Any], Any]], Callable[[Any, Any], Any]],
    *,
    deserializer: Callable[[bytes], Any] | None = None,
) -> Any:
    """Returns a copy of a gRPC method handler with its function wrapped, for use in interceptors.

    Args:
        handler: the original method handler.
        wrap: takes the handler's function and returns its replacement. This is a coroutine function, or may be an async
            generator if the original is one.
        deserializer: replaces the handler's request deserialiser.
    """
    if handler.request_streaming:
        behaviour = handler.stream_stream if handler.response_streaming else handler.stream_unary
    else:
        behaviour = handler.unary_stream if handler.response_streaming else handler.unary_unary
    factory: Any = {
        (False, False): grpc.unary_unary_rpc_method_handler,
        (False, True): grpc.unary_stream_rpc_method_handler,
        (True, False): grpc.stream_unary_rpc_method_handler,
        (True, True): grpc.stream_stream_rpc_method_handler,
    }[(bool(handler.request_streaming), bool(handler.response_streaming))]
    return factory(
        wrap(behaviour),
        request_deserializer=deserializer or handler.request_deserializer,
        response_serializer=handler.response_serializer,
    )


def new_server(
    observer: CallObserver = _ignore_call,
    *,
    interceptors: Sequence[Interceptor] = (),
    calls_per_connection: int | None = None,
    max_request_bytes: int = defaults.REQUEST_BYTES,
    keepalive_ms: int = defaults.RPC_TIMEOUT_MS,
) -> grpc.aio.Server:
    """Creates a server with orch's options and error mapping.

    Add the servicers, then call `start_on_unix_socket` or `start_on_tls`.

    Args:
        observer: called when a call finishes.
        interceptors: additional interceptors. Their `OrchError`s are mapped too.
        calls_per_connection: the maximum number of concurrent calls per connection. Clients queue the rest.
        max_request_bytes: the maximum size of a request message.
        keepalive_ms: how long a connection may be silent before the server pings its peer.
    """
    options = dict(_SERVER_OPTIONS)
    options["grpc.max_receive_message_length"] = max_request_bytes
    options["grpc.keepalive_time_ms"] = keepalive_ms
    if calls_per_connection:
        options["grpc.max_concurrent_streams"] = calls_per_connection
    return grpc.aio.server(interceptors=[ErrorInterceptor(observer), *interceptors], options=list(options.items()))


async def start_on_tls(server: grpc.aio.Server, address: Address, credentials: grpc.ServerCredentials) -> None:
    """Adds a TLS port to the server and starts it.

    Args:
        server: a server from `new_server`, with its servicers added.
        address: the address to listen on.
        credentials: server credentials from `tls.py`.

    Raises:
        FailedPrecondition: the address cannot be used.
    """
    bind_tls(server, address, credentials)
    await server.start()


def bind_tls(server: grpc.aio.Server, address: Address, credentials: grpc.ServerCredentials) -> int:
    """Binds a server to a TLS port before it starts, and returns the port. Port 0 lets the kernel choose.

    Raises:
        FailedPrecondition: the address cannot be used.
    """
    try:
        port = server.add_secure_port(str(address), credentials)
    except RuntimeError as error:
        port = 0
        why = str(error)
    else:
        why = "the port is in use, or the address does not belong to this host"
    if not port:
        raise FailedPrecondition(
            f"cannot listen on {address}", why, "free the port, or choose another with --listen-addr"
        )
    return port


def _remove_stale_socket(path: Path) -> None:
    """Removes a socket file that no process listens on.

    Raises:
        AlreadyExists: the socket is in use.
        FailedPrecondition: the file is not a socket.
    """
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise FailedPrecondition(
            f"cannot listen on {path}", "the file exists and is not a socket", "remove it, or choose another path"
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except OSError:
            path.unlink(missing_ok=True)
            return
    raise AlreadyExists(
        f"cannot listen on {path}", "another process is listening on it", "stop it first, or choose another path"
    )


async def start_on_unix_socket(server: grpc.aio.Server, path: Path, *, mode: int = 0o660, group: str = "") -> None:
    """Binds the server to a Unix socket and starts it. The parent directory must exist.

    Args:
        server: a server from `new_server`, with its servicers added.
        path: the socket's path, which the kernel limits to 107 bytes.
        mode: the socket's permission bits.
        group: the socket's group. Ignored if the host has no such group.

    Raises:
        AlreadyExists: the socket is in use.
        FailedPrecondition: the path cannot be used.
    """
    _prepare_socket_path(path)
    try:
        server.add_insecure_port(f"unix:{path}")
        await server.start()
        set_socket_access(path, mode=mode, group=group)
    except (OSError, RuntimeError) as error:
        raise FailedPrecondition(f"cannot listen on {path}", str(error), "check the directory and its owner") from error


def unix_listener(path: Path, *, mode: int = 0o660, group: str = "") -> socket.socket:
    """Returns a non-blocking Unix listener for protocols other than gRPC. See `start_on_unix_socket` for arguments.

    Raises:
        AlreadyExists: the socket is in use.
        FailedPrecondition: the path cannot be used.
    """
    _prepare_socket_path(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(str(path))
        set_socket_access(path, mode=mode, group=group)
        listener.listen()
    except OSError as error:
        listener.close()
        raise FailedPrecondition(f"cannot listen on {path}", str(error), "check the directory and its owner") from error
    listener.setblocking(False)  # noqa: FBT003 -- positional-only parameter
    return listener


def _prepare_socket_path(path: Path) -> None:
    if len(os.fsencode(path)) > 107:
        raise FailedPrecondition(
            f"cannot listen on {path}", "a Unix socket path is limited to 107 bytes", "use a shorter directory name"
        )
    _remove_stale_socket(path)


def set_socket_access(path: Path, *, mode: int = 0o660, group: str = "") -> None:
    """Sets a socket's permission bits and, if the host has that group, its group."""
    path.chmod(mode)
    if not group:
        return
    try:
        gid = grp.getgrnam(group).gr_gid
    except KeyError:
        return
    os.chown(path, -1, gid)


async def stop(server: grpc.aio.Server, *, grace_s: float = defaults.NODE_CALL_TIMEOUT_MS / 1000) -> None:
    """Stops a server: it accepts no new calls, and calls that still run after `grace_s` seconds are cancelled."""
    await server.stop(grace_s)
