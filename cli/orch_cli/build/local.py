"""The short way to a build: the socket of this host's node, without grpc and without a manager."""

from __future__ import annotations

import os
from _socket import (  # what `socket` is made of: the module itself takes longer than a build
    AF_UNIX,
    SOCK_STREAM,
    socket,
)

from orch_cli.build.client import build
from orch_cli.local_socket import plain_socket
from orch_model.build.session import SOCKET_NAME, BuildSession

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_cli.build.client import Progress
    from orch_cli.build.request import Build


def connect(host: str) -> socket | None:
    """A connection to the builder of this host's node; None where another one is meant, or it does not answer."""
    manager = plain_socket(host)
    if not manager:
        return None
    connection = socket(AF_UNIX, SOCK_STREAM)
    try:
        connection.connect(os.path.join(os.path.dirname(manager), SOCKET_NAME))
    except OSError:
        connection.close()
        return None
    return connection


def build_here(connection: socket, wished: Build, progress: Progress | None) -> str:
    """Builds on this host's node; see `client.build`."""
    try:
        return build(BuildSession(connection), wished, progress)
    finally:
        connection.close()
