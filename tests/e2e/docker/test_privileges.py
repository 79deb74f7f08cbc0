"""The privileges of the administrators' services, through both command lines."""

import os
import pty
import subprocess
from pathlib import Path

import pytest

from support.cluster.commands import records
from support.cluster.playground_driver import ORCH, Playground
from support.docker.clients import DockerCli

pytestmark = pytest.mark.long
STACK = "services: {agent: {image: 'test:1', stop_signal: KILL, %s}}"


def answering(playground: Playground, answer: str, *arguments: str) -> int:
    """Runs orch on a terminal, answers its question and returns the exit status."""
    leader, follower = pty.openpty()
    try:
        os.write(leader, f"{answer}\n".encode())
        env = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
        streams = {"stdin": follower, "stderr": follower, "stdout": subprocess.DEVNULL}
        return subprocess.run([ORCH, *arguments], env=env, timeout=60, check=False, **streams).returncode  # type: ignore[call-overload,no-any-return]
    finally:
        os.close(leader)
        os.close(follower)


def test_root_is_confirmed_once(clean: Playground) -> None:
    """The plan and the audit log name the privilege, and missing sources are created."""
    host = clean.folder / "monitoring"
    file = clean.file(STACK % f"pid: host, volumes: ['{host}/data:/data', '{host}/conf:/conf:ro', './state:/state']")
    deploy = ("deploy", "--stack", "mon", file)
    assert "host-pid (root on the node)" in clean.orch("plan", *deploy[1:], ok=False).stdout
    assert "add --grant" in clean.orch(*deploy, ok=False).stderr
    assert answering(clean, "n", *deploy, "--detach") != 0
    assert "mon_agent" not in clean.services()
    assert answering(clean, "y", *deploy, "--detach") == 0
    assert "Granted" not in clean.orch(*deploy).stdout
    clean.orch("exec", "mon_agent", "touch", "/data/file")
    assert (host / "data/file").exists()
    assert "host-pid for mon_agent" in str(records(clean, "method=Control/ApplyStack"))
    clean.deploy("mon", STACK % "")
    assert "add --grant" in clean.orch("stack", "rollback", "mon", ok=False).stderr
    assert "host-pid" in clean.orch("stack", "rollback", "mon", "--grant").stdout


def test_a_read_only_root_serves_monitoring(clean: Playground) -> None:
    """Every submount is read-only, and orch's own files are hidden."""
    mounts = "volumes: ['/:/host/root:ro,rslave', '/proc:/host/proc:ro', '/sys:/host/sys:ro']"
    clean.deploy("watch", STACK % mounts, "--grant")
    lines = clean.orch("exec", "watch_agent", "cat", "/proc/self/mountinfo").stdout.splitlines()
    assert {line.split()[5][:2] for line in lines if line.split()[4].startswith("/host/")} == {"ro"}
    assert not clean.orch("exec", "watch_agent", "ls", f"/host/root{clean.node.state_dir}").stdout


def test_a_node_denies_a_privilege_to_administrators(clean: Playground) -> None:
    """A deploy that no node would run is refused."""
    with clean.denying("host-pid"):
        assert "no node allows" in clean.deploy("mon", STACK % "pid: host", "--grant", ok=False).stderr


def test_dockers_client_needs_no_confirmation(clean: Playground, tmp_path: Path) -> None:
    """An administrator's containers and stacks get what they ask for."""
    docker = DockerCli(clean)
    (tmp_path / "file").write_text("seen")
    assert docker("run", "--rm", "-v", "/:/host:ro", "test:1", "cat", f"/host{tmp_path}/file").stdout == "seen"
    docker("run", "-d", "--init", "--name", "tool", "--cap-add", "SYS_PTRACE", "test:1", "sleep", "1000")
    docker("restart", "-t", "0", "tool")
    docker("rm", "-f", "tool")
    service = f"{{image: 'test:1', init: true, command: sleep 1000, volumes: ['{tmp_path}:/x']}}"
    file = clean.file(f"version: '3.8'\nservices: {{a: {service}}}\n")
    docker("stack", "deploy", "-c", file, "viadocker")
    clean.wait_running("viadocker_a", 1)
    assert "replacing" not in clean.orch("deploy", "--stack", "viadocker", file).stdout
    clean.orch("stack", "rm", "viadocker")
