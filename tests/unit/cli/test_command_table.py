"""Looking up commands by alias and shortcut."""

import pytest

from orch_cli.command_table import GROUPS
from orch_cli.dispatch import Invocation, dispatch
from orch_cli.main import main
from orch_proto.version import VERSION


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("up", "stack deploy"),
        ("stack remove", "stack rm"),
        ("down", "stack down"),
        ("ls", "stack ls"),
        ("scale", "service scale"),
        ("rollback", "rollout undo"),
        ("user add", "user create"),
        ("notify add", "notify create"),
        ("dns-zone add", "dns-zone create"),
        ("pause", "task pause"),
        ("container list", "task ls"),
        ("swarm init", "cluster init"),
        ("doctor --format json", "doctor all"),
    ],
)
def test_alternative_names(words: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Shortcuts, aliases and default commands resolve to the command, whose help calls it as the user did."""
    with pytest.raises(SystemExit):
        dispatch([*words.split(), "--help"])
    group, name = expected.split()
    shown = capsys.readouterr().out
    assert GROUPS[group].commands[name].help in shown
    assert shown.startswith(f"usage: orch {words.partition(' --')[0]} [-h]")


def test_help_has_no_colours(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Help is plain text on every version of Python."""
    monkeypatch.setenv("PYTHON_COLORS", "1")
    with pytest.raises(SystemExit):
        main(["service", "rm", "--help"])
    assert capsys.readouterr().out.startswith("usage: orch service rm")


def test_top_level_names_are_unique() -> None:
    """No shortcut or alias hides a group or another shortcut."""
    names = list(GROUPS)
    for group in GROUPS.values():
        names += [*group.aliases, *(name for command in group.commands.values() for name in command.shortcuts)]
        names += [name for command in group.commands.values() for name in command.hidden_shortcuts]
    assert len(names) == len(set(names))


def arguments_of(line: str) -> dict[str, object]:
    found = dispatch(line.split())
    assert isinstance(found, Invocation)
    return vars(found.arguments)


@pytest.mark.parametrize("options", ["-H one", "--host one", "--host=one", "-H two -H one"])
def test_global_options_end_at_the_command(options: str) -> None:
    """Later words belong to the command, even if they look like global options."""
    arguments = arguments_of(f"{options} exec web grep -v --host -- -H")
    assert (arguments["host"], arguments["command"]) == ("one", ["grep", "-v", "--host", "--", "-H"])


def test_stale_applies_to_one_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """--stale does not outlast its command, and ORCH_STALE is its default."""
    monkeypatch.delenv("ORCH_STALE", raising=False)
    assert [arguments_of(line)["stale"] for line in ("--stale node ls", "node ls")] == [True, False]
    monkeypatch.setenv("ORCH_STALE", "1")
    assert arguments_of("node ls")["stale"]


def test_playground_exec_passes_its_command_unchanged() -> None:
    """Only the first pair of hyphens is removed."""
    arguments = arguments_of("playground exec --name other 1 -- env --name x -- ls")
    assert (arguments["name"], arguments["command"]) == ("other", ["env", "--name", "x", "--", "ls"])


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("--version", 0, f"orch {VERSION}\n"),
        ("--help stack", 0, "Usage: orch stack COMMAND"),
        ("--frobnicate service ls", 125, "flag '--frobnicate' is unknown"),
        ("--host", 125, "expected one argument"),
        ("playground", 1, "Usage: orch playground COMMAND"),
        ("playground statsu", 1, "status"),
        ("playground up --frobnicate", 125, "see `orch playground up --help`"),
        ("-H one playground status", 1, "--host cannot be used with playground"),
    ],
)
def test_help_and_errors(line: str, status: int, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Global options and the playground's commands report like every other command."""
    assert main(line.split()) == status
    assert text in "".join(capsys.readouterr())


def test_help_describes_a_shortcut_without_running_it(capsys: pytest.CaptureFixture[str]) -> None:
    """``orch help run`` shows the same as ``orch run --help``, whatever follows."""
    with pytest.raises(SystemExit, match="0"):
        main(["help", "run", "busybox"])
    assert "usage: orch run" in capsys.readouterr().out
