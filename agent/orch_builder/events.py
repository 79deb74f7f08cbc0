"""Progress events of a build, which the CLI renders for the user."""

import enum
from collections.abc import Callable
from dataclasses import dataclass


class EventKind(enum.Enum):
    """The type of a build event."""

    STARTED = "begun"
    CACHED = "cached"
    OUTPUT = "output"
    DONE = "done"
    FAILED = "failed"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True, slots=True)
class BuildEvent:
    """A progress event."""

    kind: EventKind
    #: Steps are numbered from 1 across all stages. 0 means the build as a whole.
    step: int
    text: str = ""
    #: The time since the step started.
    elapsed_s: float = 0.0


Progress = Callable[[BuildEvent], None]
