"""The stubs that all handles of a client share."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import AsyncGenerator, AsyncIterable, Callable
from contextlib import aclosing
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import grpc.aio

from orch._connection.notices import NoticeHandler, log_notice
from orch_proto import defaults
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.daemon_pb2_grpc import DaemonStub
from orch_rpc.channels import STALE_METADATA
from orch_rpc.errors import PermissionDenied, Unavailable, rpc_errors

if TYPE_CHECKING:
    from orch_proto.ca_pb2_grpc import CAAsyncStub
    from orch_proto.control_pb2_grpc import ControlAsyncStub
    from orch_proto.daemon_pb2_grpc import DaemonAsyncStub

#: Longer than the manager's own timeouts, so that its error arrives before the client gives up.
CALL_TIMEOUT_S: Final = defaults.RPC_TIMEOUT_MS / 1000 + 5
_CONNECT_TIMEOUT_S: Final = 5.0

T = TypeVar("T")
Metadata = tuple[tuple[str, str | bytes], ...]


class Connection:
    """The APIs that one channel reaches.

    Every call carries `metadata`. A unary call times out after `CALL_TIMEOUT_S` unless it names a timeout. A streaming
    call is an asynchronous generator: it starts with the first read, and closing the generator cancels it.

    Args:
        channel: a `grpc.aio.Channel` or a `FailoverChannel`.
        metadata: permits stale reads, or names the user to act as.
        on_notice: receives problems that do not end a call.
        local_socket: the path of the manager's socket, or an empty string if the manager is remote.
        team: that of the user, if it is known.
    """

    def __init__(
        self,
        channel: Any,
        metadata: Metadata = (),
        *,
        on_notice: NoticeHandler = log_notice,
        local_socket: str = "",
        team: str | None = None,
    ) -> None:
        self._channel = cast("grpc.aio.Channel", _CallDefaults(channel, metadata))
        self._plain_channel = channel
        self._metadata = metadata
        self.on_notice = on_notice
        self.local_socket = local_socket
        self._team = team
        #: Whether the last list came from a full datastore. Only a change is worth a notice.
        self.is_datastore_full = False

    def allowing_stale(self) -> Connection:
        """Returns a connection on the same channel that accepts reads from a manager without a quorum."""
        return self.with_metadata(STALE_METADATA)

    def with_metadata(self, metadata: Metadata) -> Connection:
        """Returns a connection over the same channel whose calls also carry `metadata`."""
        both = (*self._metadata, *metadata)
        return Connection(self._plain_channel, both, on_notice=self.on_notice, local_socket=self.local_socket)

    async def team(self) -> str:
        """Returns the user's team, or an empty string."""
        if self._team is None:
            with rpc_errors("look up your team"):
                self._team = (await self.control.ClusterInfo(ClusterInfoRequest())).team
        return self._team

    @cached_property
    def control(self) -> ControlAsyncStub:
        """The control API. A daemon serves the part of it that concerns its own node."""
        return ControlStub(self._channel)

    @cached_property
    def ca(self) -> CAAsyncStub:
        """The API of the certificate authority, which managers serve."""
        return CAStub(self._channel)

    @cached_property
    def daemon(self) -> DaemonAsyncStub:
        """The API that daemons serve."""
        return DaemonStub(self._channel)


class _CallDefaults:
    """The part of `grpc.aio.Channel` that stubs use. It gives calls the behaviour that `Connection` describes."""

    def __init__(self, channel: Any, metadata: Metadata) -> None:
        self._channel = channel
        self._metadata = metadata

    def unary_unary(self, path: str, **codecs: Any) -> Callable[..., Any]:
        return partial(self._call, "unary_unary", path, codecs, timeout=CALL_TIMEOUT_S)

    def stream_unary(self, path: str, **codecs: Any) -> Callable[..., Any]:
        return partial(self._call, "stream_unary", path, codecs)

    def unary_stream(self, path: str, **codecs: Any) -> Callable[..., Any]:
        return partial(self._stream, "unary_stream", path, codecs)

    def stream_stream(self, path: str, **codecs: Any) -> Callable[..., Any]:
        return partial(self._stream, "stream_stream", path, codecs)

    def _call(self, kind: str, path: str, codecs: dict[str, Any], request: Any, **options: Any) -> Any:
        return getattr(self._channel, kind)(path, **codecs)(request, metadata=self._metadata, **options)

    async def _stream(self, *arguments: Any, **options: Any) -> AsyncGenerator[Any]:
        call = self._call(*arguments, **options)
        del arguments  # so that asyncio closes a generator of requests as soon as gRPC drops it
        try:
            async for response in call:
                yield response
        finally:
            if isinstance(call, AsyncGenerator):
                await call.aclose()
            else:
                call.cancel()


def closing_call(call: AsyncIterable[T]) -> aclosing[AsyncGenerator[T]]:
    """Returns a context manager that cancels a streaming call on exit. The stubs' types lack ``aclose``."""
    return aclosing(cast("AsyncGenerator[T]", call))


def check_socket(path: str, peer: str, advice: str) -> None:
    """Checks that a socket accepts connections. This fails faster than gRPC, and with a clearer error.

    Raises:
        Unavailable: nothing is listening.
        PermissionDenied: the user may not open the socket.
    """
    what = f"cannot reach {peer}"
    # On macOS, ssh may forward a socket.
    if sys.platform == "win32" or (sys.platform != "linux" and not os.path.exists(path)):
        raise Unavailable(what, "only Linux runs a node", "select a remote cluster with --host or orch context use")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.settimeout(_CONNECT_TIMEOUT_S)
            probe.connect(path)
    except FileNotFoundError as error:
        raise Unavailable(what, f"there is no socket {path}", advice) from error
    except PermissionError as error:
        why = f"permission denied for the socket {path}"
        raise PermissionDenied(what, why, "run it as root, or join the group orch: usermod -aG orch USER") from error
    except OSError as error:
        raise Unavailable(what, f"nothing is listening on {path} ({error.strerror or error})", advice) from error
