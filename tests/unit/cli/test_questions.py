"""Questions, and ``--yes``."""

import io
import sys
from pathlib import Path

import pytest

from orch_cli.dispatch import describe_commands
from orch_cli.errors import CliError
from orch_cli.main import main
from orch_cli.questions import ask


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("answer", "is_yes"), [("y\n", True), (" YES\n", True), ("\n", False), ("", False)])
def test_only_yes_agrees(monkeypatch: pytest.MonkeyPatch, answer: str, *, is_yes: bool) -> None:
    """The default answer, also at the end of the input, is no."""
    monkeypatch.setattr(sys, "stdin", Terminal(answer))
    monkeypatch.setattr(sys, "stderr", screen := Terminal())
    assert ask("Delete it?", "nothing was removed", "it deletes data") is is_yes
    assert screen.getvalue() == "Delete it? [y/N] "


def test_a_pipe_cannot_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a terminal, the question fails and names ``--yes``."""
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    with pytest.raises(CliError) as raised:
        ask("Delete it?", "nothing was removed", "it deletes data")
    assert raised.value.advice == "there is no terminal to ask for confirmation; to confirm, add --yes"


@pytest.mark.parametrize("line", ["volume prune --all", "volume prune --all --force", "cluster recover"])
def test_a_command_asks_before_it_connects(line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """``--force`` does not answer the question. With ``--yes``, the command tries to connect."""
    words = ["--host", f"unix://{tmp_path}/missing.sock", *line.split()]
    assert main(words) == 1
    assert "--yes" in capsys.readouterr().err
    assert main([*words, "--yes"]) != 0
    assert "there is no socket" in capsys.readouterr().err


def test_short_flags_mean_the_same_everywhere() -> None:
    """Every ``--yes`` has ``-y``, and every ``--force`` has ``-f``, except where Docker's has none.

    A deploy has no ``-f`` either, because users of Compose would write ``orch deploy -f FILE`` and force it by mistake.
    """
    for group, name, parser in describe_commands(shortcuts=False)[1]:
        actions = parser._option_string_actions
        for short, long in (("-y", "--yes"), ("-f", "--force")):
            if long in actions and (group, name) not in (("service", "update"), ("stack", "deploy")):
                assert actions.get(short) is actions[long], (group, name)
