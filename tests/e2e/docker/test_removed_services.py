"""A removed service keeps its name and ports until its tasks have stopped. Every client waits for that."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, Result, wait_for
from support.docker.clients import DockerCli, user_env

PORT = "8099:80"
Command = Callable[..., Result]


@pytest.fixture(params=["orch", "docker"])
def run(request: pytest.FixtureRequest, clean: Playground, docker: DockerCli, tmp_path: Path) -> Iterator[Command]:
    """Runs a command as a member of the team ``reuse``."""
    user = f"reuser-{tmp_path.name[-20:].replace('_', '-')}"
    with clean.team("reuse"):
        env = user_env(clean, tmp_path, user, "--team=reuse")
        if request.param == "docker":
            yield partial(docker, env=env)
        else:
            yield partial(clean.orch, "--host", user, env={"XDG_CONFIG_HOME": str(tmp_path)})
        clean.orch("service", "rm", "reuse_new", ok=False)
        wait_for(lambda: "reuse_new" not in clean.services(), "the removal of the service")


@pytest.mark.parametrize(
    "verb",
    [
        pytest.param("deploy", marks=pytest.mark.slow),
        *(pytest.param(verb, marks=pytest.mark.long) for verb in ("create", "update", "rollback")),
    ],
)
def test_the_port_of_a_removed_service_can_be_taken(
    request: pytest.FixtureRequest, clean: Playground, run: Command, verb: str
) -> None:
    """The command waits until the old task, which ignores its stop signal, has been killed."""
    is_docker = request.node.callspec.params["run"] == "docker"
    create = ("service", "create", "--detach", "--name=reuse_new", "--replicas=0")
    if verb == "update":
        run(*create, "test:1")
    if verb == "rollback":
        run(*create, "--publish", PORT, "test:1")
        run("service", "update", "--detach", "--publish-rm", "80", "reuse_new")
        wait_for(lambda: not clean.services()["reuse_new"].routes_and_ports, "the rollout to free the port")
    file = clean.file(f"services: {{new: {{image: 'test:1', ports: ['{PORT}'], deploy: {{replicas: 0}}}}}}")
    take_port = {
        "create": (*create, "--publish", PORT, "test:1"),
        "update": ("service", "update", "--detach", "--publish-add", PORT, "reuse_new"),
        "rollback": ("service", "rollback", "--detach", "reuse_new"),
        "deploy": ("stack", "deploy", "--detach", "-c", file, "reuse"),
    }
    old = ("--name=reuse_old", "--stop-grace-period=3s", "--label=orch.listen_timeout=0")
    run("service", "create", "--detach", *old, "--publish", PORT, "test:1")
    clean.wait_running("reuse_old", 1)
    run("service", "rm", *(() if is_docker else ("--detach",)), "reuse_old")
    run(*take_port[verb])
    services = clean.services()
    assert "reuse_old" not in services
    assert [port.published_port for port in services["reuse_new"].spec.endpoint.ports] == [8099]
