"""Generates docs/reference/commands/ from the help of ``orch`` and ``orchd``.

Usage: ``python tools/command_pages.py [--check]``. With ``--check``, nothing is written, and the exit status
is 1 if a page is out of date.
"""

import argparse
import os
import re
import sys
from pathlib import Path

from orch_agent.daemon.options import option_parser
from orch_cli.command_table import GROUPS
from orch_cli.dispatch import describe_commands
from orch_cli.help import SECTIONS, example_lines
from orch_cli.parser import global_parser

DIRECTORY = Path(__file__).resolve().parents[1] / "docs/reference/commands"
NOTICE = "Generated from `--help` by `python tools/command_pages.py`; do not edit it manually."
_INTRODUCTION = """\
[The command line](../cli.md) explains what the commands have in common: contexts, exit statuses, formats and filters.
The options of the node daemon are under [orchd](orchd.md)."""
#: The headings that argparse gives to arguments outside any group.
_HEADINGS = {"positional arguments": "arguments"}


def _escape(text: str) -> str:
    """Converts help to Markdown, in which only the spans between backticks keep their meaning."""
    parts = text.split("`")
    parts[::2] = [re.sub(r"([*\[\]\\])", r"\\\1", part).replace("<", "&lt;") for part in parts[::2]]
    return "`".join(parts)


def _value(action: argparse.Action) -> str:
    """Returns the placeholder for an argument's value."""
    if action.metavar:
        return str(action.metavar)
    return "|".join(map(str, action.choices)) if action.choices else action.dest.upper()


def _entry(action: argparse.Action) -> str:
    words = [", ".join(action.option_strings), "" if action.nargs == 0 else _value(action)]
    return f"- `{' '.join(words).strip()}`: {_escape((action.help or '') % vars(action))}"


def _sections(parser: argparse.ArgumentParser) -> dict[str, list[argparse.Action]]:
    """Returns the arguments that help shows, by heading."""
    sections = {}
    for group in parser._action_groups:  # noqa: SLF001 - argparse has no public list of arguments
        actions = group._group_actions  # noqa: SLF001
        if shown := [action for action in actions if action.help != argparse.SUPPRESS and action.dest != "help"]:
            sections[_HEADINGS.get(str(group.title), str(group.title))] = shown
    return sections


def _arguments(parser: argparse.ArgumentParser) -> list[str]:
    paragraphs = []
    for heading, actions in _sections(parser).items():
        paragraphs += [f"**{heading[0].upper()}{heading[1:]}**", "\n".join(map(_entry, actions))]
    return [*paragraphs, _escape(parser.epilog)] if parser.epilog else paragraphs


def _usage(name: str, parser: argparse.ArgumentParser) -> str:
    """Returns a usage line. That of argparse lists every flag, and depends on the terminal and on Python's version."""
    sections = _sections(parser)
    positional = sections.pop("arguments", [])
    forms = {"?": "[{}]", "*": "[{} ...]", "+": "{} ...", argparse.REMAINDER: "[{} ...]"}
    words = [forms.get(str(action.nargs), "{}").format(_value(action)) for action in positional]
    options = ["[OPTIONS]"] if sections else []
    return f"```text\n{' '.join([name, *options, *words])}\n```"


def _command(group: str, name: str, parser: argparse.ArgumentParser) -> list[str]:
    command = GROUPS[group].commands[name]
    summary = f"{_escape(command.help)}."
    if others := [*command.shortcuts, *(f"{group} {alias}" for alias in command.aliases)]:
        summary += f" Also available as {', '.join(f'`orch {other}`' for other in others)}."
    paragraphs = [f"## orch {group} {name}", summary, _usage(f"orch {group} {name}", parser), *_arguments(parser)]
    if examples := example_lines(f"{group} {name}"):
        paragraphs += ["**Examples**", "\n".join(["```sh", *examples, "```"])]
    return paragraphs


def _index() -> list[str]:
    paragraphs = ["# Commands", NOTICE, _INTRODUCTION]
    for heading, names in SECTIONS.items():
        entries = [f"- [orch {name}]({name}.md): {_escape(GROUPS[name].help)}" for name in names if name in GROUPS]
        paragraphs += [f"## {heading}", "\n".join(entries)]
    shortcuts = [
        f"- `orch {shortcut}`: [orch {group} {name}]({group.split()[0]}.md#orch-{group.replace(' ', '-')}-{name})"
        for group in GROUPS
        for name, command in GROUPS[group].listed.items()
        for shortcut in command.shortcuts
    ]
    paragraphs += ["## Shortcuts", "\n".join(sorted(shortcuts))]
    options = "\n".join(map(_entry, _sections(global_parser())["options"]))
    return [*paragraphs, "## Global options", "These precede the command.", options]


def pages() -> dict[str, str]:
    """Returns the Markdown of each page by its file name. A group within a group is on the page of the outer one."""
    daemon = option_parser()
    found = {
        "README": _index(),
        "orchd": ["# orchd", NOTICE, str(daemon.description), _usage("orchd", daemon), *_arguments(daemon)],
    }
    for group, name, parser in describe_commands(shortcuts=False)[1]:
        page = group.split()[0]
        paragraphs = found.setdefault(page, [f"# orch {page}", NOTICE, f"{_escape(GROUPS[page].help)}."])
        paragraphs += _command(group, name, parser)
    return {f"{page}.md": "\n\n".join(paragraphs) + "\n" for page, paragraphs in found.items()}


def main() -> None:
    """Writes the pages, or verifies them with --check."""
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(f"command_pages: unknown arguments {sys.argv[1:]}: the only option is --check")
    for variable in [name for name in os.environ if name.startswith("ORCH")]:
        del os.environ[variable]  # they would change the defaults that help shows
    generated = pages()
    existing = {path.name: path.read_text("utf-8") for path in DIRECTORY.glob("*.md")}
    if sys.argv[1:] == ["--check"]:
        if existing != generated:
            sys.exit("command_pages: docs/reference/commands/ is out of date; run python tools/command_pages.py")
        return
    DIRECTORY.mkdir(exist_ok=True)
    for name in existing.keys() - generated.keys():
        (DIRECTORY / name).unlink()
    for name, text in generated.items():
        (DIRECTORY / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
