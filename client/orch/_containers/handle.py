"""The handle for standalone containers."""

from __future__ import annotations

from orch._connection.connection import Connection


class Containers:
    """Standalone containers, which belong to no service."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
