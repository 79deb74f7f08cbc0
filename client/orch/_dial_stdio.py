"""Implements ``orch system dial-stdio``, the node's end of a connection through ssh.

The client's end is `orch._connection.ssh`.
"""

import asyncio
import json
import socket
import sys

from orch._client import check_manager_socket, own_login
from orch._connection.contexts import DEFAULT_CONTEXT
from orch._connection.ssh import REPORT_MARK
from orch._connection.targets import daemon_socket, find_target
from orch._daemon import connect_daemon
from orch_rpc.errors import OrchError, PermissionDenied
from orch_support.stdio import relay


def dial_stdio(host: str = "", *, daemon: bool = False) -> int:
    """Relays standard input and output to this node's manager socket, and returns an exit status when it closes.

    ``orch system dial-stdio`` calls this function for a client that has logged in with ssh. Scripts do not need it.

    Args:
        host: the manager's socket, as in `connect`. If it selects a remote cluster, the local manager is used instead,
            because the client has asked for this node.
        daemon: connect to the daemon instead of the manager.
    """
    try:
        path = asyncio.run(_checked_socket(host, daemon=daemon))
    except OrchError as error:
        why = ": ".join(filter(None, (error.what, error.why)))
        _report(is_denied=isinstance(error, PermissionDenied), why=why, advice=error.advice)
        return 1
    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect(path)
        _report(login=own_login())
        relay(peer)
    return 0


async def _checked_socket(host: str, *, daemon: bool) -> str:
    target = find_target(host)
    path = target if isinstance(target, str) else str(find_target(DEFAULT_CONTEXT))
    if daemon:
        async with connect_daemon(path):
            return daemon_socket(path)
    await check_manager_socket(path)
    return path


def _report(**fields: object) -> None:
    sys.stderr.write(f"{REPORT_MARK}{json.dumps(fields)}\n")
    sys.stderr.flush()
