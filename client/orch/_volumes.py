"""The handle for volumes."""

from __future__ import annotations

from orch._connection.connection import Connection


class Volumes:
    """The volumes on the nodes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
