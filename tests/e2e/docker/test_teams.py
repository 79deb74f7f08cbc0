"""A team on a real cluster: its directory, placement and socket, through both command lines and on a worker."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from orch_model.templates.placeholders import container_id
from orch_proto.types_pb2 import TASK_STATE_READY
from support.cluster.playground_driver import Playground, Result, wait_for
from support.docker.clients import ApiClient, DockerCli, user_env

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("access control cannot be bypassed")]
OFF_LIMITS = "node-3"


def stack(**settings: object) -> str:
    app = {"image": "test:1", "stop_signal": "KILL", **settings}
    return json.dumps({"services": {"app": app}, "volumes": {"state": {}}})


@dataclass(frozen=True)
class Crew:
    """The team `crew`. It runs `crew_app` on the manager and one worker, beside the administrators' `vault_app`."""

    cluster: Playground
    directory: Path
    #: Makes `orch` and `docker` act as a member.
    env: dict[str, str]

    def orch(self, *words: str, ok: bool = True) -> Result:
        return self.cluster.orch(*words, ok=ok, env=self.env)

    def deploy(self, name: str, text: str, *options: str, ok: bool = True) -> Result:
        return self.orch("deploy", "--stack", name, *options, self.cluster.file(text), ok=ok)

    def wait_for_error(self, service: str, text: str) -> None:
        wait_for(lambda: any(text in task.status.error for task in self.cluster.tasks(service)), repr(text), 40)


@pytest.fixture(scope="module")
def crew(trio: Playground, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Crew]:
    directory, config = tmp_path_factory.mktemp("crew"), tmp_path_factory.mktemp("config")
    everywhere = partial(stack, deploy={"mode": "global"})
    trio.deploy("vault", everywhere(volumes=["state:/state"]))
    with trio.team("crew"):
        allowed = (f"--allow=bind:{directory}", "--allow=docker-api:deploy")
        trio.orch("team", "update", "crew", *allowed, f"--constraint=node.hostname!={OFF_LIMITS}")
        env = user_env(trio, config, "cleo", "--team=crew") | {"XDG_CONFIG_HOME": str(config), "ORCH_HOST": "cleo"}
        created = Crew(trio, directory, env)
        mounts = [f"{directory}:/data", "/var/run/docker.sock:/var/run/docker.sock"]
        created.deploy("crew", everywhere(volumes=mounts, labels={"orch.docker_api": "deploy"}))
        yield created
    trio.orch("stack", "rm", "vault")
    for node in trio.nodes:
        ApiClient(node.docker_socket).request("DELETE", "/volumes/vault_state")


def test_a_planted_link_leads_nobody_out_of_the_directory(crew: Crew, tmp_path: Path) -> None:
    """The node refuses it to the team, and to an administrator's stack, whose deploy also warns."""
    crew.orch("exec", "crew_app", "ln", "-s", str(tmp_path), "/data/link")
    text = stack(command="touch /x/written", volumes=[f"{crew.directory}/link:/x"])
    crew.deploy("crew-link", text, "--detach")
    try:
        assert "team crew" in crew.cluster.deploy("trusting", text, "--detach").stderr
        for service in ("crew-link_app", "trusting_app"):
            crew.wait_for_error(service, "a symbolic link leads out")
    finally:
        crew.cluster.orch("stack", "rm", "crew-link", "trusting")
    assert not list(tmp_path.iterdir())


def test_a_link_swapped_in_after_the_check_is_not_mounted(crew: Crew, tmp_path: Path) -> None:
    """A replacement task is checked before its restart delay and mounted after it."""
    source = crew.directory / "swapped"
    source.mkdir()
    text = stack(command="touch /x/written", volumes=[f"{source}:/x"], deploy={"restart_policy": {"delay": "2s"}})
    crew.deploy("crew-race", text, "--detach")

    def is_prepared() -> bool:
        tasks = crew.cluster.tasks("crew-race_app")
        return any(task.status.state == task.desired_state == TASK_STATE_READY for task in tasks)

    try:
        wait_for(is_prepared, "a prepared replacement")
        source.rename(crew.directory / "old")
        source.symlink_to(tmp_path)
        crew.wait_for_error("crew-race_app", "a symbolic link leads out")
    finally:
        crew.orch("stack", "rm", "crew-race")
    assert not list(tmp_path.iterdir())


def test_the_permissions_bind_administrators_too(crew: Crew) -> None:
    """Nobody adds a privilege or another owner's volume to the team's services, or takes away what they use."""
    admin, docker = crew.cluster.orch, DockerCli(crew.cluster)
    deploy = ("deploy", "--grant", "--stack=crew", crew.cluster.file(stack(pid="host")))
    for run in (crew.orch, admin):
        assert "orch team update crew --allow host-pid" in run(*deploy, ok=False).stderr
    for words in (
        ("service", "update", "-d", "--cap-add=SYS_ADMIN", "crew_app"),
        ("service", "update", "-d", "--mount-add=src=vault_state,dst=/x", "crew_app"),
        ("create", "--name=crew-tool", "--network=none", "--privileged", "test:1"),
    ):
        for env in (crew.env, {}):
            assert "exceeds what team crew may use" in docker(*words, env=env, ok=False).stderr, words
    assert "crew_app uses" in admin("team", "update", "crew", f"--allow-rm=bind:{crew.directory}", ok=False).stderr


def test_a_member_stays_out_of_other_stacks(crew: Crew) -> None:
    """That covers their tasks, files, volumes and image names."""
    docker = partial(DockerCli(crew.cluster), env=crew.env)
    assert docker("service", "ls", "--format={{.Name}}").stdout == "crew_app\n"
    other = DockerCli(crew.cluster)("ps", "-q", "--filter=name=vault_app").stdout.strip()
    for words in (("exec", other, "true"), ("cp", f"{other}:/state", "-"), ("stop", other)):
        assert "no such container" in docker(*words, ok=False).stderr.lower(), words
    for words in (("tag", "test:1", "vault_app"), ("rmi", "--force", "test:1")):
        assert "admin" in docker(*words, ok=False).stderr, words
    for command in ("exec vault_app true", "service update --force vault_app", "stack rm vault"):
        assert "does not belong to team crew" in crew.orch(*command.split(), ok=False).stderr, command


def test_tasks_and_builds_keep_to_the_placement(crew: Crew, tmp_path: Path) -> None:
    """A global service leaves out the other nodes, and no build runs there."""
    assert sorted(crew.orch("service", "ps", "--format={{.Node}}", "crew_app").stdout.split()) == ["node-1", "node-2"]
    (tmp_path / "Dockerfile").write_text("FROM test:1\nRUN true\n")
    assert "team crew" in crew.orch("build", "--node", OFF_LIMITS, str(tmp_path), ok=False).stderr


@pytest.mark.parametrize("node", [1, 2], ids=["manager", "worker"])
def test_a_socket_acts_as_the_team(crew: Crew, node: int) -> None:
    """A task sees and enters the team's containers, and no others."""
    docker = DockerCli(crew.cluster, node=node)
    own, other = (docker("ps", "-q", f"--filter=name={name}").stdout.strip() for name in ("crew_app", "vault_app"))
    (task,) = (each for each in crew.cluster.running("crew_app") if container_id(each).startswith(own))
    inside = partial(docker, "-H", f"unix:///proc/{task.status.container.pid}/root/dev/orch/docker.sock")
    assert inside("ps", "-q").stdout.split() == [own]
    assert "vault" not in inside("volume", "ls").stdout + inside("network", "ls").stdout
    inside("exec", own, "true")
    for words in (("exec", other, "true"), ("logs", other)):
        assert "no such container" in inside(*words, ok=False).stderr.lower(), words
