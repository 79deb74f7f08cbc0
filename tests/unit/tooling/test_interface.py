"""No public name of the last release can disappear without an entry in the changelog."""

import sys
from pathlib import Path

import pytest
from tools import interface
from tools.interface import Name, entries_since, unannounced

import orch

#: A name of each kind, and of each way in which the tool finds names.
EXAMPLES = [
    Name("command", "", "orch stack rm"),
    Name("command", "", "orch up"),
    Name("flag", "orch stack rm", "--volumes"),
    Name("flag", "orch", "--host"),
    Name("flag", "orchd", "--listen-addr"),
    Name("value", "orch user create --role", "deploy"),
    Name("filter", "orch service ls --filter", "mode"),
    Name("key", "services.x-orch.routes", "allow_ips"),
    Name("key", "volumes.x-orch", "standby"),
    Name("label", "", "orch.docker_api_team"),
    Name("label", "orch.autoscale", "scale_down_delay"),
    Name("python", "", "Stacks"),
    Name("python", "Client", "stacks"),
    Name("python", "Services", "list"),
    Name("python", "Deployment", "release"),
    Name("python", "OrchError", "advice"),
    Name("python", "Outcome", "TIMED_OUT"),
    Name("parameter", "Stacks.deploy", "if_release"),
    Name("field", "Rollout", "phase"),
    Name("field", "orch volume ls", "UsedBy"),
    Name("field", "orch status", "problems"),
    Name("field", "orch stack deploy", "up_to_date"),
    Name("value", "", "ROLLOUT_PHASE_PAUSED"),
    Name("metric", "", "orch_service_rollout_phase"),
]


@pytest.fixture(scope="module")
def current() -> set[Name]:
    return interface.interface()


def entries(text: str) -> list[set[str]]:
    return entries_since("1.0.0", f"# Changelog\n\n## 1.1.0\n\n{text}\n\n## 1.0.0\n")


@pytest.mark.parametrize("name", EXAMPLES, ids=lambda name: name.full)
def test_a_removal_needs_an_entry(current: set[Name], name: Name) -> None:
    remaining = current - {name}
    assert unannounced(current, remaining, entries("- Nothing has changed.")) == [name]
    assert unannounced(current, remaining, entries(f"- `{name.full}` is gone.")) == []


def test_a_removal_from_the_code_is_noticed(current: set[Name], monkeypatch: pytest.MonkeyPatch) -> None:
    """The flags of a removed command and the parameters of a removed method need no entries of their own."""
    monkeypatch.delitem(interface.GROUPS["stack"].commands, "stop")
    monkeypatch.delitem(interface.TOP["services"].children, "hostname")
    monkeypatch.delattr(orch.Stacks, "deploy")
    gone = unannounced(current, interface.interface(), [])
    assert [name.full for name in gone] == ["orch stack stop", "services.hostname", "Stacks.deploy"]


@pytest.mark.parametrize(
    ("text", "is_enough"),
    [
        ("| `orch stack rm` | `--force` | `--yes` |", True),
        ("- `orch stack rm` takes `--yes`\n  instead of `--force`.", True),
        ("- orch stack rm --force is gone.", False),
        ("- `--force` is gone.", False),
        ("- `orch stack rm --force-all` is gone.", False),
        ("- `orch stack rm` is faster.\n- `orch volume rm` has lost `--force`.", False),
        ("| `orch stack rm` | `-f` |\n| `orch volume rm` | `--force` |", False),
    ],
)
def test_an_entry_must_be_precise(text: str, *, is_enough: bool) -> None:
    flag = Name("flag", "orch stack rm", "--force")
    assert unannounced({flag}, set(), entries(text)) == ([] if is_enough else [flag])


def test_only_newer_releases_count() -> None:
    assert not any(entries_since("1.0.0", "# Changelog\n\n## 1.0.0\n\n- `Page` is new.\n"))
    with pytest.raises(ValueError, match=r"no section for 1\.0\.0"):
        entries_since("1.0.0", "# Changelog\n\n## 1.0.0 (unreleased)\n")


def test_a_record_holds_the_interface_until_the_next_release(
    current: set[Name], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Recording between releases would forget the removals that the changelog has yet to name."""
    record = tmp_path / "interface.txt"
    monkeypatch.setattr(interface, "RECORD", record)
    monkeypatch.setattr(sys, "argv", ["interface.py", "--record"])
    monkeypatch.setattr(interface, "VERSION", "0.3.0.dev0")
    with pytest.raises(SystemExit, match="not a release"):
        interface.main()
    monkeypatch.setattr(interface, "VERSION", "0.3.0")
    interface.main()
    assert interface.read_record(record.read_text()) == ("0.3.0", current)

    record.write_text(record.read_text() + "command\t\torch stack juggle\n")
    monkeypatch.setattr(sys, "argv", ["interface.py", "--check"])
    with pytest.raises(SystemExit, match=r"CHANGELOG\.md.*\n  command `orch stack juggle`$"):
        interface.main()
