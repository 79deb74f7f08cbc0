"""The Docker Engine API over TLS with client certificates."""

import shutil
import subprocess
from pathlib import Path

import pytest

from support.cluster.commands import records
from support.cluster.playground_driver import Playground
from support.docker.clients import DockerCli, user_env

pytestmark = pytest.mark.slow


def test_certificate_decides_the_rights(playground: Playground, docker: DockerCli, tmp_path: Path) -> None:
    """The role and the team apply, and clients with a node's certificate or none are refused."""
    with playground.team("tls"):
        env = user_env(playground, tmp_path, "tess", "--team=tls")
        docker("config", "create", "tls-large", "-", stdin="x" * 400_000, env=env)
        assert "x" * 400_000 in docker("config", "inspect", "--pretty", "tls-large", env=env).stdout
        docker("config", "rm", "tls-large", env=env)
        assert (
            "does not belong to team" in docker("config", "create", "other", "-", stdin="x", env=env, ok=False).stderr
        )
        assert "needs the role admin" in docker("node", "rm", "tls-node", env=env, ok=False).stderr
    [denial] = records(playground, "object=/nodes/tls-node")
    assert "tess" in str(denial)
    assert denial["address"].startswith(playground.subnet.removesuffix("0/24"))

    files = {"node.crt": tmp_path / "tess/cert.pem", "node.key": tmp_path / "tess/key.pem"}
    for name, path in files.items():
        shutil.copy(playground.node.state_dir / "certificates" / name, path)
    assert "belongs to a node" in docker("config", "ls", env=env, ok=False).stderr
    for path in files.values():
        path.unlink()
    assert docker("config", "ls", env=env, ok=False).status != 0


@pytest.mark.long
def test_output_arrives_after_the_input_ends(playground: Playground, docker: DockerCli, tmp_path: Path) -> None:
    """A hijacked TLS connection can be half-closed."""
    env = user_env(playground, tmp_path, "hal", "--role=admin")
    playground.deploy("half", "services: {web: {image: test:1, stop_grace_period: 0s}}")
    container = docker("ps", "-q", "--filter=name=half_web", env=env).stdout.strip()
    result = docker("exec", "-i", container, "sh", "-c", "wc -c; sleep 1; echo end", stdin="x" * 5_000_000, env=env)
    playground.orch("stack", "rm", "half")
    assert result.stdout == "5000000\nend\n"


@pytest.mark.long
def test_root_rotation_needs_no_restart(playground: Playground, docker: DockerCli, tmp_path: Path) -> None:
    """After a rotation, new certificates work, and old ones neither connect nor keep their streams."""
    old = user_env(playground, tmp_path, "old", "--role=read")
    with subprocess.Popen([docker.program, "events"], env=docker.env | old) as events:
        try:
            docker("node", "ls", env=old)
            assert events.poll() is None
            playground.orch("cluster", "ca", "--rotate")
            events.wait(30)
        finally:
            events.kill()
    docker("node", "ls", env=user_env(playground, tmp_path, "new", "--role=read"))
    shutil.copy(tmp_path / "new/ca.pem", tmp_path / "old/ca.pem")
    assert docker("node", "ls", env=old, ok=False).status != 0
