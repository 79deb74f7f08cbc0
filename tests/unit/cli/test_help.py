"""The help of ``orch``, of its commands and of ``orchd``."""

import argparse
import re
import shlex

import pytest

from orch_agent.daemon.options import option_parser
from orch_cli.command_table import GROUPS
from orch_cli.dispatch import Invocation, describe_commands, dispatch, parse
from orch_cli.help import EXAMPLES, SECTIONS, group_help, subgroups, top_level_help


def help_of(command: str, capsys: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit):
        dispatch([*command.split(), "--help"])
    return capsys.readouterr().out


def test_help_begins_with_a_cluster_and_a_deploy() -> None:
    """A new user first reads the two commands that they need."""
    assert re.findall(r"(?m)^  orch (cluster init|deploy)", top_level_help().partition("Set up:")[0]) == [
        "cluster init",
        "deploy",
    ]


def test_help_shows_every_group_and_shortcut() -> None:
    """Each group is under one heading, and each shortcut is also beside its command."""
    assert sorted(name for names in SECTIONS.values() for name in names if name in GROUPS) == sorted(subgroups())
    words = re.findall(r"[a-z-]+", top_level_help().partition("Set up:")[2])
    for name, group in GROUPS.items():
        for shortcut in (shortcut for command in group.listed.values() for shortcut in command.shortcuts):
            assert shortcut in words
            assert f"orch {shortcut}" in group_help(name)


def test_every_argument_has_a_description() -> None:
    """A default alone is no description, and a flag that is accepted but ignored is hidden."""
    parsers = [option_parser(), *(parser for _, _, parser in describe_commands(shortcuts=False)[1])]
    actions = [(parser.prog, action) for parser in parsers for action in parser._actions]
    unhelpful = re.compile(r"^$|^default:|^ignored|has no effect")
    assert not [(command, action.dest) for command, action in actions if unhelpful.search(action.help or "")]


def test_help_omits_flags_that_are_ignored(capsys: pytest.CaptureFixture[str]) -> None:
    """Scripts that were written for Docker can still pass them."""
    assert "--no-resolve-image" not in help_of("service update", capsys)
    assert parse("service", "update", ["--no-resolve-image", "web"], "").arguments.no_resolve_image


@pytest.mark.parametrize("command", ["service create", "service update", "task run"])
def test_long_lists_of_flags_have_headings(command: str) -> None:
    """No heading has more flags than fit on a screen."""
    [parser] = [parser for *names, parser in describe_commands(shortcuts=False)[1] if " ".join(names) == command]
    for group in parser._action_groups:
        assert sum(action.help != argparse.SUPPRESS for action in group._group_actions) <= 20, group.title


@pytest.mark.parametrize("command", EXAMPLES)
def test_examples_are_valid(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Each example is in its command's help, runs that command, and has valid arguments."""
    group, name = command.split()
    shown = help_of(command, capsys)
    for example in EXAMPLES[command].values():
        assert f"\n  {example}\n" in shown
        words = shlex.split(example.rpartition("| ")[2])[1:]
        assert isinstance(dispatch(words), Invocation)
        assert words[:2] == [group, name] or words[0] in GROUPS[group].commands[name].shortcuts


def test_the_daily_commands_have_examples() -> None:
    """So do enough others to make twenty."""
    daily = {name for names in SECTIONS.values() for name in names}
    for group_name, group in GROUPS.items():
        for name, command in group.commands.items():
            assert daily.isdisjoint(command.shortcuts) or f"{group_name} {name}" in EXAMPLES
    assert len(EXAMPLES) >= 20
