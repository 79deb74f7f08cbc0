"""Looking up commands by alias and shortcut."""

import pytest

from orch_cli.command_table import GROUPS
from orch_cli.dispatch import dispatch


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("up", "stack deploy"),
        ("stack down", "stack rm"),
        ("container list", "task ls"),
        ("swarm init", "cluster init"),
        ("doctor --format json", "doctor network"),
    ],
)
def test_alternative_names(words: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Shortcuts, aliases and default commands resolve to the full command."""
    with pytest.raises(SystemExit):
        dispatch([*words.split(), "--help"], "")
    assert f"orch {expected}" in capsys.readouterr().out


def test_top_level_names_are_unique() -> None:
    """No shortcut or alias hides a group or another shortcut."""
    names = list(GROUPS)
    for group in GROUPS.values():
        names += [*group.aliases, *(name for command in group.commands.values() for name in command.shortcuts)]
    assert len(names) == len(set(names))
