"""The manager's listeners: the local Unix socket, the mutual TLS port and the join port."""

import os
import resource
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc.aio

from orch_model.system_accounts import SOCKET_GROUP
from orch_proto import defaults
from orch_rpc import servers
from orch_rpc.addresses import Address
from orch_rpc.call_limits import CallLimits
from orch_rpc.callers import Caller
from orch_rpc.connection_limits import ConnectionLimiter
from orch_rpc.identity import IdentitySource
from orch_rpc.servers import CallObserver
from orch_rpc.tls import joining_server_credentials, mutual_server_credentials
from orch_support import loggers

_log = loggers.get("manager")
SOCKET_NAME: Final = "manager.sock"
_STOP_GRACE_S: Final = 0.5
#: Adds servicers to a server.
type AddServicers = Callable[[grpc.aio.Server], None]


@dataclass(frozen=True, slots=True)
class ListenOptions:
    """The addresses that a manager listens on."""

    #: The Unix socket for the local command line.
    socket: Path
    #: The TCP address for managers, agents and clients, or None to disable TCP.
    address: Address | None = None
    #: The TLS identity to present.
    identity: IdentitySource | None = None
    #: Whether orchd waits for a line on standard output, and then moves the socket and sets its owner.
    is_socket_private: bool = False


class Listeners:
    """The gRPC servers of a manager, started and stopped together.

    Args:
        options: the addresses to listen on.
        all_servicers: adds every servicer.
        joining_servicers: adds the servicers available to nodes without a certificate.
        interceptors: applied to every call.
        observer: notified of every call.
        nodes: returns the number of nodes in the cluster.
    """

    def __init__(
        self,
        options: ListenOptions,
        *,
        all_servicers: AddServicers,
        joining_servicers: AddServicers,
        interceptors: Sequence[Any],
        observer: CallObserver,
        nodes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._options = options
        self._connections = ConnectionLimiter(options.address.port if options.address is not None else 0, nodes)
        interceptors = [CallLimits(self._connections.authenticated), *interceptors]
        self._main = servers.new_server(observer, interceptors=interceptors, keepalive_ms=defaults.SESSION_KEEPALIVE_MS)
        all_servicers(self._main)
        self._joining: grpc.aio.Server | None = None
        if options.address is not None:
            self._joining = servers.new_server(
                observer,
                interceptors=interceptors,
                calls_per_connection=defaults.JOIN_CALLS,
                max_request_bytes=defaults.SMALL_REQUEST_BYTES,
            )
            joining_servicers(self._joining)

    async def start(self) -> None:
        """Starts listening on the manager's TLS port and join port, if configured, and then on its Unix socket.

        Raises:
            OrchError: an address or the socket is unusable, or the identity is missing.
        """
        # The usual soft limit of 1024 descriptors is below what the connection limits allow.
        hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        address, identity = self._options.address, self._options.identity
        if address is not None and identity is not None:
            servers.bind_tls(self._main, address, mutual_server_credentials(identity, self._connections.accepted))
            if self._joining is not None:
                credentials = joining_server_credentials(identity, ConnectionLimiter(address.for_joining.port).accepted)
                await servers.start_on_tls(self._joining, address.for_joining, credentials)
        # The socket comes last because its appearance signals that the manager is ready.
        if self._options.is_socket_private:
            await servers.start_on_unix_socket(self._main, self._options.socket)
            os.write(sys.stdout.fileno(), b"listening\n")
        else:
            await servers.start_on_unix_socket(self._main, self._options.socket, group=SOCKET_GROUP)
        _log.info("manager.listening", socket=self._options.socket, address=address or "")

    async def close_revoked(self, is_revoked: Callable[[Caller], bool]) -> None:
        """Keeps closing the TLS connections of callers whose certificates have been revoked, until cancelled."""
        await self._connections.close_revoked(is_revoked)

    async def stop(self) -> None:
        """Stops listening, with a short grace period for calls in progress."""
        if self._joining is not None:
            await servers.stop(self._joining, grace_s=0)
        await servers.stop(self._main, grace_s=_STOP_GRACE_S)
        self._options.socket.unlink(missing_ok=True)
