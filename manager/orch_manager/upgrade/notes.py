"""Decides which of the schema migration's notes still need an administrator's attention."""

from typing import Final

from orch_model.access.teams import lacks_team
from orch_proto.objects_pb2 import Cluster, MigrationNote

#: How long a note is shown if nothing in the state tells when it has been dealt with.
_SHOWN_MS: Final = 7 * 24 * 3600 * 1000
_MOST_NOTES: Final = 100


def open_notes(cluster: Cluster, now_unix_ms: int) -> list[MigrationNote]:
    """Returns the notes about teams that have not got their names, users without access, and recently ended rules."""

    def is_open(note: MigrationNote) -> bool:
        if note.team:
            return note.team in cluster.teams and f"{note.team}.*" in cluster.teams[note.team].reserved_names
        if note.user:
            return any(
                each.name == note.user and lacks_team(cluster.teams, each.role, each.team) for each in cluster.users
            )
        return now_unix_ms < note.created_at_unix_ms + _SHOWN_MS

    return list(filter(is_open, cluster.migration_notes))[:_MOST_NOTES]
