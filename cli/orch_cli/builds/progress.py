"""Build progress output in the style of BuildKit."""

from __future__ import annotations

import sys

from orch_cli.builds.terminal import TerminalBuildProgress
from orch_cli.output.escaping import strip_sequences

STYLES = ("auto", "plain", "tty", "quiet")


class PlainBuildProgress:
    """A display that prints one line per event to standard error."""

    def show(self, event: list[object]) -> None:
        """Writes an event."""
        print(strip_sequences(plain_line(event)).replace("\r", " "), file=sys.stderr, flush=True)

    def close(self) -> None:
        """Does nothing."""


def make_progress(style: str) -> PlainBuildProgress | TerminalBuildProgress | None:
    """Returns the display for a ``--progress`` style, or None for ``quiet``."""
    if style == "quiet":
        return None
    if style == "tty" or (style != "plain" and sys.stderr.isatty()):
        return TerminalBuildProgress(sys.stderr)
    return PlainBuildProgress()


def plain_line(event: list[object]) -> str:
    """Formats an event as a line of BuildKit's plain progress, without a line feed."""
    kind, step, text, elapsed_s = event
    lines = {
        "begun": f"#{step} {text}",
        "cached": f"#{step} CACHED",
        "output": f"#{step} {elapsed_s:.3f} {text}",
        "done": f"#{step} DONE {elapsed_s:.1f}s",
        "failed": f"#{step} ERROR: {text}",
        "warning": f"WARNING: {text}",
    }
    return lines.get(str(kind), str(text))
