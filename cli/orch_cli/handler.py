"""Defines `CommandHandler`, the interface that every command implements.

Only the command modules import this module, so that printing the list of commands does not have to import asyncio.
"""

import argparse
import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from orch_cli.errors import EXIT_ERROR


class CommandHandler(NamedTuple):
    """The implementation of a CLI command: one function that declares its arguments, and one that runs it."""

    #: Adds the command's arguments to a parser.
    configure: Callable[[argparse.ArgumentParser], None]
    #: Runs the command and returns its exit status. The namespace also has ``host``, ``stale`` and ``command_group``.
    run: Callable[[argparse.Namespace], int | Coroutine[Any, Any, int]]
    #: Whether options must precede positional arguments, because later options belong to the command that runs in the
    #: container or on the node.
    options_first: bool = False
    #: The exit status for an error that specifies none. Commands for which 1 is a normal result, such as ``orch plan``,
    #: override it.
    error_status: int = EXIT_ERROR

    def execute(self, arguments: argparse.Namespace) -> int:
        """Runs the command and returns its exit status. An asynchronous command gets a new event loop."""
        result = self.run(arguments)
        return result if isinstance(result, int) else asyncio.run(result)
