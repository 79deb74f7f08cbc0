"""Looks up a command in the command table, parses its arguments and prints help."""

import argparse
import re
from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from orch_cli.command_table import GROUPS, CommandGroup, Subcommand
from orch_cli.errors import EXIT_ERROR, EXIT_OK, NEXT_LINE, UsageError
from orch_cli.help import group_help, subgroups, top_level_help
from orch_cli.parser import Parser, global_parser, parse_global_options
from orch_cli.suggestions import reordered, split_compose, unknown_command
from orch_proto.version import VERSION

if TYPE_CHECKING:
    from orch_cli.handler import CommandHandler

_HELP = ("help", "-h", "--help")
#: The group and the command that each shortcut stands for.
_SHORTCUTS = {
    shortcut: (group_name, name)
    for group_name, group in GROUPS.items()
    for name, command in group.commands.items()
    for shortcut in (*command.shortcuts, *command.hidden_shortcuts)
}
#: A command that advice quotes. The groups are its name and the arguments that follow, if any.
_QUOTED_COMMAND = re.compile(r"`orch ([a-z][a-z-]*(?: [a-z][a-z-]*)*)([^`]*)`")


class Invocation(NamedTuple):
    """A command that is ready to run: its handler and its parsed arguments."""

    handler: CommandHandler
    arguments: argparse.Namespace


def dispatch(line: Sequence[str]) -> Invocation | int:
    """Parses a whole command line, and returns the command to run.

    If the line asks for help or the version, or names no command, the text is printed and an exit status is returned
    instead.

    Raises:
        UsageError: the command is unknown or its arguments are invalid.
    """
    options, words = parse_global_options(list(line))
    if options.version:
        print(f"orch {VERSION}")
        return EXIT_OK
    if options.help:
        words.insert(0, "help")
    if not words:
        print(top_level_help())
        return EXIT_ERROR
    if words[0] != "help":
        return _find_command(words, options)
    topic = list(takewhile(lambda word: not word.startswith("-"), words[1:]))
    if not topic or topic[0] == "help":
        print(top_level_help())
        return EXIT_OK
    # After a shortcut such as `run`, further words are arguments, and --help behind them would go to the container.
    return _find_command([*(topic[:1] if topic[0] in _SHORTCUTS else topic[:2]), "--help"], options)


def _find_command(words: list[str], options: argparse.Namespace) -> Invocation | int:
    first, *rest = words
    if first in _SHORTCUTS:
        first, second = _SHORTCUTS[first]
        rest.insert(0, second)
    group_name = _canonical_name(first, GROUPS)
    if group_name is None:
        raise _with_details(unknown_command("", words, [*subgroups(), *_SHORTCUTS]), words)
    if rest and rest[0] in subgroups(group_name):
        group_name = f"{group_name} {rest.pop(0)}"
    group = GROUPS[group_name]
    omits_command = not rest or rest[0].startswith("--format")
    if group.default and omits_command:
        rest.insert(0, group.default)
    if not rest or rest[0] in _HELP:
        print(group_help(group_name))
        return EXIT_OK if rest else EXIT_ERROR
    name = _canonical_name(rest[0], group.commands)
    if name is None:
        raise _with_details(unknown_command(group_name, rest, [*group.listed, *subgroups(group_name)]), rest)
    arguments = rest[1:]
    typed = " ".join(words[: len(words) - len(arguments)])
    try:
        return parse(group_name, name, arguments, options.host, stale=options.stale, typed=typed)
    except UsageError as error:
        if words[0] == "ls":  # The user may have swapped the words, as in `orch ls nodes`.
            error.advice = reordered(words) or error.advice
        error.advice = _QUOTED_COMMAND.sub(_with_arguments, error.advice)
        raise


def _with_details(error: UsageError, words: Sequence[str]) -> UsageError:
    """Completes the advice for an unknown command, so that the user's next attempt works, and returns the error.

    The suggested commands get their arguments. If `words` has flags that the first suggested command lacks, a line for
    each flag says what to use instead.
    """
    first = _QUOTED_COMMAND.search(error.advice)
    parser = _parser_named(first[1]) if first else None
    if words[0] == "compose":
        _, words = split_compose(words)
    if parser:
        replacements = dict(map(parser.replacement, takewhile(lambda word: word != "--", words[1:])))
        for flag, advice in replacements.items():
            if advice and advice not in error.advice:
                error.advice += f"{NEXT_LINE}{flag}: {advice}"
    error.advice = _QUOTED_COMMAND.sub(_with_arguments, error.advice)
    return error


def _with_arguments(quoted: re.Match[str]) -> str:
    """Adds the arguments to a command that is quoted without any."""
    parser = None if quoted[2] else _parser_named(quoted[1])
    return f"`{parser.synopsis()}`" if parser else quoted[0]


def _parser_named(spelling: str) -> Parser | None:
    """Returns the parser of a shortcut or of a command such as ``secret create``, or None if there is none."""
    group_name, _, name = spelling.rpartition(" ")
    group_name, name = _SHORTCUTS.get(spelling, (group_name, name))
    if group_name not in GROUPS or name not in GROUPS[group_name].commands:
        return None
    return _make_parser(group_name, name, spelling)


def _make_parser(group_name: str, name: str, typed: str) -> Parser:
    command = GROUPS[group_name].commands[name]
    parser = Parser(f"{group_name} {name}", prog=f"orch {typed}", description=command.help, allow_abbrev=False)
    _load_handler(command).configure(parser)
    return parser


def _canonical_name(word: str, table: Mapping[str, CommandGroup | Subcommand]) -> str | None:
    return next((name for name, entry in table.items() if word == name or word in entry.aliases), None)


def parse(
    group_name: str, name: str, words: Sequence[str], host: str, *, stale: bool = False, typed: str = ""
) -> Invocation:
    """Imports a command's handler, parses its arguments, and returns both as an `Invocation`.

    `typed` is the command's name as the user typed it, such as a shortcut. If it is given, help and error messages use
    that name.

    Raises:
        UsageError: the arguments are invalid.
    """
    handler = _load_handler(GROUPS[group_name].commands[name])
    parser = _make_parser(group_name, name, typed or f"{group_name} {name}")
    try:
        arguments = parser.parse_words(list(words), options_first=handler.options_first)
    except UsageError as error:
        if error.status == EXIT_ERROR:
            error.status = handler.error_status
        raise
    arguments.host = host
    arguments.stale = stale
    arguments.command_group = group_name
    return Invocation(handler, arguments)


def _load_handler(command: Subcommand) -> CommandHandler:
    module, _, attribute = command.handler.partition(":")
    handler: CommandHandler = getattr(import_module(f"orch_cli.commands.{module}"), attribute)
    return handler


def describe_commands(*, shortcuts: bool) -> tuple[Parser, list[tuple[str, str, Parser]]]:
    """Builds one argparse tree with all commands, for the completion scripts and the command reference.

    This imports the module of every command.

    Args:
        shortcuts: whether to add the shortcuts as commands of their own.

    Returns:
        The root parser, and a (group, name, parser) tuple for each command.
    """
    root = global_parser()
    leaves = []
    groups = root.add_subparsers(title="commands", metavar="COMMAND")
    subparsers = {"": groups}
    for group_name, group in GROUPS.items():
        outer, _, word = group_name.rpartition(" ")
        parent = subparsers[outer].add_parser(word, aliases=group.aliases, help=group.help)
        commands = parent.add_subparsers(metavar="COMMAND")
        subparsers[group_name] = commands
        for name, command in group.listed.items():
            parsers = [commands.add_parser(name, aliases=command.aliases, help=command.help)]
            if shortcuts:
                parsers += [groups.add_parser(shortcut, help=command.help) for shortcut in command.shortcuts]
            for parser in parsers:
                _load_handler(command).configure(parser)
                leaves.append((group_name, name, parser))
    return root, leaves
