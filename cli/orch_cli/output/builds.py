"""Build progress output in the style of BuildKit."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager

from orch import BuildEvent, BuildEventKind, BuildStatus, TransferProgress
from orch_cli.output.build_terminal import TerminalBuildProgress
from orch_cli.output.escaping import strip_sequences
from orch_cli.output.transfers import TransferDisplay
from orch_model.builds.git_checkout import without_credentials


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


class StackBuildDisplay:
    """Shows the progress of `orch.Images.build_and_deliver` on standard error."""

    def __init__(self) -> None:
        self._current = ExitStack()
        self._show_event: Callable[[BuildEvent], None] | None = None
        self._transfers = TransferDisplay(sys.stderr)

    def show(self, progress: BuildStatus | BuildEvent | TransferProgress) -> None:
        """Shows one report."""
        match progress:
            case BuildStatus(build=build, has_ended=False):
                print(f"Building {build.image} from {without_credentials(build.context)}", file=sys.stderr, flush=True)
                self._show_event = self._current.enter_context(build_display("auto"))
            case BuildStatus():
                self._current.close()
                self._transfers = TransferDisplay(sys.stderr)  # restarts its clock
            case BuildEvent() if self._show_event:
                self._show_event(progress)
            case TransferProgress():
                self._transfers.show(progress)


def _print_event(event: BuildEvent) -> None:
    print(strip_sequences(plain_line(event)).replace("\r", " "), file=sys.stderr, flush=True)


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
