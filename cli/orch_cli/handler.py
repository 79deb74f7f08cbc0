"""The interface that commands implement, and the parser for their arguments."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, NoReturn

from orch_cli.errors import EXIT_ERROR, EXIT_UNKNOWN_FLAG, UsageError


@dataclass(frozen=True, slots=True)
class CommandHandler:
    """The implementation of a command."""

    #: Adds the command's arguments to a parser.
    configure: Callable[[argparse.ArgumentParser], None]
    #: Runs the command and returns its exit status. The namespace also has ``host`` and ``command_group``.
    run: Callable[[argparse.Namespace], int | Coroutine[Any, Any, int]]
    #: Whether options must precede positional arguments, because later ones belong to another program.
    options_first: bool = False


class Parser(argparse.ArgumentParser):
    """An argument parser that raises `UsageError` with Docker's exit statuses."""

    def error(self, message: str) -> NoReturn:
        """Raises `UsageError` instead of exiting."""
        unknown_flag = message.startswith("unrecognized arguments: -") or "expected one argument" in message
        raise UsageError(
            f"invalid arguments for `{self.prog}`",
            message,
            f"see `{self.prog} --help`",
            status=EXIT_UNKNOWN_FLAG if unknown_flag else EXIT_ERROR,
        )
