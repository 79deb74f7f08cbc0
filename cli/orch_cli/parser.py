"""The CLI's argparse subclass, and the global options that precede every command."""

import argparse
import os
import re
from typing import Any, Final, NoReturn, override

from orch_cli.errors import EXIT_ERROR, EXIT_UNKNOWN_FLAG, NEXT_LINE, UsageError
from orch_cli.help import EXAMPLES, example_lines
from orch_cli.suggestions import flag_advice, without_kind
from orch_support.text import parse_boolean

#: How a synopsis shows a positional argument, by its ``nargs``.
_SHAPES: Final[dict[object, str]] = {"?": "[{}]", "*": "[{}...]", "+": "{}...", argparse.REMAINDER: "[{}...]"}


class Parser(argparse.ArgumentParser):
    """An argument parser that raises `UsageError` with Docker's exit statuses."""

    def __init__(self, command: str = "", **options: Any) -> None:
        super().__init__(**options)
        #: The canonical group and name of the command, such as ``stack deploy``.
        self._command = command
        #: The result of `synopsis`, saved before parsing, during which argparse changes the arguments' declarations.
        self._synopsis = ""
        self.color = False  # argparse colours help, and `EscapingStream` would show the sequences as text

    def parse_words(self, words: list[str], *, options_first: bool) -> argparse.Namespace:
        """Parses a command's arguments, accepting Docker's syntax where argparse does not.

        Boolean flags take ``=true`` or ``=false``, and option values may start with a dash. With `options_first`,
        options are parsed only up to the first positional argument.
        """
        rest = list(words)
        plain = []
        switches: dict[str, bool] = {}
        while rest and rest[0] != "--":
            if options_first and not rest[0].startswith("-"):
                break  # Any later option belongs to the command that the user wants to run.
            word = rest.pop(0)
            name, equals, value = word.partition("=")
            action = self._option_string_actions.get(name)
            value_follows = bool(rest) and not equals
            if action is None and self._starts_with_switch(word):
                rest[:0] = [word[:2], f"-{word[2:]}"]  # -it becomes -i -t
            elif action is None:
                self._refuse_replaced_flag(word)
                plain.append(word)
            elif action.const is True:  # a switch
                try:
                    switches[action.dest] = not equals or parse_boolean(value)
                except ValueError as error:
                    raise UsageError(f"invalid {name}", str(error), status=EXIT_UNKNOWN_FLAG) from error
                if switches[action.dest]:
                    plain.append(name)
            elif action.nargs is None and value_follows:
                value = rest.pop(0)
                # argparse would mistake a separate value that starts with a dash for another option.
                plain += [f"{name}={value}"] if value.startswith("-") and value != "--" else [name, value]
            else:
                plain.append(word)
        parse = self.parse_args if options_first else self.parse_intermixed_args
        self._synopsis = self.synopsis()
        arguments = parse(plain + rest)
        vars(arguments).update(switches)
        self._remove_kinds(arguments)
        return arguments

    def _remove_kinds(self, arguments: argparse.Namespace) -> None:
        """Replaces kubectl's KIND/NAME by NAME in the positional arguments that take an object of that kind."""
        for action in self._positional_actions():
            groups = re.split("[|=]", str(action.metavar).lower())
            value = getattr(arguments, action.dest)
            if "file" in groups or "image" in groups:  # A path or an image may look the same, as in deploy/shop.yml.
                continue
            if isinstance(value, str):
                setattr(arguments, action.dest, without_kind(value, groups))
            elif isinstance(value, list):
                setattr(arguments, action.dest, [without_kind(each, groups) for each in value])

    def _positional_actions(self) -> list[argparse.Action]:
        return [action for action in self._actions if not action.option_strings]

    def replacement(self, word: str) -> tuple[str, str]:
        """Returns the flag in a word such as ``--output=json`` or ``-ojson``, and what to use instead of that flag.

        The advice is empty if the word is no flag, the command has the flag, or no replacement is known.
        """
        flag = word.partition("=")[0] if word.startswith("--") else word[:2]
        if not flag.startswith("-") or flag in self._option_string_actions:
            return flag, ""
        filters = [f"{key}=" for key in self.get_default("filter_keys") or ()]
        names = [name for action in self._positional_actions() for name in str(action.metavar).split("|")]
        return flag, flag_advice(self._command, flag, {*self._option_string_actions, *filters, *names})

    def _refuse_replaced_flag(self, word: str) -> None:
        """Raises `UsageError` with advice if a word is a flag that was renamed or comes from another tool."""
        flag, advice = self.replacement(word)
        if advice:
            raise UsageError(f"`{self.prog}` has no flag {flag}", "", advice, status=EXIT_UNKNOWN_FLAG)

    def synopsis(self) -> str:
        """Returns the command with its required options and its arguments, as in ``orch secret create NAME [FILE]``."""
        return self._synopsis or " ".join([self.prog, *self._argument_words()])

    def _argument_words(self) -> list[str]:
        required = [action for action in self._actions if action.option_strings and action.required]
        words = [f"{action.option_strings[-1]} {action.metavar or action.dest.upper()}" for action in required]
        return words + [_SHAPES.get(action.nargs, "{}").format(action.metavar) for action in self._positional_actions()]

    def _starts_with_switch(self, word: str) -> bool:
        """Returns whether a word combines short options, as in ``-it``."""
        first = self._option_string_actions.get(word[:2])
        return first is not None and first.nargs == 0 and word[2:3].isalpha()

    @override
    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        """Returns the help, followed by the command's examples. They are not wrapped, so that they can be pasted."""
        examples = "".join(f"  {line}\n" for line in example_lines(self._command))
        return super().format_help(formatter) + (f"\nexamples:\n{examples}" if examples else "")

    @override
    def error(self, message: str) -> NoReturn:
        """Raises `UsageError` for a parse error, instead of exiting as argparse does."""
        lines = [f"usage: {self.synopsis()}"] if self._command else []
        lines += [f"example: {example}" for example in EXAMPLES.get(self._command, {}).values()][:1]
        lines.append(f"see `{self.prog} --help` for the options")
        raise UsageError(
            f"invalid arguments for `{self.prog}`",
            message,
            NEXT_LINE.join(lines),
            status=EXIT_UNKNOWN_FLAG if _is_about_a_flag(message) else EXIT_ERROR,
        )


def _is_about_a_flag(message: str) -> bool:
    """Returns whether an argparse error message is about an unknown flag or a flag's missing value.

    It has to match the message, because argparse reports its errors only as text.
    """
    return message.startswith("unrecognized arguments: -") or "expected one argument" in message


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
        help="show what one manager last knew, which may be out of date; works even if most managers are down",
    )
    parser.add_argument("-v", "--version", action="store_true", help="show the client version")
    parser.add_argument("-h", "--help", action="store_true", help="list the commands")
    return parser


def parse_global_options(words: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Parses the global options, such as ``--host``, and returns (options, remaining words).

    Any unknown flags come first in the remaining words.

    Raises:
        UsageError: an option lacks its value.
    """
    parser = global_parser()
    parser.add_argument("words", nargs=argparse.REMAINDER)
    options, unknown = parser.parse_known_args(words)
    return options, [*unknown, *options.words]
