"""Members of a team run containers as easily as others do, and clean up after them."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import orch
from orch._node_calls import ask_nodes
from orch_proto.node_pb2 import NodeCall
from support.cluster.playground_driver import Playground
from support.docker.clients import DockerCli, user_env

pytestmark = pytest.mark.long


@pytest.fixture
def env(playground: Playground, docker: DockerCli, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Returns the variables with which `docker` and `orch` act as a member of the team `lab`."""
    with playground.team("lab"):
        variables = user_env(playground, tmp_path, "lara", "--team=lab")
        yield variables | {"XDG_CONFIG_HOME": str(tmp_path), "ORCH_CONTEXT": "lara", "ORCH_HOST": ""}
    if left := docker("ps", "-aq", "--filter=is-task=false").stdout.split():
        docker("rm", "-fv", *left)
    docker("volume", "prune", "-f")
    docker("volume", "rm", "lab_data", ok=False)
    playground.orch("network", "rm", "standalone", "lab_standalone", ok=False)


def test_orch_run_needs_no_options(playground: Playground, docker: DockerCli, env: dict[str, str]) -> None:
    """The default name and network are the team's, as with ``docker run``."""
    assert playground.orch("run", "test:1", "echo", "hello", env=env).stdout == "hello\n"
    name, network = docker("ps", "-a", "--format={{.Names}} {{.Networks}}", env=env).stdout.split()
    assert (name.startswith("lab-"), network) == (True, "bridge")
    playground.orch("network", "disconnect", "standalone", name, env=env)
    playground.orch("network", "connect", "standalone", name, env=env)
    refusal = playground.orch("network", "rm", "lab_standalone", env=env, ok=False).stderr
    assert f"it is used by container {name}" in refusal


def test_owners_remove_the_anonymous_volumes_that_rm_leaves(
    playground: Playground, docker: DockerCli, env: dict[str, str]
) -> None:
    """They can neither see nor remove those of others, whatever labels these have."""

    def leave_volume(name: str, user: dict[str, str]) -> str:
        docker("run", f"--name={name}", "--mount=dst=/data,volume-label=orch.owner=lab", "test:1", "true", env=user)
        volume = json.loads(docker("inspect", name).stdout)[0]["Mounts"][0]["Name"]
        docker("rm", name, env=user)
        return str(volume)

    foreign, own = leave_volume("labour", {}), [leave_volume("lab-job", env) for _ in range(4)]
    docker("volume", "create", "lab_data", env=env)
    assert set(docker("volume", "ls", "-q", env=env).stdout.split()) == {*own, "lab_data"}
    assert "no such volume" in docker("volume", "rm", foreign, env=env, ok=False).stderr
    assert "anonymous volumes" in docker("volume", "rm", "lab_data", env=env, ok=False).stderr
    assert "anonymous volumes" in docker("volume", "prune", "-af", env=env, ok=False).stderr
    docker("volume", "rm", own[0], env=env)
    playground.orch("volume", "rm", own[1], env=env)
    assert set(docker("volume", "prune", "-f", env=env).stdout.split()) & {*own, foreign} == set(own[2:])
    docker("system", "prune", "-af", "--volumes", env=env)
    assert {foreign, "lab_data"} <= set(docker("volume", "ls", "-q").stdout.split())


def test_no_team_owns_the_files_of_forgotten_containers(playground: Playground) -> None:
    """Their volumes are named ``orphan-*``, and hold the data of any stack."""
    for name in ("orphan", "orphan-bank"):
        assert "for its own objects" in playground.orch("team", "create", name, "--adopt", ok=False).stderr


def test_patterns_of_a_prune_come_only_from_the_manager(docker: DockerCli, env: dict[str, str]) -> None:
    """Nodes compile and cache them, so a user could otherwise take their processor and memory."""
    docker("run", "--name=lab-job", "-v/data", "test:1", "true", env=env)
    docker("rm", "lab-job", env=env)

    async def prune(**patterns: list[str]) -> int:
        async with orch.connect(orch.ContextStore(Path(env["XDG_CONFIG_HOME"], "orch")).load("lara")) as cluster:
            [response] = await ask_nodes(cluster.volumes._connection, NodeCall(volume_prune=patterns), "prune", "")
            return len(response.result.volume_prune.deleted)

    with pytest.raises(orch.PermissionDenied):
        asyncio.run(prune(only=["none"]))
    assert asyncio.run(prune(keep=["*"])) == 1
