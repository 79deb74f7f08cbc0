"""How often progress is worth a line when the output is not a terminal."""

from __future__ import annotations

from typing import Final

#: Work that takes less than this many seconds gets no line of progress.
FIRST_LINE_S: Final = 10.0
#: Longer work gets one at least this often, because CI systems end silent jobs.
SIGN_OF_LIFE_S: Final = 60.0


def next_line_s(last_line_s: float) -> float:
    """Returns when the next line is due, in seconds since the start. The pauses double up to their limit."""
    return last_line_s + min(max(last_line_s, FIRST_LINE_S), SIGN_OF_LIFE_S)
