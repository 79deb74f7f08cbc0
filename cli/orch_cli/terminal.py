"""Controls the local terminal: raw mode, size, signals and standard input."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import termios
import tty
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

READ_BYTES = 65536
_FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


@contextmanager
def raw_terminal(descriptor: int) -> Iterator[None]:
    """Puts the terminal in raw mode and restores its settings on exit."""
    before = termios.tcgetattr(descriptor)
    tty.setraw(descriptor, termios.TCSANOW)
    try:
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSANOW, before)


def terminal_size() -> tuple[int, int]:
    """Returns the rows and columns of the terminal, or zeros if there is none."""
    for descriptor in (0, 1, 2):
        try:
            size = os.get_terminal_size(descriptor)
        except OSError:
            continue
        return size.lines, size.columns
    return 0, 0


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


def forwarding_signals(call: Callable[[int], None]) -> AbstractContextManager[None]:
    """Passes termination and user signals to ``call`` instead of exiting."""
    return handling_signals(call, *_FORWARDED_SIGNALS)


async def standard_input() -> AsyncGenerator[bytes]:
    """Yields data from standard input until end of file, without changing the terminal's mode."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()

    def on_ready() -> None:
        # Wake once per read. Standard input is shared with the shell and stays blocking, so an extra read would hang.
        loop.remove_reader(0)
        ready.set()

    try:
        loop.add_reader(0, on_ready)
    except OSError:
        # epoll does not support regular files, which are always ready.
        while data := await asyncio.to_thread(os.read, 0, READ_BYTES):
            yield data
        return
    try:
        while True:
            await ready.wait()
            ready.clear()
            data = os.read(0, READ_BYTES)
            if not data:
                return
            loop.add_reader(0, on_ready)
            yield data
    finally:
        loop.remove_reader(0)


def write_output(stdout: bytes, stderr: bytes) -> None:
    """Writes and flushes a process's output."""
    for data, stream in ((stdout, sys.stdout), (stderr, sys.stderr)):
        if data:
            stream.buffer.write(data)
            stream.buffer.flush()
