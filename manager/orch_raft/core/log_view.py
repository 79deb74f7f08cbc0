"""Where the core reads entries that it keeps in memory no longer."""

from collections.abc import Sequence
from typing import Protocol

from orch_raft.log.records import Entry


class LogView(Protocol):
    """Read access to persisted, applied entries that have been evicted from memory. Calls must not block for long."""

    def entries(self, first_index: int, last_index: int, max_bytes: int) -> Sequence[Entry]:
        """Returns entries from `first_index` through `last_index`, limited to `max_bytes` but at least one.

        The result is empty if `first_index` has been compacted. The follower then receives a snapshot.
        """
        ...

    def term(self, index: int) -> int | None:
        """Returns the term of an entry, or None if it is unavailable."""
        ...
