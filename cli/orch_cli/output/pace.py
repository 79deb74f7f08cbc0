"""The rate limit for progress lines when the output is not a terminal, as in a CI log."""

from typing import Final

#: Work that takes less than this many seconds gets no line of progress.
FIRST_LINE_S: Final = 10.0
#: Longer work gets a line at least this often, because CI systems kill jobs that print nothing.
HEARTBEAT_INTERVAL_S: Final = 60.0


def next_line_s(last_line_s: float) -> float:
    """Returns when the next progress line is due, given when the last line was printed.

    Both are in seconds since the work began. The intervals double, up to `HEARTBEAT_INTERVAL_S`.
    """
    return last_line_s + min(max(last_line_s, FIRST_LINE_S), HEARTBEAT_INTERVAL_S)
