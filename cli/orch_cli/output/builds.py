"""Build progress output in the style of BuildKit."""

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Final

from orch import BuildEvent, BuildEventKind, BuildStatus, TransferProgress
from orch_cli.output.build_terminal import TerminalBuildProgress
from orch_cli.output.escaping import strip_sequences
from orch_cli.output.pace import HEARTBEAT_INTERVAL_S
from orch_cli.output.transfers import TransferDisplay
from orch_model.builds.git_checkout import without_credentials

_FAILURE_LINES: Final = 200


@contextmanager
def build_display(style: str) -> Iterator[Callable[[BuildEvent], None] | None]:
    """Yields a callback that shows build events on standard error, in the given ``--progress`` style.

    It yields None for ``quiet``. The default style is ``tty`` on a terminal and ``plain`` otherwise.
    """
    if style not in ("tty", "plain", "quiet"):
        style = "tty" if sys.stderr.isatty() else "plain"
    if style == "tty":
        with closing(TerminalBuildProgress(sys.stderr)) as terminal:
            yield terminal.show
    else:
        yield None if style == "quiet" else _print_event


class BriefBuildLog:
    """A short build log: one line for each step that ran, and the last output of a step that failed.

    Until it is closed, it also prints which steps are still running every `interval_s` seconds, even if they have no
    output.
    """

    def __init__(self, interval_s: float = HEARTBEAT_INTERVAL_S) -> None:
        self._titles: dict[int, str] = {}
        self._output: dict[int, deque[BuildEvent]] = {}
        self._closed = threading.Event()
        threading.Thread(target=self._name_running_steps, args=(interval_s,), daemon=True).start()

    def close(self) -> None:
        """Stops the thread that reports which steps are still running."""
        self._closed.set()

    def show(self, event: BuildEvent) -> None:
        """Handles a build event. A step's title and output are buffered until the step ends."""
        step = event.step
        if event.kind is BuildEventKind.STARTED:
            self._titles[step] = event.text
        elif event.kind is BuildEventKind.OUTPUT:
            self._output.setdefault(step, deque(maxlen=_FAILURE_LINES)).append(event)
        elif event.kind in (BuildEventKind.DONE, BuildEventKind.CACHED, BuildEventKind.FAILED):
            title = f"#{step} {self._titles.pop(step, '')}"
            output = self._output.pop(step, ())
            if event.kind is BuildEventKind.FAILED:
                _print_line(title)
                for each in (*output, event):
                    _print_event(each)
            elif event.kind is BuildEventKind.DONE:
                _print_line(f"{title} ({event.elapsed_s:.1f}s)")
        else:
            _print_event(event)

    def _name_running_steps(self, interval_s: float) -> None:
        while not self._closed.wait(interval_s):
            for step, title in self._titles.copy().items():
                _print_line(f"#{step} {title} is still running")
                if output := self._output.get(step):
                    _print_event(output[-1])


class StackBuildDisplay:
    """Shows on standard error how a stack's images are built and delivered to the nodes.

    It displays the reports of `orch.Stacks.deploy`. With `is_brief`, each build is shown as a
    `BriefBuildLog`, which omits the output of successful steps.
    """

    def __init__(self, *, is_brief: bool = False) -> None:
        self._is_brief = is_brief
        self._log: BriefBuildLog | TerminalBuildProgress | None = None
        self._transfers = TransferDisplay(sys.stderr)

    def show(self, progress: BuildStatus | BuildEvent | TransferProgress) -> None:
        """Shows a progress report: the start or end of a build, a build event, or an image transfer."""
        match progress:
            case BuildStatus(build=build, has_ended=False):
                print(f"Building {build.image} from {without_credentials(build.context)}", file=sys.stderr, flush=True)
                if self._is_brief:
                    self._log = BriefBuildLog()
                elif sys.stderr.isatty():
                    self._log = TerminalBuildProgress(sys.stderr)
            case BuildStatus():
                if self._log:
                    self._log.close()
                self._transfers = TransferDisplay(sys.stderr)  # A new display counts the elapsed time from zero.
            case BuildEvent() if self._log:
                self._log.show(progress)
            case BuildEvent():
                _print_event(progress)
            case TransferProgress():
                self._transfers.show(progress)


def _print_event(event: BuildEvent) -> None:
    _print_line(plain_line(event))


def _print_line(line: str) -> None:
    print(strip_sequences(line).replace("\r", " "), file=sys.stderr, flush=True)


def plain_line(event: BuildEvent) -> str:
    """Formats an event as a line of BuildKit's plain progress, without a line feed."""
    step, text = event.step, event.text
    lines = {
        BuildEventKind.STARTED: f"#{step} {text}",
        BuildEventKind.CACHED: f"#{step} CACHED",
        BuildEventKind.OUTPUT: f"#{step} {event.elapsed_s:.3f} {text}",
        BuildEventKind.DONE: f"#{step} DONE {event.elapsed_s:.1f}s",
        BuildEventKind.FAILED: f"#{step} ERROR: {text}",
        BuildEventKind.WARNING: f"WARNING: {text}",
    }
    return lines.get(event.kind, text)
