"""Commands that wait or follow survive the loss of their manager, or say that they have lost it."""

import re
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.cluster.commands import background
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli

pytestmark = pytest.mark.long
#: Counts on a worker, and becomes healthy when the test says so.
STACK = """
name: gate
services:
  web:
    image: test:1
    command: [sh, -c, 'i=0; while true; do echo $$i; i=$$((i+1)); sleep 0.2; done']
    stop_signal: KILL
    healthcheck: {test: [CMD, test, -e, /open], interval: 1s, retries: 300}
    deploy: {placement: {constraints: [node.role == worker]}}
"""


def framed_numbers(frames: bytes) -> list[int]:
    return [int(digits) for digits in re.findall(rb"\x01\0{6}.(\d+)\n", frames, re.DOTALL)]


def read_until(docker: socket.socket, frames: bytes, number: int) -> bytes:
    """Extends a log stream of the Docker API until it has a number."""
    while number not in framed_numbers(frames):
        data = docker.recv(65536)
        assert data, f"the stream ended with {frames[-200:]!r}"
        frames += data
    return frames


@pytest.mark.parametrize("fault", ["kill", "freeze", "partition"])
def test_commands_survive_the_loss_of_the_leader(
    healthy_cluster: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """A context moves to another manager, logs continue without a gap, and the local socket reports the loss."""
    monkeypatch.setenv("ORCH_CONFIG", str(tmp_path))
    leader = healthy_cluster.leader()
    others = [number for number in (1, 2, 3) if number != leader]
    endpoints = [f"--endpoint={healthy_cluster.node_layout(number).address}" for number in (leader, *others)]
    healthy_cluster.orch("user", "create", fault, "--role", "admin", *endpoints, "-o", str(tmp_path / "context"))
    healthy_cluster.orch("context", "import", "remote", str(tmp_path / "context"))
    local, follower = (f"unix://{healthy_cluster.node_layout(number).manager_socket}" for number in (leader, others[0]))

    def shows(name: str, text: str) -> None:
        wait_for(lambda: text in (tmp_path / name).read_text(), f"{text!r} from {name}", 45)

    def numbers(name: str) -> list[int]:
        return [int(line) for line in (tmp_path / name).read_text().split("\n")[:-1] if line.isdigit()]

    with ExitStack() as stack:

        def start(name: str, host: str, *words: str) -> subprocess.Popen[bytes]:
            return stack.enter_context(background(tmp_path / name, "--host", host, *words))

        start("events", "remote", "events", "--all")
        deploy = start("deploy", "remote", "deploy", healthy_cluster.file(STACK))
        shows("deploy", "health check")
        start("local", local, "deploy", healthy_cluster.file(STACK))
        service_id = healthy_cluster.services()["gate_web"].id  # its name also has the logs of earlier tests
        start("logs", "remote", "logs", "-f", "--raw", service_id)
        start("forwarded", follower, "logs", "-f", "--raw", service_id)
        session = start("exec", local, "exec", "gate_web", "sh", "-c", "echo 0; sleep 1000")
        for name, text in (("local", "0/1"), ("logs", "0\n"), ("forwarded", "0\n"), ("exec", "0\n")):
            shows(name, text)
        docker = stack.enter_context(ApiClient(healthy_cluster.node_layout(others[0]).docker_socket).connect())
        docker.sendall(b"GET /services/gate_web/logs?follow=1&stdout=1 HTTP/1.0\r\n\r\n")
        frames = read_until(docker, b"", 0)

        if fault == "partition":
            healthy_cluster.partition(healthy_cluster.node_layout(leader).hostname)
        else:
            (healthy_cluster.power_off if fault == "kill" else healthy_cluster.freeze)(leader)

        shows("local", "lost contact")
        shows("events", "became the leader")
        for name in ("logs", "forwarded"):
            shows(name, f"\n{numbers(name)[-1] + 10}\n")
            seen = numbers(name)
            assert seen == list(range(len(seen)))
        seen = framed_numbers(read_until(docker, frames, numbers("logs")[-1]))
        assert seen == list(range(len(seen)))
        healthy_cluster.orch("--host", "remote", "exec", "gate_web", "touch", "/open")
        assert deploy.wait(60) == 0
        shows("events", "gate_web.1 is running")
        assert session.wait(60) != 0


def test_docker_env_names_a_manager_that_answers(
    healthy_cluster: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker cannot fail over, so its variables skip a dead manager. If none answers, the command says so."""
    monkeypatch.setenv("ORCH_CONFIG", str(tmp_path))
    first, second = (healthy_cluster.node_layout(number).address for number in (1, 2))
    for name, endpoints in (("both", (first, second)), ("closed", (f"{first}:1", f"{second}:1"))):
        options = [f"--endpoint={endpoint}" for endpoint in endpoints]
        context = healthy_cluster.orch("user", "create", name, "--role=read", *options, "-o", "-").stdout
        healthy_cluster.orch("context", "import", name, "-", stdin=context)

    def docker_env(name: str) -> tuple[dict[str, str], str]:
        result = healthy_cluster.orch("context", "docker-env", name, str(tmp_path / f"docker-{name}"))
        return dict(line.removeprefix("export ").split("=") for line in result.stdout.splitlines()), result.stderr

    env, warning = docker_env("closed")
    assert (env["DOCKER_HOST"], "no manager" in warning) == (f"tcp://{first}:2376", True)
    healthy_cluster.power_off(1)
    healthy_cluster.leader()
    env, warning = docker_env("both")
    assert (env["DOCKER_HOST"], warning) == (f"tcp://{second}:2376", "")
    docker = DockerCli(healthy_cluster)
    wait_for(lambda: "node-2" in docker("node", "ls", env=env | {"NO_PROXY": "*"}, ok=False).stdout, "docker's answer")
