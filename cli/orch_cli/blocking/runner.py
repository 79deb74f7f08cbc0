"""Runs the coroutine of a command without an event loop."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import closing
from contextvars import ContextVar
from typing import Any, Final

#: Whether the current command runs without an event loop and must therefore make blocking calls.
BLOCKING: Final = ContextVar("blocking", default=False)


def run_blocking(command: Coroutine[Any, Any, int]) -> int:
    """Runs a command that awaits nothing but unary reads on local sockets, and returns its exit status."""
    token = BLOCKING.set(True)
    try:
        with closing(command):
            command.send(None)
    except StopIteration as finished:
        return int(finished.value)
    finally:
        BLOCKING.reset(token)
    raise AssertionError("a command in READ_VERBS must not need an event loop")
