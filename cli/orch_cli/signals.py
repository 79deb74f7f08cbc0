"""Handles signals for the duration of a block."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def handling_signals(call: Callable[[int], object], *numbers: int) -> Iterator[None]:
    """Passes the number of each of these signals to `call` on the event loop. Restores the earlier handlers on exit."""
    loop = asyncio.get_running_loop()
    earlier = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        loop.add_signal_handler(number, call, int(number))
    try:
        yield
    finally:
        for number, handler in earlier.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler)
