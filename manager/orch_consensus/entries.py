"""The type of an entry in the replicated log, which both datastores use."""

from dataclasses import dataclass
from enum import IntEnum


class EntryKind(IntEnum):
    """The types of log entry. The numeric values are stored in the log, so they must not change."""

    COMMAND = 1
    MEMBERSHIP = 2
    #: The no-op that a new leader appends to commit entries from earlier terms (Raft paper, section 8).
    NO_OP = 3


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of the replicated log: a command for the state machine, a membership change or a no-op."""

    index: int
    term: int
    kind: EntryKind
    data: bytes
