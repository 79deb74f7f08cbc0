"""The manager's and the gateway's accounts get their own files, and cannot trick root into giving them others."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_agent.daemon import manager_files
from orch_agent.daemon.manager_files import ManagerFiles, manager_account
from orch_agent.daemon.manager_process import ManagerSettings, ManagerStartup, manager_command
from orch_agent.host import accounts
from orch_agent.host.accounts import Account, usable_account

pytestmark = pytest.mark.needs("root")

ACCOUNT = Account(64990, 64991, capabilities=0)


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> Iterator[ManagerFiles]:
    """A node's directories as 0.2.0 leaves them, in a place that other users can reach."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        root = Path(name)
        root.chmod(0o755)
        for directory, mode in (("state", 0o700), ("state/manager", 0o700), ("run", 0o755), ("etcd", 0o755)):
            (root / directory).mkdir()
            (root / directory).chmod(mode)
        monkeypatch.setattr(manager_files, "find_account", lambda _name: ACCOUNT)
        monkeypatch.setattr(manager_files, "_ETCD_FILES", root / "etcd")
        yield ManagerFiles(root / "state", root / "run", ACCOUNT)


def run_as(account: Account, *command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(account.command(list(map(str, command))), capture_output=True, text=True, check=False)


def private_file(path: Path, text: str = "secret") -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o600)
    return path


def test_the_manager_gets_its_state_and_nothing_else(files: ManagerFiles) -> None:
    """Not through a link in its directory, and not in a directory that an administrator has left open."""
    log = private_file(files.manager_state_dir / "wal/log")
    secret = private_file(files.state_dir / "node.json")
    volume = private_file(files.state_dir / "volumes/data")
    volume.chmod(0o644)
    volume.parent.chmod(0o755)
    (files.manager_state_dir / "soft").symlink_to(secret)
    (files.manager_state_dir / "directory").symlink_to(volume.parent)
    (files.manager_state_dir / "hard").hardlink_to(secret)
    assert manager_account(files.state_dir, files.run_dir) == ACCOUNT
    files.hand_over()
    assert run_as(ACCOUNT, "touch", log, log.with_name("next"), files.state_dir / "manager.retired").returncode == 0
    for command in (("cat", secret), ("cat", volume), ("ls", files.state_dir), ("touch", files.run_dir / "new")):
        assert "Permission denied" in run_as(ACCOUNT, *command).stderr


def test_root_does_not_trust_the_managers_directory(files: ManagerFiles) -> None:
    """Only a real socket is published, and only a plain problem file is read."""
    files.hand_over()
    other = files.run_dir / "runtime.sock"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(other))
    for link in (files.private_socket.symlink_to, files.private_socket.hardlink_to):
        link(other)
        with pytest.raises(OSError, match="not the manager's socket"):
            files.publish_socket()
        files.private_socket.unlink()
    assert not os.path.lexists(files.run_dir / "manager.sock")
    files.problem_file.symlink_to(private_file(files.state_dir / "other", '{"reason": "a", "advice": "b"}'))
    assert files.read_problem() is None
    files.problem_file.unlink()
    os.mkfifo(files.problem_file)
    assert files.read_problem() is None


def test_an_upgraded_manager_keeps_its_access_to_etcd(files: ManagerFiles) -> None:
    """The guide's files are handed over. With other files, it stays root, but cannot choose that itself."""
    settings = files.manager_state_dir / "datastore.json"
    usual = private_file(files.state_dir.with_name("etcd") / "key.pem")
    settings.write_text(json.dumps({"key_file": str(usual)}))
    assert manager_account(files.state_dir, files.run_dir) == ACCOUNT
    elsewhere = private_file(files.state_dir.with_name("key.pem"))
    settings.write_text(json.dumps({"key_file": str(elsewhere)}))
    account = manager_account(files.state_dir, files.run_dir)
    assert account.user_id == 0
    assert account.finding is not None
    assert f"cannot read {elsewhere}" in account.finding.why
    files.hand_over()
    assert manager_account(files.state_dir, files.run_dir) == ACCOUNT


def test_a_missing_account_is_reported_only_for_an_installation(monkeypatch: pytest.MonkeyPatch) -> None:
    """In either case, the process loses most of root's capabilities."""
    assert usable_account("orch-gateway", None, []).finding is None
    monkeypatch.setattr(accounts, "_INSTALLED_PREFIX", sys.prefix)
    account = usable_account("orch-gateway", None, [])
    assert account.finding is not None
    assert "dpkg-reconfigure orch" in account.finding.advice
    assert run_as(account, "grep", "CapEff", "/proc/self/status").stdout.split() == ["CapEff:", f"{0b11000100:016x}"]


@pytest.mark.parametrize(("port", "mask"), [(2377, 0), (443, 1 << 10)])
def test_only_a_privileged_port_leaves_the_manager_a_capability(files: ManagerFiles, port: int, mask: int) -> None:
    """It is CAP_NET_BIND_SERVICE."""
    settings = ManagerSettings(files, "n", f"[::]:{port}", "", "", "")
    command = manager_command(settings, ManagerStartup())
    launcher = command[: command.index(sys.executable, 1)]
    status = subprocess.check_output([*launcher, "grep", "^Cap[EPB]", "/proc/self/status"], text=True)
    assert set(status.split()[1::2]) == {f"{mask:016x}"}
