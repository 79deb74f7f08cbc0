"""The default AppArmor profile, and which profile a task gets."""

import subprocess

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup import apparmor
from orch_proto.types_pb2 import Privileges

ABIS = "/etc/apparmor.d/abi"


@pytest.mark.needs("apparmor_parser")
def test_the_default_profile_compiles_alike_on_every_host() -> None:
    """The features that a host chooses for its parser, such as Debian 13's `userns_create`, do not change the rules."""
    parser = apparmor.find_parser()
    command = [parser, "--skip-kernel-load", "--skip-cache", "--stdout", f"--kernel-features={ABIS}/3.0"]
    (compiled,) = {
        subprocess.check_output([*command, f"--policy-features={ABIS}/{abi}"], input=apparmor.PROFILE_TEXT.encode())
        for abi in ("3.0", "kernel-5.4-vanilla")
    }
    assert b"orch-default" in compiled


def test_tasks_are_confined_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    """The profile is loaded once, and applies unless the task is privileged or names another."""
    monkeypatch.setattr(apparmor, "_is_enabled", lambda: True)
    monkeypatch.setattr(apparmor, "_is_loaded", lambda: True)
    monkeypatch.setattr(apparmor, "_load_default", [""].pop)
    choose = apparmor.AppArmor().profile_for
    assert choose(Privileges()) == choose(Privileges(apparmor="orch-default")) == "orch-default"
    assert choose(Privileges(privileged=True)) == choose(Privileges(apparmor="unconfined")) == ""
    assert choose(Privileges(apparmor="mine")) == "mine"


def test_a_failure_to_load_is_not_final(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next task is confined once the parser works."""
    monkeypatch.setattr(apparmor, "_is_enabled", lambda: True)
    monkeypatch.setattr(apparmor, "_load_default", ["", "timed out"].pop)
    choose = apparmor.AppArmor().profile_for
    assert [choose(Privileges()), choose(Privileges())] == ["", "orch-default"]


def test_a_named_profile_needs_apparmor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without AppArmor, only tasks that name a profile fail."""
    monkeypatch.setattr(apparmor, "_is_enabled", lambda: False)
    choose = apparmor.AppArmor().profile_for
    assert choose(Privileges()) == ""
    with pytest.raises(TaskFailure, match="runs without AppArmor"):
        choose(Privileges(apparmor="orch-default"))
