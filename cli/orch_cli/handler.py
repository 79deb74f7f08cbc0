"""The interface that commands implement, and the parser for their arguments."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, NoReturn

from orch_cli.errors import EXIT_ERROR, EXIT_UNKNOWN_FLAG, UsageError
from orch_support.text import parse_boolean


class CommandHandler(NamedTuple):
    """The implementation of a command."""

    #: Adds the command's arguments to a parser.
    configure: Callable[[argparse.ArgumentParser], None]
    #: Runs the command and returns its exit status. The namespace also has ``host`` and ``command_group``.
    run: Callable[[argparse.Namespace], int | Coroutine[Any, Any, int]]
    #: Whether options must precede positional arguments, because later ones belong to another program.
    options_first: bool = False


class Parser(argparse.ArgumentParser):
    """An argument parser that raises `UsageError` with Docker's exit statuses."""

    def parse_words(self, words: list[str], *, options_first: bool) -> argparse.Namespace:
        """Parses arguments. As in Docker, switches take ``=true`` or ``=false``, and values may start with a dash."""
        rest, plain = list(words), []
        switches: dict[str, bool] = {}
        while rest and rest[0] != "--" and (rest[0].startswith("-") or not options_first):
            word = rest.pop(0)
            name, equals, value = word.partition("=")
            action = self._option_string_actions.get(name)
            if action is None and self._starts_with_switch(word):
                rest[:0] = [word[:2], f"-{word[2:]}"]
            elif action is not None and action.const is True:
                try:
                    switches[action.dest] = not equals or parse_boolean(value)
                except ValueError as error:
                    raise UsageError(f"invalid {name}", str(error), status=EXIT_UNKNOWN_FLAG) from error
                plain += [name] if switches[action.dest] else []
            elif action is not None and action.nargs is None and rest and not equals:
                value = rest.pop(0)
                plain += [f"{name}={value}"] if value.startswith("-") and value != "--" else [name, value]
            else:
                plain.append(word)
        arguments = (self.parse_args if options_first else self.parse_intermixed_args)(plain + rest)
        vars(arguments).update(switches)
        return arguments

    def _starts_with_switch(self, word: str) -> bool:
        """Returns whether a word combines short options, as in ``-it``."""
        first = self._option_string_actions.get(word[:2])
        return first is not None and first.nargs == 0 and word[2:3].isalpha()

    def error(self, message: str) -> NoReturn:
        """Raises `UsageError` instead of exiting."""
        unknown_flag = message.startswith("unrecognized arguments: -") or "expected one argument" in message
        raise UsageError(
            f"invalid arguments for `{self.prog}`",
            message,
            f"see `{self.prog} --help`",
            status=EXIT_UNKNOWN_FLAG if unknown_flag else EXIT_ERROR,
        )
