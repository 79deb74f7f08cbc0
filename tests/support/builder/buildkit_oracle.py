"""Runs BuildKit's Dockerfile parser, wrapped by the `dockerfile` package, in a separate process.

The wrapper corrupts memory after tens of thousands of calls, so the process is replaced regularly.
"""

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

lazy import dockerfile  # only needed in the child process

_CALLS_PER_PROCESS = 1000


class Command(NamedTuple):
    """One instruction as BuildKit reads it."""

    cmd: str
    start_line: int
    json: bool
    flags: tuple[str, ...]
    value: tuple[str, ...]


def _parse(text: str) -> list[Command]:
    return [
        Command(str(item.cmd), int(item.start_line), bool(item.json), tuple(item.flags), tuple(item.value))
        for item in dockerfile.parse_string(text)
    ]


class Oracle:
    """A client of the parser process."""

    def __init__(self, pool: ProcessPoolExecutor) -> None:
        self._pool = pool

    def parse(self, text: str) -> list[Command]:
        """Returns the instructions of a Dockerfile."""
        return self._pool.submit(_parse, text).result(timeout=30)


@contextmanager
def oracle() -> Iterator[Oracle]:
    """Yields an oracle and stops its process afterwards."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, mp_context=context, max_tasks_per_child=_CALLS_PER_PROCESS) as pool:
        yield Oracle(pool)
