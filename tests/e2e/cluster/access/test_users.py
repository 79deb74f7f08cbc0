"""Removing a user ends everything that the user has open, through any manager and either command line."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import DockerCli, user_env

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.guarantee("access control cannot be bypassed")]

_ORCH_STREAMS = (("exec", "-i", "idle_web", "sh"), ("logs", "-f", "idle_web"), ("events",))


def test_idle_streams_end_on_every_manager(tmp_path: Path, busybox: str) -> None:
    """Shells, log streams and events end on the leader and on a follower. Other users and local shells continue."""
    playground = Playground(f"users-{os.getpid()}", unique_subnet(7), tmp_path, managers=2)
    with running_playground(playground), ExitStack() as stack:
        build_test_image(playground, Path(busybox))
        playground.deploy("idle", "services: {web: {image: test:1, stop_grace_period: 0s}}")
        (task,) = playground.running("idle_web")
        docker = DockerCli(playground)

        def start(command: list[str], env: dict[str, str]) -> subprocess.Popen[str]:
            pipe = subprocess.PIPE
            process = subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def shells() -> int:
            return playground.orch("exec", task.id, "ps", "-o", "comm").stdout.split().count("sh")

        def open_streams(name: str) -> tuple[list[subprocess.Popen[str]], list[subprocess.Popen[str]]]:
            before, variables = shells(), user_env(playground, tmp_path, name, "--role=admin")
            of_orch, of_docker = [], []
            for node in playground.nodes:
                env = os.environ | {"XDG_CONFIG_HOME": str(tmp_path), "ORCH_CONTEXT": name}
                of_orch += [start([ORCH, "-H", f"tcp://{node.address}:2377", *each], env) for each in _ORCH_STREAMS]
                env = docker.env | variables | {"DOCKER_HOST": f"tcp://{node.address}:2376"}
                streams = [("events",), ("service", "logs", "-f", "idle_web")]
                # This shell ignores the end of its input, and Docker's shells outlive their clients.
                shell = ("exec", "-i", container_id(task), "sh", "-c", "sleep 300; :")
                streams += [shell] if node.hostname == host else []
                of_docker += [start([docker.program, *each], env) for each in streams]
            wait_for(lambda: shells() == before + 3, "the user's shells", 60)
            return of_orch, of_docker

        host = playground.orch("node", "inspect", "--format", "{{.Description.Hostname}}", task.node_id).stdout.strip()
        local = start([ORCH, "-H", f"unix://{playground.node.manager_socket}", *_ORCH_STREAMS[0]], dict(os.environ))
        wait_for(lambda: shells() == 1, "the local shell")
        removed, rotated = open_streams("removed"), open_streams("rotated")

        playground.orch("user", "rm", "removed")
        for process in (*removed[0], *removed[1]):
            process.wait(20)
        for process in removed[0]:
            assert process.stderr is not None
            assert "its certificate was revoked" in process.stderr.read(), process.args
        wait_for(lambda: shells() == 4, "the end of the removed user's shells")
        old = {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(tmp_path / "removed"), "NO_PROXY": "*"}
        old["DOCKER_HOST"] = f"tcp://{playground.node.address}:2376"
        assert "its certificate was revoked" in docker("ps", env=old, ok=False).stderr
        assert all(process.poll() is None for process in (*rotated[0], *rotated[1]))

        remote = {"XDG_CONFIG_HOME": str(tmp_path), "ORCH_HOST": "rotated"}
        assert "Take a new backup" in playground.orch("cluster", "ca", "--rotate", env=remote).stderr
        for process in (*rotated[0], *rotated[1]):
            process.wait(20)
        wait_for(lambda: "no rotation" in playground.orch("cluster", "ca", "--status").stdout, "the rotation's end")
        wait_for(lambda: shells() == 1, "the end of the remaining user's shells")
        assert local.communicate("echo alive\n", timeout=20)[0] == "alive\n"
        assert "orch cluster ca --rotate" in playground.orch("node", "demote", "node-2").stderr
        command = ("service", "create", "-q", "--name", "late", "--constraint", "node.role==worker", "test:1")
        playground.orch(*command)
        wait_for(lambda: playground.orch("exec", "late", "echo", "hi", ok=False).stdout, "a shell on the demoted node")
