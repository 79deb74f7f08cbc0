"""Long-lived connections to a node's sockets, for a local proxy such as the gateway that acts for many users."""

from collections.abc import Callable
from pathlib import Path

import grpc

from orch._client import Client
from orch._connection.connection import Connection
from orch._connection.failover import WriteReportingChannel
from orch._connection.principal import Principal, acting_as
from orch._connection.targets import DAEMON_SOCKET, MANAGER_SOCKET
from orch._daemon import Daemon
from orch_model.access.teams import stated_name
from orch_rpc.channels import is_listening, unix_channel


class LocalSockets:
    """Shared connections to this node's daemon and manager, from which a proxy creates a client for each user.

    Unlike a client from `connect`, it stays usable while the manager is not running, and it does not probe the manager
    during calls.

    Args:
        run_dir: the directory that contains the sockets.
    """

    def __init__(self, run_dir: Path) -> None:
        #: The path of the manager's socket.
        self.manager_socket = run_dir / MANAGER_SOCKET
        self._manager = unix_channel(self.manager_socket)
        self._daemon = unix_channel(run_dir / DAEMON_SOCKET)

    @property
    def has_manager(self) -> bool:
        """Whether a manager accepts calls on this node."""
        is_connected = self._manager.get_state() is grpc.ChannelConnectivity.READY
        return self.manager_socket.exists() and (is_connected or is_listening(self.manager_socket))

    def client(
        self,
        principal: Principal | None = None,
        *,
        via_manager: bool = True,
        on_write: Callable[[], None] = lambda: None,
    ) -> Client:
        """Returns a `Client` that uses the shared connections. It is cheap to create, and need not be closed.

        Args:
            principal: the user to act as. None means this process, which is an administrator.
            via_manager: whether calls go to the manager. If False, they go to the daemon, which serves only the calls
                that concern this node.
            on_write: called after each successful write, so that the caller knows when a sequence of calls is no longer
                safe to retry.
        """
        channel = WriteReportingChannel(self._manager if via_manager else self._daemon, on_write)
        team = stated_name(principal.team) if principal else ""
        return Client(Connection(channel, acting_as(principal), team=team))

    def daemon(self, principal: Principal | None = None) -> Daemon:
        """Returns a `Daemon` client for this node that acts as `principal`, or as this process if that is None."""
        return Daemon(Connection(WriteReportingChannel(self._daemon, lambda: None), acting_as(principal)))
