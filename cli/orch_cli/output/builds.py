"""Build progress output in the style of BuildKit."""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Final

from orch import BuildEvent, BuildEventKind, BuildStatus, TransferProgress
from orch_cli.output.build_terminal import TerminalBuildProgress
from orch_cli.output.escaping import strip_sequences
from orch_cli.output.pace import SIGN_OF_LIFE_S
from orch_cli.output.transfers import TransferDisplay
from orch_model.builds.git_checkout import without_credentials

_FAILURE_LINES: Final = 200


@contextmanager
def build_display(style: str) -> Iterator[Callable[[BuildEvent], None] | None]:
    """Yields the function that shows events in a ``--progress`` style, or None for ``quiet``."""
    if style not in ("tty", "plain", "quiet"):
        style = "tty" if sys.stderr.isatty() else "plain"
    if style == "tty":
        with closing(TerminalBuildProgress(sys.stderr)) as terminal:
            yield terminal.show
    else:
        yield None if style == "quiet" else _print_event


class BriefBuildLog:
    """Prints a line for each step that has run, and the last output of one that fails.

    Every `interval_s` seconds until it is closed, it names the steps that still run, even if they are silent.
    """

    def __init__(self, interval_s: float = SIGN_OF_LIFE_S) -> None:
        self._titles: dict[int, str] = {}
        self._output: dict[int, deque[BuildEvent]] = {}
        self._closed = threading.Event()
        threading.Thread(target=self._name_running_steps, args=(interval_s,), daemon=True).start()

    def close(self) -> None:
        """Ends the periodic lines."""
        self._closed.set()

    def show(self, event: BuildEvent) -> None:
        """Shows an event, or keeps it until its step ends."""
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
    """Shows the progress of `orch.Images.build_and_deliver` on standard error, if `is_brief` as a `BriefBuildLog`."""

    def __init__(self, *, is_brief: bool = False) -> None:
        self._is_brief = is_brief
        self._current = ExitStack()
        self._show_event: Callable[[BuildEvent], None] | None = None
        self._transfers = TransferDisplay(sys.stderr)

    def show(self, progress: BuildStatus | BuildEvent | TransferProgress) -> None:
        """Shows one report."""
        match progress:
            case BuildStatus(build=build, has_ended=False):
                print(f"Building {build.image} from {without_credentials(build.context)}", file=sys.stderr, flush=True)
                if self._is_brief:
                    self._show_event = self._current.enter_context(closing(BriefBuildLog())).show
                else:
                    self._show_event = self._current.enter_context(build_display("auto"))
            case BuildStatus():
                self._current.close()
                self._transfers = TransferDisplay(sys.stderr)  # restarts its clock
            case BuildEvent() if self._show_event:
                self._show_event(progress)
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
