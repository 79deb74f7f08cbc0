"""Tracks whether the API call that is being handled has committed a write to the store."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(slots=True)
class Writes:
    """The flag through which `observed_writes` reports whether a call has written to the store."""

    #: Whether any write was committed.
    any: bool = False


_current_writes: ContextVar[Writes | None] = ContextVar("writes", default=None)


@contextmanager
def observed_writes() -> Iterator[Writes]:
    """Yields a flag that is set when the code inside the context commits a write to the store.

    Writes by the asyncio tasks that this code spawns count too.
    """
    writes = Writes()
    token = _current_writes.set(writes)
    try:
        yield writes
    finally:
        _current_writes.reset(token)


def record_write() -> None:
    """Sets the flag of the enclosing `observed_writes`, if any, to show that a write was committed."""
    writes = _current_writes.get()
    if writes is not None:
        writes.any = True
