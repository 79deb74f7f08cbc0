"""The fast path for builds: talks directly to the local node's socket, without gRPC or a manager."""

from __future__ import annotations

import os
from socket import AF_UNIX, SOCK_STREAM, socket

from orch._connection.targets import find_target
from orch_cli.builds.client import Progress, build
from orch_model.builds.session import SOCKET_NAME, BuildSession
from orch_model.builds.spec import Build


def connect(host: str) -> socket | None:
    """Connects to the local builder. Returns None if the target is remote or the builder is unreachable."""
    manager = find_target(host)
    if not isinstance(manager, str):
        return None
    connection = socket(AF_UNIX, SOCK_STREAM)
    try:
        connection.connect(os.path.join(os.path.dirname(manager), SOCKET_NAME))
    except OSError:
        connection.close()
        return None
    return connection


def build_locally(connection: socket, spec: Build, progress: Progress | None) -> str:
    """Builds an image on the local node, closes the connection, and returns the image ID."""
    try:
        return build(BuildSession(connection), spec, progress)
    finally:
        connection.close()
