"""The entries of the log."""

from dataclasses import dataclass
from enum import IntEnum


class EntryKind(IntEnum):
    """The entry types. The values are stored in the log."""

    COMMAND = 1
    MEMBERSHIP = 2
    #: The no-op that a new leader appends to commit entries from earlier terms (Raft paper, section 8).
    NO_OP = 3


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of the log."""

    index: int
    term: int
    kind: EntryKind
    data: bytes
