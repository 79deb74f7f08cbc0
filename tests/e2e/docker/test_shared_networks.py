"""A team deploys behind a common proxy."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import DockerCli, user_env

pytestmark = pytest.mark.long

PROXY = """
services:
  web: {image: "test:1", stop_signal: KILL, networks: [public]}
networks: {public: {name: public}}
"""
GUEST = """
services:
  web:
    image: test:1
    stop_signal: KILL
    hostname: edge_web
    networks: {public: {aliases: [later]}}
networks: {public: {external: true}}
"""


@pytest.fixture(autouse=True)
def teams(playground: Playground) -> Iterator[None]:
    with playground.team("guest"), playground.team("rival"):
        yield


def test_a_guest_is_reachable_and_captures_no_name(playground: Playground, docker: DockerCli, tmp_path: Path) -> None:
    """The refusal names the command. After it, the proxy resolves the guest by its full name only."""
    env = user_env(playground, tmp_path, "gus", "--team=guest")
    deploy = ("stack", "deploy", "--detach", "-c", playground.file(GUEST), "guest")

    def resolve(name: str) -> list[str]:
        command = ("nslookup", "-type=a", "-timeout=1", "-retry=1", f"{name}.")
        lines = playground.orch("exec", "edge_web", *command, ok=False).stdout.splitlines()
        return [line for line in lines if line.startswith("Address: ")]

    playground.deploy("edge", PROXY)
    try:
        own = resolve("web")
        assert "orch team update guest --network public" in docker(*deploy, env=env, ok=False).stderr
        for name in ("typo", "public"):
            assert "no such object" in docker("inspect", name, env=env, ok=False).stderr.lower()
        docker("inspect", "node-1", env=env)
        playground.orch("team", "update", "guest", "--network", "public")
        playground.orch("team", "update", "rival", "--network", "public")
        docker(*deploy, env=env)
        playground.wait_running("guest_web", 1)
        assert len(resolve("guest_web")) == len(own) == 1
        assert (resolve("web"), resolve("edge_web"), resolve("later")) == (own, own, [])
        assert "edge_web." not in docker("network", "inspect", "--verbose", "public", env=env).stdout
        seen = playground.orch("--host=gus", "network", "inspect", "public", env={"XDG_CONFIG_HOME": str(tmp_path)})
        assert "guest_web" in seen.stdout
        assert "rival" not in seen.stdout
        assert "cannot change network" in docker("network", "rm", "public", env=env, ok=False).stderr

        unshare = ("team", "update", "guest", "--network-rm", "public")
        assert "guest_web uses network public" in playground.orch(*unshare, ok=False).stderr
        docker("service", "update", "--detach", "--network-rm", "public", "guest_web", env=env)
        wait_for(lambda: playground.orch(*unshare, ok=False).status == 0, "the end of the update", 60)
        assert "orch team update guest --network public" in docker(*deploy, env=env, ok=False).stderr
        assert "public" not in docker("network", "ls", env=env).stdout
    finally:
        playground.orch("stack", "rm", "guest", ok=False)
        playground.orch("stack", "rm", "edge")
