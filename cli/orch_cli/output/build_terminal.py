"""Build progress on a terminal: one line per step, redrawn in place, with the latest output of running steps."""

import shutil
import threading
import time
from dataclasses import dataclass, field
from typing import TextIO

from orch import BuildEvent, BuildEventKind
from orch_cli.output.escaping import redraw, strip_sequences, write_control

#: Lines of output shown for a running step.
_OUTPUT_LINES = 6
#: Lines of output shown at the end for a failed step.
_FAILED_LINES = 20
_REDRAW_S = 0.1
_MARKS: dict[BuildEventKind | None, str] = {BuildEventKind.CACHED: "CACHED ", BuildEventKind.FAILED: "ERROR "}
#: Wrapping is disabled while drawing: wide characters could wrap a line and displace the lines below it.
_WRAP_OFF, _WRAP_ON = "\x1b[?7l", "\x1b[?7h"


@dataclass
class _Step:
    text: str
    started_s: float
    duration_s: float | None = None
    outcome: BuildEventKind | None = None
    output: list[str] = field(default_factory=list)

    def line(self, now_s: float, width: int) -> str:
        """Formats the step as one line with its duration aligned to the right."""
        duration_s = now_s - self.started_s if self.duration_s is None else self.duration_s
        seconds = f" {duration_s:.1f}s"
        room = max(width - len(seconds), 1)
        text = f" => {_MARKS.get(self.outcome, '')}{self.text}"
        return text[:room].ljust(room) + seconds


class TerminalBuildProgress:
    """Shows the steps of an image build on a terminal, redrawing them in place.

    A thread redraws the display periodically, so that the timers of running steps advance between events.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._steps: dict[int, _Step] = {}
        self._warnings: list[str] = []
        self._note = ""
        self._started_s = time.monotonic()
        self._drawn = 0
        self._lock = threading.Lock()
        self._finished = threading.Event()
        self._draw_thread: threading.Thread | None = None

    def show(self, event: BuildEvent) -> None:
        """Updates the state of the build's steps with an event. The next redraw shows the change."""
        kind = event.kind
        line = _printable(event.text)
        if self._draw_thread is None:  # Start drawing only at the first event, so that a rejected build draws nothing.
            self._draw_thread = threading.Thread(target=self._redraw, daemon=True)
            self._draw_thread.start()
        with self._lock:
            step = self._steps.get(event.step)
            if kind is BuildEventKind.STARTED:
                self._steps[event.step] = _Step(line, time.monotonic())
            elif step is None:
                if kind is BuildEventKind.WARNING:
                    self._warnings.append(f"WARNING: {line}")
                self._note = line
            elif kind is BuildEventKind.OUTPUT:
                step.output = [*step.output, line][-_FAILED_LINES:]
            else:
                step.duration_s = event.elapsed_s
                step.outcome = kind

    def close(self) -> None:
        """Stops redrawing, draws the final state of the build, and prints the output of the failed steps."""
        if self._draw_thread is None:
            return
        self._finished.set()
        self._draw_thread.join()
        with self._lock:
            self._draw(is_last=True)
            for step in self._steps.values():
                if step.outcome is BuildEventKind.FAILED and step.output:
                    lines = "".join(f" > {line}\n" for line in step.output)
                    self._stream.write(f"------\n > {step.text}:\n{lines}------\n")
            self._stream.flush()

    def _redraw(self) -> None:
        while not self._finished.wait(_REDRAW_S):
            with self._lock:
                self._draw(is_last=False)

    def _draw(self, *, is_last: bool) -> None:
        columns, rows = shutil.get_terminal_size()
        now_s = time.monotonic()
        width = max(columns - 1, 20)
        done = sum(step.duration_s is not None for step in self._steps.values())
        head = f"[+] Building {now_s - self._started_s:.1f}s ({done}/{len(self._steps)})"
        lines = []
        for step in self._steps.values():
            lines.append(step.line(now_s, width))
            if step.duration_s is None and not is_last:
                lines += [f" => => # {line}"[:width] for line in step.output[-_OUTPUT_LINES:]]
        notes = self._warnings if is_last else [self._note]
        lines += [f" => {note}"[:width] for note in notes if note]
        if not is_last:
            lines = lines[-max(rows - 2, 1) :]
        write_control(self._stream, _WRAP_OFF)
        redraw(self._stream, self._drawn, (head, *lines))
        write_control(self._stream, _WRAP_ON)
        self._stream.flush()
        self._drawn = len(lines) + 1


def _printable(text: str) -> str:
    """Removes colours and control characters from a step's output."""
    if text.isprintable():
        return text
    plain = strip_sequences(text).expandtabs(4)
    return "".join(character if character.isprintable() else " " for character in plain)
