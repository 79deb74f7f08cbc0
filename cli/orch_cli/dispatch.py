"""Looks up a command in the command table, parses its arguments and prints help."""

from __future__ import annotations

import argparse
import os
from collections.abc import Coroutine, Mapping, Sequence
from importlib import import_module
from typing import Any

from orch_cli.command_table import GROUPS, CommandGroup, Subcommand
from orch_cli.errors import EXIT_ERROR, EXIT_OK, EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.handler import CommandHandler, Parser
from orch_cli.substitutes import SUBSTITUTES
from orch_support.text import did_you_mean

_HELP = ("help", "-h", "--help")


def dispatch(words: Sequence[str], host: str) -> int | Coroutine[Any, Any, int]:
    """Calls the handler of the command in ``words``, or prints help.

    Raises:
        UsageError: the command is unknown or its arguments are invalid.
    """
    if not words or words[0] in _HELP:
        print_help(words[1] if len(words) > 1 and words[1] in GROUPS else None)
        return EXIT_OK if words else EXIT_ERROR
    shortcuts = {
        shortcut: (group_name, name)
        for group_name, group in GROUPS.items()
        for name, command in group.commands.items()
        for shortcut in command.shortcuts
    }
    first, *rest = [*shortcuts.get(words[0], words[:1]), *words[1:]]
    group_name = _canonical_name(first, GROUPS)
    if group_name is None:
        raise _unknown(first, [*GROUPS, *shortcuts, "playground"], "orch")
    group = GROUPS[group_name]
    if group.default and (not rest or rest[0].startswith("--format")):
        rest.insert(0, group.default)
    if not rest or rest[0] in _HELP:
        print_help(group_name)
        return EXIT_OK if rest else EXIT_ERROR
    name = _canonical_name(rest[0], group.commands)
    if name is None:
        raise _unknown(rest[0], list(group.commands), f"orch {group_name}")
    handler, arguments = parse(group_name, name, rest[1:], host)
    return handler.run(arguments)


def _canonical_name(word: str, table: Mapping[str, CommandGroup | Subcommand]) -> str | None:
    return next((name for name, entry in table.items() if word == name or word in entry.aliases), None)


def parse(group_name: str, name: str, words: Sequence[str], host: str) -> tuple[CommandHandler, argparse.Namespace]:
    """Imports a command's handler and parses its arguments.

    Raises:
        UsageError: the arguments are invalid.
    """
    command = GROUPS[group_name].commands[name]
    module, _, attribute = command.handler.partition(":")
    handler: CommandHandler = getattr(import_module(f"orch_cli.commands.{module}"), attribute)
    parser = Parser(prog=f"orch {group_name} {name}", description=command.help, allow_abbrev=False)
    handler.configure(parser)
    arguments = parser.parse_words(list(words), options_first=handler.options_first)
    arguments.host, arguments.command_group = host, group_name
    arguments.stale = os.environ.get("ORCH_STALE", "") not in ("", "0")
    return handler, arguments


def _unknown(word: str, known: list[str], where: str) -> UsageError:
    flag = word.startswith("-")
    prefix = "" if where == "orch" else f"{where}: "  # every error already starts with "orch"
    what = f"{prefix}{'flag' if flag else 'command'} {word!r} is unknown"
    substitute = SUBSTITUTES.get(f"{where} {word}".removeprefix("orch "))
    hint = substitute or did_you_mean(word, known) or f"see `{where} --help`"
    return UsageError(what, "", hint, status=EXIT_UNKNOWN_FLAG if flag else EXIT_ERROR)


def print_help(group_name: str | None = None) -> None:
    """Prints the commands of a group, or the top-level help."""
    if group_name is not None:
        group = GROUPS[group_name]
        commands = {name: command.help for name, command in group.commands.items()}
        lines = [f"Usage: orch {group_name} COMMAND", "", group.help, "", "Commands:", *_entries(commands)]
        lines += ["", f"Run `orch {group_name} COMMAND --help` for more."]
    else:
        common = {
            command.shortcuts[0]: command.help
            for group in GROUPS.values()
            for command in group.commands.values()
            if command.common
        }
        groups = {
            **{name: group.help for name, group in GROUPS.items()},
            "playground": "Run a test cluster on this machine",
        }
        lines = ["Usage: orch [--host HOST|CONTEXT] [--stale] COMMAND", "", "A small cluster orchestrator.", ""]
        lines += ["Common commands:", *_entries(common), "", "Management commands:", *_entries(groups)]
        lines += ["", "Run `orch COMMAND --help` for more. ORCH_HOST selects a manager; ORCH_DEBUG=1 shows tracebacks."]
    print("\n".join(lines))


def _entries(table: Mapping[str, str]) -> list[str]:
    width = max(map(len, table))
    return [f"  {name:<{width}}  {text}" for name, text in table.items()]
