"""Builds that push images and shared caches to a registry that requires a login."""

import asyncio
import json
import os
from base64 import b64encode
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path

import pytest

import orch
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from support.cluster.commands import background, records
from support.cluster.node_registry import registry_on_first_node
from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, Result, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.images.registries import USER, needs_registry

pytestmark = [pytest.mark.slow, needs_registry]
DOCKERFILE = """\
FROM --platform=$BUILDPLATFORM test:1 AS make
ARG TARGETARCH
RUN cat /proc/sys/kernel/random/uuid >/made
FROM {base}
COPY --from=make /made /
"""


@pytest.fixture(scope="module")
def host(playground: Playground) -> Iterator[str]:
    """The registry's address. The cluster is logged in to it."""
    with registry_on_first_node(playground, requires_login=True) as registry:
        playground.orch("login", registry.host, "-u", USER[0], "--password-stdin", stdin=USER[1])
        yield registry.host
        playground.orch("logout", registry.host)


def test_the_cache_of_a_stack_file_travels(playground: Playground, host: str, tmp_path: Path) -> None:
    """A node that has lost the image and its own cache runs no stage again."""
    (tmp_path / "Dockerfile").write_text(DOCKERFILE.format(base="test:1"))
    cache = f"type=registry,ref={host}/cache:1"
    (tmp_path / "stack.yml").write_text(
        f"services: {{app: {{image: 'travel:1', scale: 0, "
        f"build: {{context: ., cache_from: ['{cache}'], cache_to: ['{cache},mode=max']}}}}}}"
    )
    made = set()
    for _ in range(2):
        playground.orch("deploy", "--build", "--stack", "travel", str(tmp_path / "stack.yml"))
        made.add(playground.orch("run", "--rm", "--network", "none", "travel:1", "cat", "/made").stdout)
        playground.orch("stack", "rm", "travel")
        playground.orch("image", "rm", "-f", "travel:1")
        playground.orch("builder", "prune", "-f")
    assert len(made) == 1


def test_several_platforms_are_pushed_and_audited(playground: Playground, host: str, tmp_path: Path) -> None:
    """The name stands for an index in the registry, and for nothing on the node."""
    (tmp_path / "Dockerfile").write_text(DOCKERFILE.format(base="scratch"))
    name = f"{host}/both:1"
    build = ("build", "--platform", "linux/arm64,linux/amd64", "-t", name, str(tmp_path))
    assert "add --push" in playground.orch(*build, ok=False).stderr
    digest = playground.orch(*build, "--push").stdout.strip()
    assert playground.orch("image", "inspect", name, ok=False).status
    for platform in ("linux/arm64", "linux/amd64"):
        pulled = playground.orch("pull", "--platform", platform, name)
        assert digest in pulled.stdout + pulled.stderr
    assert records(playground, f"action=build image {name} and push {name} on {playground.node.hostname}")


@pytest.mark.parametrize("platforms", ["linux/arm64,linux/amd64", "linux/amd64"])
def test_a_push_leaves_no_stale_name(playground: Playground, host: str, tmp_path: Path, platforms: str) -> None:
    """A deploy would prefer it to the registry. The old image stays, because a rollback may need it."""
    (tmp_path / "Dockerfile").write_text(DOCKERFILE.format(base="scratch"))
    name = f"{host}/stale:1"
    old = playground.orch("build", "--label", "old=1", "-t", name, str(tmp_path)).stdout.strip()
    playground.orch("build", "--push", "--platform", platforms, "-t", name, str(tmp_path))
    assert playground.orch("image", "inspect", name, ok=False).status
    playground.orch("image", "rm", old)


def test_a_team_pushes_only_with_its_own_login(playground: Playground, host: str, tmp_path: Path) -> None:
    """The cluster's login serves it for reading a cache, but neither for writing one nor for pushing an image."""
    (context := tmp_path / "app").mkdir()
    (context / "Dockerfile").write_text(DOCKERFILE.format(base="scratch"))
    theirs, cache, image = (f"{host}/shared:{tag}" for tag in ("admin", "team", "image"))
    playground.orch("build", "--no-cache", "--cache-to", theirs, str(context))

    def build(*options: str, password: str = "") -> Result:
        auths = {host: {"auth": b64encode(f"{USER[0]}:{password}".encode()).decode()}} if password else {}
        (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))
        return playground.orch("build", *options, str(context), env=member | {"DOCKER_CONFIG": str(tmp_path)}, ok=False)

    with playground.team("red"):
        member = playground.user("rita", "--team=red")
        assert f"run: docker login {host}" in build("--push", "-t", image).stderr
        assert "denied write access to your login" in build("--push", "-t", image, password="wrong").stderr
        output = build("--cache-from", theirs, "--cache-to", cache).stderr
        assert output.count("CACHED") == 2
        assert f"WARNING: cannot write the cache {cache}" in output
        assert all("no such image" in playground.orch("pull", name, ok=False).stderr for name in (cache, image))

        pushed = build("--no-cache", "--push", "-t", image, "--cache-to", cache, password=USER[1])
        assert (pushed.status, "WARNING" in pushed.stderr) == (0, False), pushed
    assert playground.orch("image", "inspect", image, ok=False).status
    playground.orch("pull", image)
    assert playground.orch("build", "-q", "--cache-from", cache, str(context)).stdout == pushed.stdout
    assert records(playground, "caller=rita", f"action=push {image}, {cache}")


def test_a_worker_builds_without_writing_the_cache(trio: Playground, tmp_path: Path) -> None:
    """Its own socket has no audit log, so nothing is pushed from there."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
    name = "localhost:1/cache:1"
    assert f"cannot write the cache {name}" in trio.orch("build", "--cache-to", name, str(tmp_path), node=2).stderr
    assert "on a manager" in trio.orch("build", "--push", "-t", name, str(tmp_path), node=2, ok=False).stderr


class _AskedLogins(orch.BuildSource):
    """Notes the registries whose logins it is asked for. Only the node can tell that the build uses the second."""

    has_credentials = True

    def __init__(self) -> None:
        self.registries: set[str] = set()

    async def dockerfile(self) -> tuple[str, str]:
        return "Dockerfile", "FROM scratch\nENV OTHER=localhost:2/other\nCOPY --from=${OTHER} / /\n"

    async def listing(self, _context: str, _paths: object, /) -> orch.BuildListing:
        return orch.BuildListing()

    async def files(self, _context: str, _positions: object, /) -> AsyncGenerator[bytes]:
        for chunk in ():
            yield chunk

    async def login(self, registry: str, /) -> None:
        self.registries.add(registry)


def test_a_worker_that_nobody_chose_is_not_trusted(trio: Playground) -> None:
    """It may not assign names afterwards, and gets logins only for the registries that the client finds."""
    source = _AskedLogins()
    build = orch.Build(
        "", image="localhost:1/a", push=True, platforms=[os.uname().machine], cache_from=["localhost:1/c"]
    )
    events: list[orch.BuildEvent] = []

    async def run() -> None:
        async with orch.connect(f"unix://{trio.node.manager_socket}") as cluster:
            await cluster.images.build(build, source=source, on_event=events.append)

    def sources() -> list[list[str]]:
        return [[*each.node.image_sources] for each in trio.objects(OBJECT_KIND_NODE)]

    before = sources()
    trio.orch("node", "update", "--availability", "pause", trio.node.hostname)
    try:
        with pytest.raises(orch.OrchError, match="localhost:2"):
            asyncio.run(run())
    finally:
        trio.orch("node", "update", "--availability", "active", trio.node.hostname)
    assert events[0].text.endswith(trio.node_layout(2).hostname)
    assert (sources(), source.registries) == (before, {"localhost:1"})


def test_a_cache_needs_no_quorum(tmp_path: Path) -> None:
    """A manager without one builds as it does without ``--cache-to``, and warns."""
    (context := tmp_path / "app").mkdir()
    (context / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
    pair = Playground(f"cache-{os.getpid()}", unique_subnet(3), tmp_path, managers=2)
    with running_playground(pair):
        pair.power_off(2)
        built = pair.orch("build", "--cache-to", "localhost:1/cache:1", str(context))
    assert "WARNING: cannot write the cache localhost:1/cache:1" in built.stderr


@pytest.mark.long
@pytest.mark.parametrize("signal", ["TERM", pytest.param("KILL", marks=pytest.mark.slow)])
def test_a_relayed_build_outlasts_the_leader(tmp_path: Path, busybox: str, signal: str) -> None:
    """The step that was running starts again, and the earlier one comes from the cache."""
    (context := tmp_path / "app").mkdir()
    (context / "Dockerfile").write_text("FROM test:1\nRUN touch /first\nRUN echo run$((1+1)); sleep 8\n")
    managers = Playground(f"relay-{os.getpid()}", unique_subnet(3), tmp_path, managers=3)
    with running_playground(managers):
        build_test_image(managers, Path(busybox))
        leader = managers.node_layout(managers.leader())
        other = next(node for node in managers.layout.nodes if node != leader)
        host = f"unix://{other.manager_socket}"
        output = tmp_path / "output"
        with background(output, "--host", host, "build", "--node", other.hostname, str(context)) as building:
            wait_for(lambda: "run2" in output.read_text(), "the step to run")
            managers.playground("kill", leader.hostname, "--signal", signal)
            assert building.wait(COMMAND_TIMEOUT_S) == 0, output.read_text()
    assert "CACHED" in output.read_text().partition("building again")[2]
