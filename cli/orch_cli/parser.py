"""The parser for arguments, and the options that precede every command."""

from __future__ import annotations

import argparse
import os
from typing import Any, NoReturn

from orch_cli.errors import EXIT_ERROR, EXIT_UNKNOWN_FLAG, UsageError
from orch_support.text import parse_boolean


class Parser(argparse.ArgumentParser):
    """An argument parser that raises `UsageError` with Docker's exit statuses."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.color = False  # Python 3.14 colours help, and `EscapingStream` would show the sequences as text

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


def global_parser() -> Parser:
    """Returns a parser for the options that precede the command."""
    parser = Parser(prog="orch", description="An orchestrator for small clusters.", add_help=False, allow_abbrev=False)
    parser.add_argument(
        "-H",
        "--host",
        default="",
        metavar="HOST|CONTEXT",
        help="the manager to use: unix:///PATH, ssh://USER@HOST, tcp://HOST:PORT or the name of a context",
    )
    parser.add_argument(
        "--stale",
        action="store_true",
        default=os.environ.get("ORCH_STALE", "") not in ("", "0"),
        help="read a manager's local state, even without a leader",
    )
    parser.add_argument("-v", "--version", action="store_true", help="show the client version")
    parser.add_argument("-h", "--help", action="store_true", help="list the commands")
    return parser


def parse_global_options(words: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Returns the global options and the remaining words, which start with any unknown flags.

    Raises:
        UsageError: an option lacks its value.
    """
    parser = global_parser()
    parser.add_argument("words", nargs=argparse.REMAINDER)
    options, unknown = parser.parse_known_args(words)
    return options, [*unknown, *options.words]
