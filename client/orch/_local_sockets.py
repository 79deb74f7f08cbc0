"""Long-lived connections for a proxy that runs on a node and acts for its own users."""

from __future__ import annotations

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
    """The sockets of this node's daemon and manager, shared by the clients of many users.

    Unlike `connect`, it stays usable while the manager is absent, and it does not probe the manager during calls.

    Args:
        run_dir: the directory of the sockets.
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
        """Returns a client. It is cheap to create, and needs no closing.

        Args:
            principal: the user to act as. None means this process, which is an admin.
            via_manager: if False, the daemon answers. It serves only the calls that concern this node.
            on_write: called after each successful write, which makes it unsafe to repeat a sequence of calls.
        """
        channel = WriteReportingChannel(self._manager if via_manager else self._daemon, on_write)
        team = stated_name(principal.team) if principal else ""
        return Client(Connection(channel, acting_as(principal), team=team))

    def daemon(self, principal: Principal | None = None) -> Daemon:
        """Returns the node's daemon. `principal` is as in `client`."""
        return Daemon(Connection(WriteReportingChannel(self._daemon, lambda: None), acting_as(principal)))
