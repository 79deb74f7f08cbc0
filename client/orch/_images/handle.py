"""The handle for images."""

from __future__ import annotations

from orch._connection.connection import Connection


class Images:
    """The images on the nodes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
