"""Replays problems that users have reported with other implementations of the Docker Engine API."""

import json
import re
import time
from collections.abc import Iterator

import pytest

from orch_proto import defaults
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", autouse=True)
def sleeper(docker: DockerCli) -> Iterator[None]:
    docker("run", "-d", "--name", "sleeper", "test:1")
    yield
    docker("rm", "-f", "sleeper")
    wait_for(lambda: docker("network", "rm", "standalone", ok=False).status == 0, "the network's removal")


def test_event_filters(api: ApiClient, docker: DockerCli) -> None:
    """An exit is called die (podman#16857), and the values of a filter are alternatives (podman#10507)."""
    since = time.time()
    for name in ("one", "two", "three"):
        docker("run", "--rm", "--name", name, "test:1", "true")
    filters = {"event": ["die"], "container": {"one": True, "two": True}}
    lines = api.request("GET", "/events", since=since, until=time.time(), filters=filters).body.splitlines()
    assert [json.loads(line)["Actor"]["Attributes"]["name"] for line in lines] == ["one", "two"]


def test_list_filters(api: ApiClient) -> None:
    """The old image filter works (podman#6797), and unused states match nothing (podman#29366)."""
    assert [len(api.get("/v1.24/images/json", filter=name)) for name in ("test:1", "absent")] == [1, 0]
    assert api.get("/containers/json", filters={"status": ["dead", "restarting"]}) == []


def test_times_are_rfc_3339(api: ApiClient) -> None:
    """Go clients can parse a container's times (podman#8329)."""
    details = api.get("/containers/sleeper/json")
    for text in (details["Created"], details["State"]["StartedAt"], details["State"]["FinishedAt"]):
        assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+Z", text)


def test_commands_that_cannot_start(docker: DockerCli) -> None:
    """A failed exec has an exit status (podman#7236)."""
    assert [docker("exec", "sleeper", program, ok=False).status for program in ("/bin", "/absent")] == [126, 127]


def test_docker_py_gets_the_output_of_quick_commands(api: ApiClient) -> None:
    """No output is lost when the client takes over the socket (docker-py#1732)."""
    with pytest.importorskip("docker").APIClient(f"unix://{api.path}") as client:
        for _ in range(20):
            assert client.exec_start(client.exec_create("sleeper", "echo hi")) == b"hi\n"


def test_old_clients(api: ApiClient) -> None:
    """Version 1.24 is served (traefik-library-image#87), including the plugin list (portainer#1593)."""
    for path in ("version", "info", "services", "tasks", "networks", "containers/json", "plugins"):
        assert api.request("GET", f"/v1.24/{path}").status == 200


@pytest.mark.timeout(300)
def test_silent_event_stream_stays_open(api: ApiClient, docker: DockerCli) -> None:
    """Idle timeouts spare a stream of events (docker-socket-proxy#21, traefik#11324)."""
    with api.connect() as client, client.makefile("rb") as stream:
        client.sendall(b"GET /v1.24/events HTTP/1.1\r\nHost: docker\r\n\r\n")
        time.sleep(defaults.GATEWAY_KEEPALIVE_MS / 1000 + 5)
        docker("exec", "sleeper", "true")
        assert any(b"exec_die" in line for line in stream)


def test_rollback_keeps_the_healthy_task(playground: Playground, api: ApiClient, docker: DockerCli) -> None:
    """A failed start-first update leaves the old task alone (moby#34111, moby#43081)."""
    policy = ("--update-order=start-first", "--rollback-order=start-first", "--update-failure-action=rollback")
    health = ("--health-cmd=true", "--health-interval=200ms", "--health-retries=1")
    docker("service", "create", "-d", "--init", "--name", "steady", *policy, *health, "test:1")
    try:
        [before] = playground.wait_running("steady", 1)
        docker("service", "update", "-d", "--health-cmd=false", "steady")
        wait_for(lambda: api.get("/services/steady")["UpdateStatus"]["State"] == "rollback_completed", "a rollback", 60)
        assert [task.id for task in playground.running("steady")] == [before.id]
    finally:
        docker("service", "rm", "steady")


def test_a_service_on_the_host_network(docker: DockerCli) -> None:
    """Docker's client looks the network up in the swarm scope, where Swarm has a copy of it."""
    docker("service", "create", "-d", "--name", "on-host", "--network", "host", "--replicas", "0", "test:1")
    template = "{{range .Spec.TaskTemplate.Networks}}{{.Target}}{{end}}"
    target = docker("service", "inspect", "-f", template, "on-host").stdout.strip()
    docker("service", "rm", "on-host")
    assert docker("network", "inspect", "-f", "{{.Name}}", target).stdout == "host\n"
