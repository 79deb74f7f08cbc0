"""Team members send specs of standalone containers that no client would write."""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import orch
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_TMPFS, PUBLISH_MODE_HOST, PortConfig
from support.cluster.playground_driver import Playground
from support.docker.clients import ApiClient, DockerCli, user_env

pytestmark = pytest.mark.long


@pytest.fixture
def volume(playground: Playground, docker: DockerCli) -> Iterator[str]:
    """Returns the anonymous volume of the container `bank-db`, which is outside the team `rogue`."""
    docker("run", "--name=bank-db", "-v", "/data", "test:1", "true")
    name = docker("inspect", "-f", "{{range .Mounts}}{{.Name}}{{end}}", "bank-db").stdout.strip()
    with playground.team("rogue", ports=[{"first": port, "last": port} for port in (80, 18472)]):
        yield name
        docker("rm", "-fv", "bank-db", "rogue-box", "bank-new", "bank-honest", ok=False)
    docker("volume", "rm", name, ok=False)
    playground.orch("network", "rm", "standalone", "rogue_standalone", ok=False)


def _create_as_limited_user(playground: Playground, folder: Path, spec: ServiceSpec) -> None:
    user_env(playground, folder, "mallory", "--team=rogue")

    async def create() -> None:
        async with (
            orch.connect(orch.ContextStore(folder / "orch").load("mallory")) as cluster,
            cluster.containers.create(spec) as container,
        ):
            await container.prepare()

    asyncio.run(create())


def test_rm_spares_a_volume_that_is_only_named(
    playground: Playground, docker: DockerCli, volume: str, tmp_path: Path
) -> None:
    """Admission does not check the source of a tmpfs, so it must not count as a volume that Compose handed over."""
    docker("rm", "bank-db")
    spec = orch.container_spec("test:1", name="rogue-box")
    spec.task.container.labels["com.docker.compose.replace"] = "old"
    spec.task.container.mounts.add(type=MOUNT_TYPE_TMPFS, source=volume, target="/data")
    _create_as_limited_user(playground, tmp_path, spec)
    docker("rm", "-v", "rogue-box")
    assert volume in docker("volume", "ls", "-q").stdout


def test_inspect_repeats_no_false_volumes_from(
    playground: Playground, docker: DockerCli, api: ApiClient, volume: str, tmp_path: Path
) -> None:
    """An administrator's tool, such as Watchtower, would give the volumes to the container that it recreates."""
    spec = orch.container_spec("test:1", name="rogue-box")
    spec.task.standalone.volumes_from.append("bank-db")
    _create_as_limited_user(playground, tmp_path, spec)
    old = api.get("/containers/rogue-box/json")
    api.request("POST", "/containers/create", old["Config"] | {"HostConfig": old["HostConfig"]}, name="bank-new")
    assert volume not in str(api.get("/containers/bank-new/json")["Mounts"])
    docker("create", "--name=bank-honest", "--volumes-from=bank-db:ro", "test:1")
    assert api.get("/containers/bank-honest/json")["HostConfig"]["VolumesFrom"] == ["bank-db:ro"]


def _edit(playground: Playground, name: str, edit: Callable[[ServiceSpec], None]) -> None:
    async def run() -> None:
        async with (
            orch.connect(str(playground.node.manager_socket)) as cluster,
            cluster.containers.open(name) as container,
        ):
            await container.edit(edit)

    asyncio.run(run())


@pytest.mark.usefixtures("volume")
def test_a_running_container_cannot_add_a_taken_port(playground: Playground, docker: DockerCli) -> None:
    """Its restart policy would start it with that port, and without admission."""
    playground.orch("service", "create", "-d", "--name=rogue-owner", "--replicas=0", "-p", "18472:80", "test:1")
    docker("run", "-d", "--init", "--name=rogue-box", "--restart=always", "test:1", "sleep", "600")
    port = PortConfig(published_port=18472, target_port=80, mode=PUBLISH_MODE_HOST)
    try:
        with pytest.raises(orch.FailedPrecondition, match="published by service rogue-owner"):
            _edit(playground, "rogue-box", lambda spec: spec.endpoint.ports.append(port))
    finally:
        playground.orch("service", "rm", "rogue-owner")


@pytest.mark.skipif(not shutil.which("haproxy"), reason="routes need HAProxy")
@pytest.mark.usefixtures("volume")
def test_a_container_cannot_start_on_the_port_of_routes(playground: Playground, docker: DockerCli) -> None:
    """It had the port before there were routes."""
    docker("run", "-d", "--init", "--name=rogue-box", "-p", "80:80", "test:1", "sleep", "600")
    docker("stop", "rogue-box")
    playground.deploy(
        "site", "services: {web: {image: 'test:1', init: true, x-orch: {routes: [{host: a.test, port: 80}]}}}", "-d"
    )
    try:
        assert "serves the cluster's routes" in docker("start", "rogue-box", ok=False).stderr
    finally:
        playground.orch("stack", "rm", "site")
