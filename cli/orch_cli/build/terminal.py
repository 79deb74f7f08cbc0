"""A build's progress on a terminal: one line for each step, redrawn in place, and the last output of those that run."""

from __future__ import annotations

import shutil
import threading
import time

from orch_cli.output.escaping import redraw, strip_sequences, write_control

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import TextIO

#: Of a step that runs.
_OUTPUT_LINES = 6
#: Of a step that failed, shown at the end.
_FAILED_LINES = 20
_REDRAW_S = 0.1
#: Characters may be wider than one column: a line that wrapped would put all below it out of place.
_WRAP_OFF, _WRAP_ON = "\x1b[?7l", "\x1b[?7h"


class _Step:
    def __init__(self, text: str, begun_s: float) -> None:
        self.text = text
        self.begun_s = begun_s
        self.took_s: float | None = None
        self.mark = ""
        self.output: list[str] = []

    def line(self, now_s: float, width: int) -> str:
        """The step as one line, the seconds at its right."""
        seconds = f" {now_s - self.begun_s if self.took_s is None else self.took_s:.1f}s"
        text = f" => {self.mark}{self.text}"[: max(width - len(seconds), 1)]
        return f"{text:<{max(width - len(seconds), 1)}}{seconds}"


class TerminalBuildProgress:
    """Takes a build's events; redraws now and then, so that seconds go on while nothing happens.

    Args:
        stream: a terminal.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._steps: dict[object, _Step] = {}
        self._warnings: list[str] = []
        self._note = ""
        self._begun_s = time.monotonic()
        self._drawn = 0
        self._changing = threading.Lock()
        self._over = threading.Event()
        self._drawing: threading.Thread | None = None

    def show(self, event: list[object]) -> None:
        """Takes an event: its kind, the number of the step, a text, and the seconds since the step began."""
        kind, number, text, elapsed_s = event
        line = _printable(str(text))
        if self._drawing is None:  # not before: the build may yet be refused
            self._drawing = threading.Thread(target=self._redraw, daemon=True)
            self._drawing.start()
        with self._changing:
            step = self._steps.get(number)
            if kind == "begun":
                self._steps[number] = _Step(line, time.monotonic())
            elif step is None:
                self._warnings += [f"WARNING: {line}"] if kind == "warning" else []
                self._note = line
            elif kind == "output":
                step.output = [*step.output[1 - _FAILED_LINES :], line]
            else:
                step.took_s = elapsed_s if isinstance(elapsed_s, int | float) else 0.0
                step.mark = {"cached": "CACHED ", "failed": "ERROR "}.get(str(kind), "")

    def close(self) -> None:
        """Draws the last state; what a failed step said stands below it."""
        if self._drawing is None:
            return
        self._over.set()
        self._drawing.join()
        with self._changing:
            self._draw(is_last=True)
            for step in self._steps.values():
                if step.mark == "ERROR " and step.output:
                    lines = "".join(f" > {line}\n" for line in step.output)
                    self._stream.write(f"------\n > {step.text}:\n{lines}------\n")
            self._stream.flush()

    def _redraw(self) -> None:
        while not self._over.wait(_REDRAW_S):
            with self._changing:
                self._draw(is_last=False)

    def _draw(self, *, is_last: bool) -> None:
        columns, rows = shutil.get_terminal_size()
        now_s = time.monotonic()
        width = max(columns - 1, 20)
        done = sum(step.took_s is not None for step in self._steps.values())
        head = f"[+] Building {now_s - self._begun_s:.1f}s ({done}/{len(self._steps)})"
        lines = []
        for step in self._steps.values():
            lines.append(step.line(now_s, width))
            if step.took_s is None and not is_last:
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
    """The text without what would move the cursor: colours and control characters of a step's output."""
    if text.isprintable():
        return text
    plain = strip_sequences(text).expandtabs(4)
    return "".join(character if character.isprintable() else " " for character in plain)
