"""The progress events that a builder sends to its client."""

import enum
from collections.abc import Callable
from dataclasses import dataclass


class BuildEventKind(enum.Enum):
    """The type of a build event. `WARNING` and `NOTE` concern the whole build; all other types concern one step."""

    STARTED = "started"
    CACHED = "cached"
    OUTPUT = "output"
    #: A step's standard error, in builds that a Docker client started. Other builds report it as `OUTPUT`.
    ERROR_OUTPUT = "error_output"
    DONE = "done"
    FAILED = "failed"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True, slots=True)
class BuildEvent:
    """A progress event of a build."""

    #: What happened.
    kind: BuildEventKind
    #: Steps are numbered from 1 across all stages. 0 means the build as a whole.
    step: int
    #: The instruction, a line of output or a message, depending on the kind.
    text: str = ""
    #: Seconds since the step started.
    elapsed_s: float = 0.0


Progress = Callable[[BuildEvent], None]
