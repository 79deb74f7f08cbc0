"""The handle for the cluster as a whole."""

from __future__ import annotations

from orch._connection.connection import Connection


class ClusterHandle:
    """The cluster as a whole: its settings, trust, events and backups."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
