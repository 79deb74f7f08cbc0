"""Tracks whether the current call has written to the store."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(slots=True)
class Writes:
    """The write activity of one call."""

    #: Whether any write was committed.
    any: bool = False


_current_writes: ContextVar[Writes | None] = ContextVar("writes", default=None)


@contextmanager
def observed_writes() -> Iterator[Writes]:
    """Tracks the writes of this context and of the asyncio tasks that it spawns."""
    writes = Writes()
    token = _current_writes.set(writes)
    try:
        yield writes
    finally:
        _current_writes.reset(token)


def record_write() -> None:
    """Records a write in the current context."""
    writes = _current_writes.get()
    if writes is not None:
        writes.any = True
