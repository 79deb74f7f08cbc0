"""Counts work instead of timing it, so that a test can compare two cluster sizes on a busy machine."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def lines_run(package: str = "orch") -> Iterator[Counter[str]]:
    """Counts the lines that this thread runs in modules whose name starts with `package`, by function.

    Every iteration of a loop or comprehension counts, so any scan shows. Virtual time runs all work in one thread.
    """
    counts: Counter[str] = Counter()

    def enter(frame: FrameType, _event: str, _argument: object) -> Callable[..., object] | None:
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(package):
            return None
        name = f"{module}:{frame.f_code.co_qualname}"

        def count(_frame: FrameType, _event: str, _argument: object) -> Callable[..., object]:
            counts[name] += 1
            return count

        return count

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield counts
    finally:
        sys.settrace(before)


def assert_no_growth(small: Counter[str], large: Counter[str], *, factor: float = 1.3) -> None:
    """Fails, and names the functions at fault, if the same change took much more work in the larger cluster."""
    assert small.total(), "nothing was counted"
    assert large.total() <= factor * small.total(), (
        f"{small.total()} lines grew to {large.total()}, most of all in {(large - small).most_common(5)}"
    )
