"""What a build tells while it runs; the command line makes lines of it that people read."""

import enum
from collections.abc import Callable
from dataclasses import dataclass


class EventKind(enum.Enum):
    """What happened."""

    BEGUN = "begun"
    CACHED = "cached"
    OUTPUT = "output"
    DONE = "done"
    FAILED = "failed"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True, slots=True)
class BuildEvent:
    """One thing that happened to one step."""

    kind: EventKind
    #: Counts from 1 over the whole build; 0 for what concerns no step.
    step: int
    text: str = ""
    #: Since the step began.
    elapsed_s: float = 0.0


Progress = Callable[[BuildEvent], None]
