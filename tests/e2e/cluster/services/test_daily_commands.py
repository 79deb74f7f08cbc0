"""The short commands for daily work, and the commands that create and update things."""

from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground

STACK = """
name: daily
services:
  web:
    image: test:1
    stop_signal: SIGKILL
    environment: {RELEASE: "${RELEASE:-1}"}
    deploy: {update_config: {monitor: 200ms}, rollback_config: {monitor: 200ms}}
"""


def test_a_stack_is_managed_from_its_directory(
    clean: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the commands that are about a single service need a name."""

    def releases() -> list[str]:
        return [variable for task in clean.running("daily_web") for variable in task.spec.container.env]

    (tmp_path / "compose.yaml").write_text(STACK)
    monkeypatch.chdir(tmp_path)
    clean.orch("up")
    clean.orch("up", env={"RELEASE": "2"})
    assert "daily" in clean.orch("ls", "-q").stdout.split()
    clean.orch("rollback")
    assert releases() == ["RELEASE=1"]
    clean.orch("scale", "daily_web=2")
    assert releases() == ["RELEASE=1"] * 2
    assert "`orch stack history daily`" in clean.orch("history", "daily", ok=False).stderr
    assert "`orch ui`" in clean.orch("top", "nodes", ok=False).stderr
    assert "--yes" in clean.orch("down", "--volumes", ok=False).stderr
    assert len(releases()) == 2
    clean.orch("down", "--volumes", "--yes")
    assert not releases()


@pytest.mark.slow
def test_a_rollout_is_started_and_awaited_as_with_kubectl(
    clean: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`rollout status` returns when the tasks are replaced, and fails only if orch had to roll the update back."""

    def tasks() -> set[str]:
        return {task.id for task in clean.running("daily_web")}

    (tmp_path / "compose.yaml").write_text(STACK)
    monkeypatch.chdir(tmp_path)
    clean.orch("up")
    for name in ("daily", "deployment/daily_web"):
        before = tasks()
        clean.orch("rollout", "restart", "--detach", name)
        assert "finished" in clean.orch("rollout", "status", name).stdout
        assert len(tasks() - before) == 1
        assert "1" in clean.orch("rollout", "history", "-q", name).stdout.split()
    assert "daily_web" in clean.orch("inspect", "svc/daily_web").stdout

    clean.orch("up", env={"RELEASE": "2"})
    clean.orch("rollback", "--detach", "daily_web")
    for name in ("daily", "daily_web"):
        clean.orch("rollout", "status", name)

    failing = ("--entrypoint=/missing", "--update-failure-action=rollback")
    clean.orch("service", "update", "--detach", *failing, "daily_web")
    for name in ("daily_web", "daily", "daily_web"):
        assert clean.orch("rollout", "status", name, ok=False).status == 3
    clean.orch("down", "--stack", "daily")


def test_create_and_update_name_each_other(playground: Playground) -> None:
    """Neither does the other's work, and an update keeps what it does not name."""

    def refusal(line: str) -> str:
        return playground.orch(*line.split(), ok=False).stderr

    assert "orch team create verbs" in refusal("team update verbs")
    assert "orch user create vera" in refusal("user renew vera -o -")
    with playground.team("verbs"):
        assert "orch team update verbs" in refusal("team create verbs")
        playground.orch("user", "create", "vera", "--team=verbs", "-o", "-")
        assert "orch user renew vera" in refusal("user create vera --role=admin -o -")
        playground.orch("user", "renew", "vera", "-o", "-")
        users = playground.orch("user", "ls", "--format={{.Name}} {{.Role}} {{.Team}} {{.Certificates}}").stdout
        assert "vera deploy verbs 2" in users.splitlines()
        playground.orch("user", "renew", "vera", "--role=read", "-o", "-")
        assert "--role" in refusal("user renew vera --team=verbs -o -"), "a team alone must not promote a reader"
        playground.orch("user", "rm", "vera")

    assert "orch dns-zone create verbs.example.com" in refusal("dns-zone update verbs.example.com")
    playground.orch("dns-zone", "create", "verbs.example.com", "--provider=cname", "--resolver=127.0.0.1")
    try:
        assert "orch dns-zone update verbs.example.com" in refusal("dns-zone create verbs.example.com --provider=cname")
        playground.orch("dns-zone", "update", "verbs.example.com")
        zones = playground.orch("dns-zone", "ls", "--format={{.Zone}} {{.Provider}} {{.Resolvers}}").stdout
        assert "verbs.example.com cname 127.0.0.1" in zones.splitlines()
    finally:
        playground.orch("dns-zone", "rm", "verbs.example.com")
