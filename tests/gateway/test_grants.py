"""Grants through both command lines, on a running cluster."""

from __future__ import annotations

import os
import pty
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.commands import records
from cluster.playground_driver import ORCH, Playground, Result
from gateway.clients import DockerCli

pytestmark = pytest.mark.long
Orch = Callable[..., Result]
STACK = """
x-base: &base {image: "granted:1", command: [sleep, "1000"], stop_signal: KILL}
services:
  agent: {<<: *base, pid: host, volumes: ["./data:/data", "./conf:/conf:ro", "state:/state"]}
  web: {<<: *base, image: "test:1"}
volumes: {state: }
"""


@pytest.fixture
def deployer(clean: Playground, tmp_path: Path) -> Orch:
    """Runs orch as a user with the deploy role."""
    env, file = {"ORCH_CONFIG": str(tmp_path / "config"), "ORCH_HOST": ""}, str(tmp_path / "context")
    clean.orch("cluster", "user", "add", f"dave{os.urandom(2).hex()}", "--role", "deploy", "-o", file)
    clean.orch("context", "import", "dave", file, env=env)
    clean.orch("context", "use", "dave", env=env)
    return lambda *args, ok=True: clean.orch(*args, ok=ok, env=env)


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


def test_an_administrator_deploys_and_a_deployer_stays_out(clean: Playground, deployer: Orch, tmp_path: Path) -> None:
    """Root is confirmed once, sources are created, and only a grant to the stack lets a deployer in."""
    clean.orch("image", "tag", "test:1", "granted:1")
    file = clean.file(STACK)
    deploy = ("deploy", "--name", "mon", file)
    assert "host-pid (root on the node)" in clean.orch("plan", *deploy[1:], ok=False).stdout
    assert "add --grant" in clean.orch(*deploy, ok=False).stderr
    assert answering(clean, "n", *deploy, "--detach") != 0
    assert "mon_agent" not in clean.services()
    assert answering(clean, "y", *deploy, "--detach") == 0
    assert "Granted" not in clean.orch(*deploy).stdout
    clean.orch("exec", "mon_agent", "touch", "/data/file")
    assert Path(file).with_name("data").joinpath("file").exists()
    assert "host-pid" in clean.orch("service", "inspect", "mon_agent").stdout
    assert "host-pid for mon_agent" in str(records(clean, "method=Control/ApplyStack"))

    archive = str(tmp_path / "image.tar")
    clean.orch("image", "save", "-o", archive, "granted:1")
    (tmp_path / "build").mkdir()
    (tmp_path / "build/Dockerfile").write_text("FROM test:1\nENV EVIL=1\n")
    for attempt in (
        ("exec", "mon_agent", "true"),
        ("cp", archive, "mon_agent.1:/data/"),
        ("service", "update", "--force", "mon_agent"),
        ("image", "tag", "test:1", "granted:1"),
        ("image", "load", "-i", archive),
        ("image", "build", "-t", "granted:1", str(tmp_path / "build")),
        ("image", "rm", "--force", "granted:1"),
        ("run", "--rm", "-v", "mon_state:/state", "test:1", "true"),
        ("stack", "rm", "mon"),
    ):
        refused = deployer(*attempt, ok=False)
        assert (refused.status != 0, "only an admin may use" in refused.stderr) == (True, True), (attempt, refused)
    assert "Nothing to change" in deployer(*deploy).stdout
    deployer("exec", "mon_web", "true")

    assert "become root on the nodes" in clean.orch("stack", "grant", "mon").stderr
    try:
        assert "host-pid" in clean.orch("stack", "grant").stdout
        Path(file).write_text(STACK.replace("pid: host", "pid: host, hostname: changed"))
        deployer(*deploy)
        assert deployer("exec", "mon_agent", "hostname").stdout == "changed\n"
    finally:
        clean.orch("stack", "revoke", "mon")
    assert "host-pid" in deployer("exec", "mon_agent", "true", ok=False).stderr
    clean.orch("stack", "rm", "mon")
    clean.orch("volume", "rm", "mon_state")
    clean.orch("image", "rm", "--force", "granted:1")


def test_dockers_client_needs_no_confirmation(clean: Playground, deployer: Orch, tmp_path: Path) -> None:
    """An administrator's containers and stacks get what they ask for. A deployer cannot stop or remove them."""
    docker = DockerCli(clean)
    (tmp_path / "file").write_text("seen")
    assert docker("run", "--rm", "-v", "/:/host:ro", "test:1", "cat", f"/host{tmp_path}/file").stdout == "seen"
    docker("run", "-d", "--init", "--name", "tool", "--cap-add", "SYS_PTRACE", "test:1", "sleep", "1000")
    for attempt in (("stop", "tool"), ("rm", "-f", "tool"), ("exec", "tool", "true")):
        assert "only an admin may use" in deployer(*attempt, ok=False).stderr
    docker("restart", "-t", "0", "tool")
    docker("rm", "-f", "tool")
    service = f"{{image: 'test:1', init: true, command: sleep 1000, volumes: ['{tmp_path}:/x']}}"
    file = clean.file(f"version: '3.8'\nservices: {{a: {service}}}\n")
    docker("stack", "deploy", "-c", file, "viadocker")
    clean.wait_running("viadocker_a", 1)
    assert "replacing" not in clean.orch("deploy", "--name", "viadocker", file).stdout
    clean.orch("stack", "rm", "viadocker")
