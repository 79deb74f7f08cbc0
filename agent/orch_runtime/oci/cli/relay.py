"""Relays data between the user's terminal and a container's."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import termios
import tty

_CHUNK_BYTES = 65536


def _copy_size(master: int) -> None:
    try:
        size = fcntl.ioctl(0, termios.TIOCGWINSZ, bytes(8))
        fcntl.ioctl(master, termios.TIOCSWINSZ, size)
    except OSError:
        return


def _write_all(fd: int, data: bytes) -> None:
    while data:
        data = data[os.write(fd, data) :]


def relay_terminal(master: int) -> None:
    """Copies data between the standard streams and a terminal until the terminal closes."""
    before = None
    if os.isatty(0):
        before = termios.tcgetattr(0)
        tty.setraw(0)
        _copy_size(master)
        signal.signal(signal.SIGWINCH, lambda *_: _copy_size(master))
    sources = [master, 0]
    try:
        while True:
            readable, _, _ = select.select(sources, [], [])
            if master in readable:
                try:
                    data = os.read(master, _CHUNK_BYTES)
                except OSError:
                    return
                if not data:
                    return
                _write_all(1, data)
            if 0 in readable:
                data = os.read(0, _CHUNK_BYTES)
                if data:
                    _write_all(master, data)
                else:
                    sources.remove(0)
    finally:
        if before is not None:
            termios.tcsetattr(0, termios.TCSADRAIN, before)
        os.close(master)
