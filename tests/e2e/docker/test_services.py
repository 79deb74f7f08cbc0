"""Services and tasks through the Docker API."""

import asyncio
import http.client
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils
from aiohttp import web as aiohttp_web

from orch import Principal, Services
from orch_gateway.backend import Backend, Upstreams
from orch_gateway.docker.app import add_docker_api
from orch_proto import defaults
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_rpc.callers import UserRole
from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.docker.clients import ApiClient, DockerCli

QUICK = ("--stop-grace-period=0s", "--update-monitor=200ms", "--rollback-monitor=200ms", "--no-resolve-image")


@pytest.fixture
def web(api: ApiClient, playground: Playground) -> Iterator[str]:
    """A service name. Teardown removes the service."""
    yield "api-web"
    api.request("DELETE", "/services/api-web")
    wait_for(lambda: "api-web" not in playground.services(), "the removal of the service")


def create(api: ApiClient, name: str, replicas: int = 0, **container: object) -> Any:
    template = {"ContainerSpec": {"Image": "test:1", "StopGracePeriod": 0, **container}}
    mode = {"replicated": {"Replicas": replicas}}
    spec = {"Name": name, "Labels": {"a": "1", "b": "2"}, "TaskTemplate": template, "Mode": mode}
    response = api.request("POST", "/services/create", spec)
    assert response.status == 201, response
    return api.get(f"/services/{name}")


def test_log_sizes_are_written_as_in_stack_files(api: ApiClient, playground: Playground, web: str) -> None:
    """A size that a stack file accepts runs, and an invalid size is refused before the service exists."""

    def create_with(size: str) -> Any:
        log_driver = {"Name": "json-file", "Options": {"max-size": size}}
        template = {"ContainerSpec": {"Image": "test:1", "StopGracePeriod": 0}, "LogDriver": log_driver}
        return api.request("POST", "/services/create", {"Name": web, "TaskTemplate": template})

    def is_running() -> bool:
        tasks = [task for task in api.get("/tasks") if task["ServiceID"] == api.get(f"/services/{web}")["ID"]]
        return [task["Status"]["State"] for task in tasks] == ["running"]

    assert create_with("10x").status == 400
    assert web not in playground.services()
    assert create_with("10mb").status == 201
    wait_for(is_running, "a running task")


@pytest.mark.long
def test_commands_wait_for_convergence(each_docker: DockerCli, playground: Playground, web: str) -> None:
    """Create, update, rollback and scale return when the tasks run, and scaling replaces nothing."""

    def running() -> dict[str, list[str]]:
        return {task.id: list(task.spec.container.env) for task in playground.running(web)}

    each_docker("service", "create", "--name", web, *QUICK, "--env", "V=1", "test:1")
    assert list(running().values()) == [["V=1"]]
    each_docker("service", "update", "--env-rm", "V", web)
    assert list(running().values()) == [[]]
    each_docker("service", "rollback", web)
    before = running()
    assert list(before.values()) == [["V=1"]]
    assert "converged" in each_docker("service", "scale", f"{web}=3").stdout
    assert len(running()) == 3
    assert before.keys() < running().keys()
    assert each_docker("service", "ls", "-f", f"name={web}", "--format", "{{.Replicas}}").stdout == "3/3\n"


@pytest.mark.long
@pytest.mark.parametrize(("mode", "count"), [(("replicated-job", "--replicas=2"), 2), (("global-job",), 1)])
def test_jobs_are_awaited(each_docker: DockerCli, web: str, mode: tuple[str, ...], count: int) -> None:
    """The docker command waits for every run of a job, whose tasks get the generic resources that they reserve."""
    options = ("--mode", *mode, "--generic-resource=gpu=1", "--no-resolve-image")
    each_docker("service", "create", "--name", web, *options, "test:1", "sh", "-uc", ": $DOCKER_RESOURCE_GPU")
    assert f"({count}/{count} completed)" in each_docker("service", "ls").stdout
    each_docker("service", "update", "--force", web)
    assert each_docker("service", "ps", web, "--format", "{{.CurrentState}}").stdout.count("Complete") == 2 * count


@pytest.mark.long
def test_failed_update_is_reported(each_docker: DockerCli, playground: Playground, web: str) -> None:
    """An update whose tasks crash ends with an error, and can be rolled back."""
    each_docker("service", "create", "--name", web, *QUICK, "test:1")
    result = each_docker("service", "update", "--args=false", "--update-monitor=5m", web, ok=False)
    assert result.status
    assert "update paused" in result.stderr
    each_docker("service", "update", "--rollback", web)
    assert len(playground.running(web)) == 1


def test_filters_and_removal(api: ApiClient, playground: Playground, web: str) -> None:
    """Filters have Docker's meaning, and the name of a removed service can be used at once."""
    create(api, web, 1)
    (task,) = playground.wait_running(web, 1)
    for path, key, matching, other in (
        ("/services", "name", ["api-", "x"], ["web"]),
        ("/services", "label", ["a", "b=2"], ["a", "b=1"]),
        ("/services", "mode", ["replicated"], ["global"]),
        ("/tasks", "name", [f"{web}.1"], [f"{web}.2"]),
        ("/tasks", "id", [task.id[:5]], [task.id[5:]]),
        ("/tasks", "desired-state", ["running"], ["shutdown"]),
    ):
        assert len(api.get(path, filters={"label": ["a=1"], key: matching})) == 1
        assert api.get(path, filters={"label": ["a=1"], key: other}) == []
    assert api.get("/tasks", filters={"service": [web], "node": ["node-1"]})[0]["ID"] == task.id
    assert api.get(f"/tasks/{task.id[:12]}")["Status"]["State"] == "running"
    api.request("DELETE", f"/services/{web}")
    assert api.request("GET", f"/services/{web}").json() == {"message": f"service {web} not found"}
    assert create(api, web)["ID"] != task.service_id


def test_update_needs_the_current_spec(api: ApiClient, web: str) -> None:
    """The version read right after creation works once, and the old spec becomes PreviousSpec."""
    service = create(api, web)
    path = f"/services/{web}/update?version={service['Version']['Index']}"
    assert api.request("POST", path, service["Spec"] | {"Labels": {}}).status == 200
    assert api.get(f"/services/{web}")["PreviousSpec"] == service["Spec"]
    for outdated in (path, f"/services/{web}/update?version=0"):
        response = api.request("POST", outdated, service["Spec"])
        assert response.status == 500
        assert response.json()["message"].endswith("update out of sequence")


def test_update_is_retried_after_a_race(api: ApiClient, web: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """An update succeeds although the service's version is outdated by the time it reaches the manager."""
    create(api, web)

    async def scenario() -> None:
        app, upstreams, lags = aiohttp_web.Application(), Upstreams(api.path.parent, api.path.parent), iter([1])
        update = Services._update

        def late_update(services: Services, request: Any, *rest: Any) -> Any:
            request.version_index -= next(lags, 0)
            return update(services, request, *rest)

        monkeypatch.setattr(Services, "_update", late_update)
        add_docker_api(app, lambda _http: Backend(upstreams, Principal("racer", UserRole.ADMIN)))
        async with test_utils.TestClient(test_utils.TestServer(app)) as client:
            service = await (await client.get(f"/services/{web}")).json()
            path = f"/services/{web}/update?version={service['Version']['Index']}"
            response = await client.post(path, json=service["Spec"] | {"Labels": {}})
            assert response.status == 200, await response.text()
        assert not list(lags)

    asyncio.run(scenario())


def poll(connection: http.client.HTTPConnection, path: str) -> tuple[int, Any]:
    connection.request("GET", path)
    response = connection.getresponse()
    return response.status, json.load(response)


def test_polling_sees_writes(api: ApiClient, playground: Playground, web: str) -> None:
    """An open connection sees the gateway's writes at once, and a new connection sees every write."""
    connection = http.client.HTTPConnection("docker")
    with api.connect() as connection.sock:
        create(api, web)
        playground.orch("service", "scale", "--detach", f"{web}=1")
        assert poll(connection, f"/services/{web}")[1]["Spec"]["Mode"] == {"Replicated": {"Replicas": 1}}
        api.request("DELETE", f"/services/{web}")
        assert poll(connection, f"/services/{web}")[0] == 404


@pytest.mark.long
@pytest.mark.embedded
def test_polling_fails_without_a_quorum(tmp_path: Path) -> None:
    """A manager that has lost its quorum responds with 503 instead of what it has cached."""
    cluster = Playground(f"poll-{os.getpid()}", unique_subnet(5), tmp_path, managers=2)
    connection = http.client.HTTPConnection("docker")
    with running_playground(cluster), ApiClient(cluster.node.docker_socket).connect() as connection.sock:
        assert poll(connection, "/services") == (200, [])
        cluster.power_off(2)
        time.sleep(defaults.DOCKER_POLL_AGE_MS / 1000)
        assert poll(connection, "/services")[0] == 503


@pytest.mark.long
@pytest.mark.needs("docker-registry")
def test_server_follows_a_moved_tag(
    docker: DockerCli, api: ApiClient, playground: Playground, web: str, busybox: str
) -> None:
    """The server pins a tag. Scaling keeps the pin, and sending the tag again gets the registry's newest image."""

    def image() -> str:
        return str(api.get(f"/services/{web}")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])

    with registry_on_first_node(playground, requires_login=False) as registry:
        name = f"{registry.host}/moving:1"
        on_node(playground.node, lambda: registry.push("moving", "1", busybox_image(busybox, "old")))
        docker("pull", name)
        create(api, web, Image=name)
        first = image()
        assert first.startswith(f"{name}@sha256:")
        on_node(playground.node, lambda: registry.push("moving", "1", busybox_image(busybox, "new")))
        docker("service", "scale", "--detach", f"{web}=0")
        assert image() == first
        docker("service", "update", "--detach", "--no-resolve-image", "--image", name, web)
        assert image() not in {first, name}


@pytest.mark.long
def test_commands_wait_for_programs_to_exit(each_docker: DockerCli, playground: Playground) -> None:
    """Scaling down, a start-first update and a stack's removal return only when the old programs have been killed."""

    def programs() -> int:
        return sum(task.status.state == TASK_STATE_RUNNING for task in playground.tasks("slow_web"))

    deploy = "{replicas: 2, update_config: {order: start-first, monitor: 200ms}}"
    file = playground.file(f"services: {{web: {{image: 'test:1', stop_grace_period: 4s, deploy: {deploy}}}}}")
    each_docker("stack", "deploy", "--detach=false", "--resolve-image=never", "-c", file, "slow")
    try:
        each_docker("service", "update", "--force", "slow_web")
        assert programs() == 2
        each_docker("service", "scale", "slow_web=1")
        assert programs() == 1
        each_docker("service", "scale", "slow_web=0")
        assert programs() == 0
        each_docker("service", "scale", "slow_web=2")
        each_docker("service", "update", "--force", "slow_web")
    finally:
        each_docker("stack", "rm", "--detach=false", "slow")
    assert programs() == 0
