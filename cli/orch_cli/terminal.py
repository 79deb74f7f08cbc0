"""Controls the local terminal: raw mode, size, signals and standard input."""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress

from orch_model.services.container_settings import signal_number

if sys.platform != "win32":
    import termios
    import tty

READ_BYTES = 65536
_FORWARDED_SIGNALS = ("SIGINT", "SIGTERM", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2")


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
    """Handles the given signals during the block by calling `call` with the signal's number.

    `call` runs on the event loop. The previous handlers are restored when the block ends.
    """
    loop = asyncio.get_running_loop()
    earlier = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        if sys.platform == "win32":  # The event loop on Windows does not support signal handlers.
            signal.signal(number, lambda received, _: loop.call_soon_threadsafe(call, received))
        else:
            loop.add_signal_handler(number, call, int(number))
    try:
        yield
    finally:
        for number, handler in earlier.items():
            if sys.platform != "win32":
                loop.remove_signal_handler(number)
            signal.signal(number, handler)


def forwarding_signals(call: Callable[[int], None]) -> AbstractContextManager[None]:
    """Returns a context manager that catches signals so that they can be forwarded to a container.

    Within the block, termination and user signals call `call` instead of ending this process. `call` gets the signal's
    number on Linux, even if this machine numbers it differently.
    """
    numbers = {getattr(signal, name): signal_number(name) for name in _FORWARDED_SIGNALS if hasattr(signal, name)}
    return handling_signals(lambda number: call(numbers[number]), *numbers)


async def standard_input() -> AsyncGenerator[bytes]:
    """Yields data from standard input until end of file, without changing the terminal's mode."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()

    def on_ready() -> None:
        # Wake up only once per read. Standard input is shared with the shell and must stay blocking, so a read without
        # data would hang.
        loop.remove_reader(0)
        ready.set()

    # Read in a thread if the event loop cannot watch standard input: epoll rejects regular files, macOS misses their
    # end, and Windows can watch only sockets.
    is_watched = False
    if sys.platform == "linux":
        with suppress(OSError):
            loop.add_reader(0, on_ready)
            is_watched = True
    if not is_watched:
        while data := await _read_in_thread():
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


def _read_in_thread() -> asyncio.Future[bytes]:
    """Reads one chunk of standard input in a daemon thread, and returns a future for the data.

    Unlike with `asyncio.to_thread`, a read that still blocks does not keep the process from exiting.
    """
    result: Future[bytes] = Future()
    result.set_running_or_notify_cancel()

    def read() -> None:
        try:
            result.set_result(os.read(0, READ_BYTES))
        except OSError as error:
            result.set_exception(error)

    threading.Thread(target=read, daemon=True).start()
    return asyncio.wrap_future(result)


def write_output(stdout: bytes, stderr: bytes) -> None:
    """Writes a remote process's output to this process's stdout and stderr, unescaped, and flushes them."""
    for data, stream in ((stdout, sys.stdout), (stderr, sys.stderr)):
        if data:
            stream.buffer.write(data)
            stream.buffer.flush()
