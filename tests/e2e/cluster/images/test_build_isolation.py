"""A team's images and builds stay away from other stacks, and builds stay away from the node."""

import os
import select
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, Result, wait_for
from support.network.netlab import udp_socket

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("jobs, builds and teams are built in")]
Orch = Callable[..., Result]


@pytest.fixture(scope="module")
def limited(trio: Playground) -> Iterator[Orch]:
    """Runs orch as a member of the team `forge`, whose services may use the host's network."""
    trio.deploy("forge-kept", "services: {web: {image: 'test:1', scale: 0}}")
    with trio.team("forge", kept=["forge-kept"], privileges=["host-network"]):
        trio.orch("stack", "rm", "forge-kept")  # its names stay reserved
        yield partial(trio.orch, env=trio.user("builder", "--team=forge"))


@pytest.fixture
def servers(trio: Playground, tmp_path: Path, busybox: str) -> Iterator[list[str]]:
    """URLs of a file on the first node's loopback and on the second node's address."""
    (tmp_path / "page").write_text("content\n")
    addresses = {1: "127.0.0.1:8391", 2: f"{trio.node_layout(2).address}:8391"}
    serve = [busybox, "httpd", "-f", "-h", str(tmp_path), "-p"]
    processes = [
        subprocess.Popen(["nsenter", f"--net={trio.node_layout(node).namespace_path}", *serve, address])
        for node, address in addresses.items()
    ]
    urls = [f"http://{address}/page" for address in addresses.values()]
    try:
        wait_for(lambda: trio.run_on(1, busybox, "wget", "-Yoff", "-O", os.devnull, *urls, ok=False).status == 0, "web")
        yield urls
    finally:
        for process in processes:
            process.kill()
            process.wait()


def build(orch: Orch, directory: Path, steps: str, *options: str, ok: bool = True) -> str:
    (directory / "Dockerfile").write_text(f"FROM test:1\n{steps}\n")
    result = orch("image", "build", "--progress=plain", *options, str(directory), ok=ok)
    assert (result.status == 0) == ok, result
    return result.stderr


def test_foreign_names_are_refused_and_audited(trio: Playground, limited: Orch, tmp_path: Path) -> None:
    """By build, load, import and push, and also a name of a stack that the administrators have kept."""
    archive = str(tmp_path / "image.tar")
    assert "STACK_NAME" in build(limited, tmp_path, "", "-t", "victim:1", ok=False)
    assert "reserved for the administrators" in build(limited, tmp_path, "", "-t", "forge-kept_web:2", ok=False)
    trio.orch("image", "save", "test:1", "-o", archive)
    assert "STACK_NAME" in limited("image", "load", archive, ok=False).stderr
    assert "STACK_NAME" in limited("image", "import", archive, "victim:2", ok=False).stderr
    trio.orch("image", "tag", "test:1", "localhost:1/victim:3")
    assert "admin role" in limited("image", "push", "localhost:1/victim:3", ok=False).stderr
    trio.orch("image", "rm", "localhost:1/victim:3")
    log = trio.orch("events", "--audit", "--since", "1h", "--no-follow", "--filter=decision=denied").stdout
    for text in ("build image victim:1", "load images", "import image victim:2", "push image localhost:1/victim:3"):
        assert text in log


def test_limited_user_deploys_a_build(limited: Orch, tmp_path: Path) -> None:
    """The default image name of a stack file is within the scope, on every node."""
    (tmp_path / "Dockerfile").write_text("FROM test:1\nRUN rm /bin/vi\nUSER 1000\n")
    (tmp_path / "stack.yml").write_text("services: {web: {build: ., stop_signal: KILL, deploy: {mode: global}}}")
    limited("deploy", "--stack", "forge-built", str(tmp_path / "stack.yml"))
    limited("stack", "rm", "forge-built")


def test_caches_are_separate(trio: Playground, limited: Orch, tmp_path: Path) -> None:
    """Neither cached steps nor cache mounts pass from a limited user to an admin."""
    step = "RUN --mount=type=cache,target=/c mkdir /c/once"
    build(limited, tmp_path, step)
    assert "CACHED" in build(limited, tmp_path, step)
    assert "CACHED" not in build(trio.orch, tmp_path, step)


@pytest.mark.parametrize("step", ["RUN wget {}", "ADD {} /page"])
def test_builds_have_their_own_network(
    trio: Playground, limited: Orch, tmp_path: Path, servers: list[str], step: str
) -> None:
    """Other hosts are reachable; the node's loopback takes a privilege that limited users never have."""
    loopback, outside = map(step.format, servers)
    build(limited, tmp_path, outside)
    assert "refused" in build(trio.orch, tmp_path, loopback, ok=False)
    assert "host-network" in build(limited, tmp_path, loopback, "--network=host", ok=False)
    build(trio.orch, tmp_path, loopback, "--network=host")


@pytest.mark.slow
def test_a_teams_build_is_confined_like_its_tasks(trio: Playground, limited: Orch, tmp_path: Path) -> None:
    """It has no raw sockets."""
    ping = "RUN busybox ping -c 1 127.0.0.1"
    build(trio.orch, tmp_path, ping)
    assert "permission denied" in build(limited, tmp_path, ping, ok=False)


def test_confined_build_gets_its_secrets(limited: Orch, tmp_path: Path) -> None:
    """The runtime can mount a secret that the build wrote from inside its own mount namespace."""
    (tmp_path / "token").write_text("canary\n")
    step = "RUN --mount=type=secret,id=token tr a-z A-Z </run/secrets/token"
    assert "CANARY" in build(limited, tmp_path, step, "--secret", f"id=token,src={tmp_path}/token")


def test_git_cannot_reach_the_nodes_loopback(trio: Playground, tmp_path: Path, servers: list[str]) -> None:
    """The node runs git inside the build's network."""
    assert "connect" in build(trio.orch, tmp_path, f"ADD {servers[0]}.git /r", ok=False)
    assert "not found" in build(trio.orch, tmp_path, f"ADD {servers[1]}.git /r", ok=False)


def test_host_network_is_only_for_admins(clean: Playground, tmp_path: Path) -> None:
    """Even they get none on a node that denies it. The failed builds leave no network behind."""
    dockerfile = "RUN true\nRUN --network=host true"
    with clean.team("forge"):
        member = partial(clean.orch, env=clean.user("builder", "--team=forge"))
        assert "host-network" in build(member, tmp_path, dockerfile, ok=False)
    build(clean.orch, tmp_path, dockerfile)
    with clean.denying("host-network"):
        assert "host-network" in build(clean.orch, tmp_path, dockerfile, ok=False)


def test_a_deploy_asks_before_a_privileged_build(clean: Playground) -> None:
    """A stack file gets no root on the node through its build without a confirmation."""
    file = Path(clean.file("services: {web: {build: {context: ., privileged: true}, scale: 0}}"))
    file.with_name("Dockerfile").write_text("FROM test:1\nRUN --security=insecure true\n")
    deploy = ("deploy", "--stack=insecure", str(file))
    assert "add --grant" in clean.orch(*deploy, ok=False).stderr
    assert "insecure_web" not in clean.orch("image", "ls").stdout
    clean.orch(*deploy, "--grant")


def test_builds_cannot_reach_a_custom_overlay_port(clean: Playground, tmp_path: Path) -> None:
    """A step's UDP packets reach a port of the node until it becomes the cluster's overlay port."""
    node = clean.node_layout(1)
    step = f"RUN busybox timeout 1 busybox nslookup -type=a name. {node.address}:7789 || true"

    def is_reached() -> bool:
        with udp_socket(str(node.namespace_path)) as listener:
            listener.bind(("", 7789))
            build(clean.orch, tmp_path, step, "--no-cache")
            return bool(select.select([listener], [], [], 0)[0])

    assert is_reached()
    clean.orch("cluster", "update", "--data-path-port", "7789")
    try:
        wait_for(lambda: not is_reached(), "the port to be blocked")
    finally:
        clean.orch("cluster", "update", "--data-path-port", "4789")
