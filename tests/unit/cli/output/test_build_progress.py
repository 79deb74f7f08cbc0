"""Build progress on a terminal and in logs."""

import io
import re

import pytest

from orch import BuildEvent, BuildEventKind
from orch_cli.output.build_terminal import TerminalBuildProgress
from orch_cli.output.builds import plain_line

EVENTS: list[BuildEvent] = [
    BuildEvent(BuildEventKind.STARTED, 1, "[1/3] FROM base", 0),
    BuildEvent(BuildEventKind.CACHED, 1, "", 0.0),
    BuildEvent(BuildEventKind.STARTED, 2, "[2/3] RUN make", 0),
    *[BuildEvent(BuildEventKind.OUTPUT, 2, f"line {number}\x1b[2J\x07", 0.5) for number in range(30)],
    BuildEvent(BuildEventKind.WARNING, 0, "beware", 0),
    BuildEvent(BuildEventKind.FAILED, 2, "it ended with 2", 1.25),
]


def test_a_terminal_shows_each_step_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The final frame shows each step with its status and duration, then the output of the failed step."""
    monkeypatch.setenv("COLUMNS", "41")
    stream = io.StringIO()
    progress = TerminalBuildProgress(stream)
    for event in EVENTS:
        progress.show(event)
    progress.close()
    last = re.sub(r"\x1b\[\??\d*[A-Zhl]", "", stream.getvalue().rpartition("[+] Building")[2]).splitlines()
    assert last[0].endswith("s (2/2)")
    assert last[1:4] == [
        " => CACHED [1/3] FROM base          0.0s",
        " => ERROR [2/3] RUN make            1.2s",
        " => WARNING: beware",
    ]
    assert last[4:7] == ["------", " > [2/3] RUN make:", " > line 10 "]
    assert last[-2:] == [" > line 29 ", "------"]
    assert "\x1b[2J" not in stream.getvalue()


def test_rejected_build_draws_nothing() -> None:
    """Nothing is drawn if the build fails before its first event."""
    stream = io.StringIO()
    TerminalBuildProgress(stream).close()
    assert not stream.getvalue()


def test_plain_progress_prints_one_line_per_event() -> None:
    """Without a terminal, the output matches BuildKit's plain progress."""
    assert [plain_line(event) for event in (*EVENTS[:4], *EVENTS[-2:])] == [
        "#1 [1/3] FROM base",
        "#1 CACHED",
        "#2 [2/3] RUN make",
        "#2 0.500 line 0\x1b[2J\x07",
        "WARNING: beware",
        "#2 ERROR: it ended with 2",
    ]
