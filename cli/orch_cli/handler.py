"""The interface that commands implement.

Only commands import this module, so that listing them does not pay for importing asyncio.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from orch_cli.errors import EXIT_ERROR


class CommandHandler(NamedTuple):
    """The implementation of a command."""

    #: Adds the command's arguments to a parser.
    configure: Callable[[argparse.ArgumentParser], None]
    #: Runs the command and returns its exit status. The namespace also has ``host``, ``stale`` and ``command_group``.
    run: Callable[[argparse.Namespace], int | Coroutine[Any, Any, int]]
    #: Whether options must precede positional arguments, because later ones belong to another program.
    options_first: bool = False
    #: The exit status of an error that has none of its own. A command for which 1 is an answer needs another.
    error_status: int = EXIT_ERROR

    def execute(self, arguments: argparse.Namespace) -> int:
        """Runs the command to its end, on a new event loop if it needs one."""
        result = self.run(arguments)
        return result if isinstance(result, int) else asyncio.run(result)
