"""Defines `Connection`, the gRPC stubs that all handles of a `Client` share."""

import os
import socket
import sys
from collections.abc import AsyncGenerator, AsyncIterable, Callable
from contextlib import aclosing
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, cast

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

#: The default timeout of a unary call. It is longer than the manager's own timeouts, so that the manager's error
#: arrives before the client gives up.
CALL_TIMEOUT_S: Final = defaults.RPC_TIMEOUT_MS / 1000 + 5
_CONNECT_TIMEOUT_S: Final = 5.0

type Metadata = tuple[tuple[str, str | bytes], ...]


class Connection:
    """The gRPC stubs of the control, CA and daemon APIs on one channel, with common defaults for their calls.

    Every call carries `metadata`. A unary call times out after `CALL_TIMEOUT_S` unless the caller passes a timeout. A
    streaming call is an asynchronous generator: it starts with the first read, and closing the generator cancels it.

    Args:
        channel: a `grpc.aio.Channel` or a `FailoverChannel`.
        metadata: gRPC metadata, which for example permits stale reads or names the user to act as.
        on_notice: called for each problem that does not end a call.
        local_socket: the path of the manager's socket, or an empty string if the manager is remote.
        team: the user's team, or None to look it up when it is first needed.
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
        #: Whether the datastore was full at the last list call. A notice is sent only when it becomes full.
        self.is_datastore_full = False

    def allowing_stale(self) -> Connection:
        """Returns a connection on the same channel that accepts reads from a manager without a quorum."""
        return self.with_metadata(STALE_METADATA)

    def with_metadata(self, metadata: Metadata) -> Connection:
        """Returns a connection over the same channel whose calls also carry `metadata`."""
        both = (*self._metadata, *metadata)
        return Connection(self._plain_channel, both, on_notice=self.on_notice, local_socket=self.local_socket)

    async def team(self) -> str:
        """Returns the name of the user's team, or an empty string for a user without a team. The result is cached."""
        if self._team is None:
            with rpc_errors("look up your team"):
                self._team = (await self.control.ClusterInfo(ClusterInfoRequest())).team
        return self._team

    @cached_property
    def control(self) -> ControlAsyncStub:
        """The stub of the control API. A node's daemon also serves the part of this API that concerns its own node."""
        return ControlStub(self._channel)

    @cached_property
    def ca(self) -> CAAsyncStub:
        """The stub of the certificate authority's API, which managers serve."""
        return CAStub(self._channel)

    @cached_property
    def daemon(self) -> DaemonAsyncStub:
        """The stub of the daemon API, which `orchd` serves on every node."""
        return DaemonStub(self._channel)


class _CallDefaults:
    """A channel wrapper that adds metadata to every call, and a default timeout to unary calls.

    It also turns streaming calls into asynchronous generators that cancel the call when they are closed. It implements
    only the part of `grpc.aio.Channel` that stubs use.
    """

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
        del arguments  # Drop our reference, so that asyncio closes a request generator as soon as gRPC drops it.
        try:
            async for response in call:
                yield response
        finally:
            if isinstance(call, AsyncGenerator):
                await call.aclose()
            else:
                call.cancel()


def closing_call[T](call: AsyncIterable[T]) -> aclosing[AsyncGenerator[T]]:
    """Returns a context manager that cancels a streaming call on exit.

    This is `aclosing` with a cast, because the type annotations of the stubs lack ``aclose``.
    """
    return aclosing(cast("AsyncGenerator[T]", call))


def check_socket(path: str, peer: str, advice: str) -> None:
    """Checks that a Unix socket accepts connections. This fails faster than gRPC, and with a clearer error.

    `peer` names the expected listener in the error message, such as "the manager".

    Raises:
        Unavailable: nothing is listening.
        PermissionDenied: the user may not open the socket.
    """
    what = f"cannot reach {peer}"
    # macOS cannot run a node, but a socket that exists there may be forwarded by ssh.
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
        advice = (
            "run it as root, or join the group orch on that host with `sudo usermod -aG orch USER` and log in again; "
            "if ssh shares its connections, end them with `ssh -O exit HOST`"
        )
        raise PermissionDenied(what, why, advice) from error
    except OSError as error:
        raise Unavailable(what, f"nothing is listening on {path} ({error.strerror or error})", advice) from error
