"""What inspect says about real containers: networks, ports and volumes."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from orch_proto.version import VERSION
from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, wait_for
from support.docker.clients import CACHE, ApiClient, DockerCli, user_env

SERVER = 'FROM test:1\nEXPOSE 80\nVOLUME /data\nSTOPSIGNAL KILL\nCMD ["httpd", "-f", "-h", "/etc"]\n'
TESTCONTAINERS = """
from urllib.request import urlopen
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import HttpWaitStrategy

server = DockerContainer("inspected:1").with_exposed_ports(80).with_copy_into_container(b"copied", "/etc/index.html")
with server.waiting_for(HttpWaitStrategy(80)):
    print(urlopen(f"http://{server.get_container_host_ip()}:{server.get_exposed_port(80)}").read().decode())
    client, container = server.get_docker_client(), server.get_wrapped_container().id
    assert client.network_name(container) == "bridge" and client.bridge_ip(container) and client.gateway_ip(container)
"""


@pytest.fixture(scope="module")
def image(playground: Playground, docker: DockerCli, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """An image that exposes a port and declares a volume. Afterwards, the tests' containers are removed."""
    context = tmp_path_factory.mktemp("inspected")
    (context / "Dockerfile").write_text(SERVER)
    playground.orch("image", "build", "--tag", "inspected:1", str(context))
    yield "inspected:1"
    if containers := docker("ps", "-aq", "--filter=ancestor=inspected:1").stdout.split():
        docker("rm", "-fv", *containers)
    playground.orch("network", "rm", "standalone", "own_standalone", "inspected-a", "inspected-b", ok=False)
    playground.orch("volume", "rm", "inspected", ok=False)
    playground.orch("image", "rm", "inspected:1", ok=False)


def copy_request(old: Any) -> dict[str, object]:
    networks = {"EndpointsConfig": old["NetworkSettings"]["Networks"]}
    return {**old["Config"], "HostConfig": old["HostConfig"], "NetworkingConfig": networks}


def test_version_fits_the_api(api: ApiClient) -> None:
    """Clients compare it with Docker's releases."""
    versions = api.get("/version")["Version"], api.get("/info")["ServerVersion"]
    assert {*versions, api.get("/nodes")[0]["Description"]["Engine"]["EngineVersion"]} == {f"26.1.0+orch.{VERSION}"}


@pytest.mark.long
def test_inspect_creates_an_equal_container(docker: DockerCli, api: ApiClient, image: str) -> None:
    """An updater removes the old container, creates a copy and connects it again, with its data."""
    docker("network", "create", "--subnet=10.77.0.0/24", "inspected-a")
    docker("network", "create", "inspected-b")
    networks = ("--network=name=inspected-a,ip=10.77.0.9,alias=x", "--network=inspected-b")
    options = ("-v", "inspected:/v:rw", "--tmpfs=/t", "-P", "-p", "18450-18452:81", "--stop-timeout=-1")
    docker("run", "-d", "--name=copied", *networks, *options, image)
    docker("exec", "copied", "touch", "/v/rows")
    old = api.get("/containers/copied/json")
    docker("rm", "-fv", "copied")
    response = api.request("POST", "/containers/create", copy_request(old), name="copied")
    assert (response.status, response.json().get("Warnings")) == (201, []), response
    for name, endpoint in old["NetworkSettings"]["Networks"].items():
        docker("network", "disconnect", "-f", name, "copied")
        body = {"Container": "copied", "EndpointConfig": endpoint}
        assert api.request("POST", f"/networks/{name}/connect", body).status == 200
    docker("start", "copied")
    docker("exec", "copied", "ls", "/v/rows")
    new = api.get("/containers/copied/json")
    assert (new["Config"], new["HostConfig"]) == (old["Config"], old["HostConfig"])
    assert new["NetworkSettings"]["Networks"]["inspected-a"]["IPAddress"] == "10.77.0.9"

    docker("stop", "copied")
    docker("network", "disconnect", "inspected-b", "copied")
    assert list(api.get("/containers/copied/json")["NetworkSettings"]["Networks"]) == ["inspected-a"]


@pytest.fixture(params=["", "own"])
def team(request: pytest.FixtureRequest, playground: Playground) -> Iterator[str]:
    """Runs a test for the administrators, and for a team."""
    with playground.team("own"):
        yield request.param


@pytest.mark.long
def test_default_network_is_bridge(
    playground: Playground, docker: DockerCli, image: str, tmp_path: Path, team: str
) -> None:
    """It has one name and ID in every answer, and is never removed."""
    env = user_env(playground, tmp_path, "olga", f"--team={team}") if team else {}
    name = f"{team}_bridged".lstrip("_")

    def words(*command: str) -> list[str]:
        return docker(*command, env=env).stdout.split()

    [container] = words("run", "-d", f"--name={name}", image)
    [details] = json.loads(docker("inspect", name, env=env).stdout)
    [network] = json.loads(docker("network", "inspect", "bridge", env=env).stdout)
    settings = details["NetworkSettings"]
    endpoint = settings["Networks"]["bridge"]
    assert (details["HostConfig"]["NetworkMode"], endpoint["NetworkID"]) == ("bridge", network["Id"])
    assert endpoint["Gateway"] == str(docker.playground.node.address)
    assert network["Containers"][container]["IPv4Address"].startswith(f"{endpoint['IPAddress']}/")
    assert not {"standalone", *([f"{team}_standalone"] if team else [])} & {*words("network", "ls")}
    for reference in ("bridge", network["Id"][:12]):
        assert name in words("ps", f"--filter=network={reference}")
        words("network", "disconnect", reference, name)
        assert name not in words("ps", "--filter=network=bridge")
        words("network", "connect", reference, name)
    connected = ("events", "--since=5m", "--until=0s", "--filter=network=bridge", "--format={{.Actor.Attributes}}")
    wait_for(lambda: container in docker(*connected, env=env).stdout, "an event of the network")
    words("rm", "-fv", name)
    assert "pre-defined" in docker("network", "rm", "bridge", env=env, ok=False).stderr
    assert not [word for word in words("network", "prune", "-f") if word.endswith("standalone")]


@pytest.mark.long
def test_chosen_ports(playground: Playground, docker: DockerCli, api: ApiClient, image: str) -> None:
    """-P and ranges give each container a port of its own, which is reported as soon as it has started."""
    ports = []
    for client in (docker, playground.orch):
        for options in (("-P",), ("-p", "80"), ("-p", "18460-18461:80")):
            container = client("run", "-d", *options, image).stdout.strip()
            details = api.get(f"/containers/{container}/json")
            [binding] = details["NetworkSettings"]["Ports"]["80/tcp"]
            ports.append(int(binding["HostPort"]))
            assert playground.get(ports[-1], "/hostname").strip() == details["Config"]["Hostname"]
    assert (len(set(ports)), ports[2::3]) == (6, [18460, 18461])
    assert "no port is left between 18460 and 18461" in docker("run", "-p", "18460-18461:80", image, ok=False).stderr
    assert "2376 is reserved" in docker("run", "-p", "2370-2376:80", image, ok=False).stderr


@pytest.mark.long
def test_anonymous_volumes_can_be_shared(docker: DockerCli, api: ApiClient, image: str) -> None:
    """Inspect names an image's volume, and --volumes-from mounts it."""
    docker("run", "--name=lender", image, "touch", "/data/rows")
    [mount] = api.get("/containers/lender/json")["Mounts"]
    assert mount["Source"] == api.get(f"/volumes/{mount['Name']}")["Mountpoint"]
    result = docker("run", "--rm", "--volumes-from=lender:ro", image, "sh", "-c", "ls /data; touch /data/x", ok=False)
    assert (result.stdout, "Read-only" in result.stderr) == ("rows\n", True)
    assert "No such container" in docker("run", "--volumes-from=nobody", image, ok=False).stderr


@pytest.mark.long
@pytest.mark.parametrize("ryuk", [False, True], ids=["documented", "with-ryuk"])
def test_testcontainers(docker: DockerCli, image: str, tmp_path: Path, *, ryuk: bool) -> None:
    """It starts a container, copies a file in before the start, reaches its port and removes it."""
    if not (python := CACHE / "client-suites/bin/python").exists():
        pytest.skip("Testcontainers is missing: run tests/scripts/install-clients.sh --long")
    env = docker.env | {"TESTCONTAINERS_RYUK_DISABLED": str(not ryuk)}
    env["TESTCONTAINERS_CONNECTION_MODE"] = "gateway_ip"  # as inside a container: the node is not localhost
    # A stand-in for Ryuk, which mounts the socket as on an installed node.
    env |= {"RYUK_CONTAINER_IMAGE": "ryuk:1", "TESTCONTAINERS_DOCKER_SOCKET_OVERRIDE": "/run/orch/docker.sock"}
    acknowledge = "echo Started && exec busybox nc -ll -p 8080 -e sh -c 'echo ACK; cat >/dev/null'"
    (tmp_path / "Dockerfile").write_text(f"FROM test:1\nCMD {acknowledge}\n")
    docker.playground.orch("image", "build", "--tag", "ryuk:1", str(tmp_path))
    before = docker("ps", "-aq", f"--filter=ancestor={image}").stdout
    command = [str(python), "-c", TESTCONTAINERS]
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)
    assert (result.returncode, result.stdout) == (0, "copied\n"), result.stderr
    assert docker("ps", "-aq", f"--filter=ancestor={image}").stdout == before
    docker("rmi", "-f", "ryuk:1")
