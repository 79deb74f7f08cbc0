"""The daemon of the local node."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection, check_socket
from orch._connection.targets import daemon_socket
from orch_proto.daemon_pb2 import NodeInfoRequest, NodeInfoResponse
from orch_rpc.channels import unix_channel
from orch_rpc.errors import rpc_errors

_POLL_S: Final = 0.05


class Daemon:
    """The daemon ``orchd`` on this machine, which answers whether or not the node is in a cluster.

    Get one from `connect_daemon`.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def info(self, *, with_host: bool = False, timeout_s: float = CALL_TIMEOUT_S) -> NodeInfoResponse:
        """Returns the node's ID, role and membership state.

        Args:
            with_host: also describe the machine, which reads its disk.
            timeout_s: how long to wait for the answer, in seconds.
        """
        with rpc_errors("query this node's daemon"):
            return await self._connection.daemon.NodeInfo(NodeInfoRequest(with_host=with_host), timeout=timeout_s)


@asynccontextmanager
async def connect_daemon(host: str = "", *, wait_s: float = 0.0) -> AsyncIterator[Daemon]:
    """Connects to the daemon on this machine, for example to create or join a cluster.

    Args:
        host: as in `connect`. The daemon's socket is next to the manager's.
        wait_s: how many seconds to wait for the socket of a daemon that is still starting.

    Raises:
        InvalidArgument: `host` is a remote manager.
        Unavailable: the daemon is not running.
        PermissionDenied: the user may not open its socket.
    """
    deadline_s = time.monotonic() + wait_s
    # The path changes when a rootless daemon starts.
    while not os.access(path := daemon_socket(host), os.F_OK) and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
    if os.geteuid() == 0:
        advice = "start it: systemctl start orchd, or `orch playground up`"
    else:
        advice = "start a rootless daemon with `orchd &`, or the system daemon with: sudo systemctl start orchd"
    check_socket(path, "the node's daemon", advice)
    async with unix_channel(path) as channel:
        yield Daemon(Connection(channel))
