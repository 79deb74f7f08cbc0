"""Numbers build steps and reports their progress. Parallel stages share one sequence of numbers."""

import threading
import time

from orch_model.builds.events import BuildEvent, BuildEventKind, Progress


class StepProgress:
    """The progress reporter of one running step."""

    def __init__(self, log: StepLog, number: int) -> None:
        """Starts timing step `number` of `log`."""
        self._log = log
        self._number = number
        self._started_s = time.monotonic()

    def cached(self) -> None:
        """Reports a cache hit."""
        self._emit(BuildEventKind.CACHED)

    def output(self, line: str, *, is_error: bool = False) -> None:
        """Reports one line of command output."""
        self._emit(BuildEventKind.ERROR_OUTPUT if is_error else BuildEventKind.OUTPUT, line)

    def done(self) -> None:
        """Reports that the step succeeded."""
        self._emit(BuildEventKind.DONE)

    def failed(self, text: str) -> None:
        """Reports that the step failed, and why."""
        self._emit(BuildEventKind.FAILED, text)

    def _emit(self, kind: BuildEventKind, text: str = "") -> None:
        self._log.emit(BuildEvent(kind, self._number, text, time.monotonic() - self._started_s))


class StepLog:
    """The progress reporter of a whole build. It serialises calls to the callback."""

    def __init__(self, progress: Progress, classic_steps: int = 0) -> None:
        """Creates a log that sends build events to `progress`.

        For a classic build, `classic_steps` is the total to show in "Step 2/5". It is 0 for other builds.
        """
        self._classic_steps = classic_steps
        self._progress = progress
        self._number = 0
        self._lock = threading.Lock()

    def start_step(self, text: str, position: object = "") -> StepProgress:
        """Assigns the next number to a step and reports that it has started."""
        with self._lock:
            self._number += 1
            step = StepProgress(self, self._number)
            if self._classic_steps:  # ONBUILD triggers can raise the number of steps beyond the expected total.
                position = f"Step {self._number}/{max(self._number, self._classic_steps)} :"
            self._progress(BuildEvent(BuildEventKind.STARTED, self._number, f"{position} {text}".lstrip()))
        return step

    def emit_warning(self, text: str) -> None:
        """Reports a warning."""
        self.emit(BuildEvent(BuildEventKind.WARNING, 0, text))

    def emit(self, event: BuildEvent) -> None:
        """Sends an event to the callback."""
        with self._lock:
            self._progress(event)
