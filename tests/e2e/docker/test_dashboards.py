"""Replays the reads of Portainer, Swarmpit, Dozzle and swarm-cronjob, and compares the responses with dockerd's."""

import json
import shutil
import time
from collections.abc import Iterator
from typing import Any

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node
from support.docker.clients import ApiClient, DockerCli
from support.docker.shapes import dockerd_fields, missing_fields

pytestmark = pytest.mark.slow

#: Uses every setting that the recorded services had.
STACK = """
services:
  web:
    image: IMAGE
    command: [busybox, sh, -c, "echo started; exec sleep 1000"]
    init: false
    environment: {COLOR: blue}
    stop_grace_period: 10ms
    healthcheck: {test: [CMD, busybox, "true"], interval: 500ms, start_period: 30s, start_interval: 100ms}
    ports: ["8392:80"]
    volumes: ["data:/data"]
    secrets: [password]
    configs: [page]
    deploy:
      labels: {swarm.cronjob.enable: "true"}
      placement: {constraints: [node.role == manager]}
      resources: {limits: {cpus: "0.5", memory: 64M}, reservations: {memory: 16M}}
      restart_policy: {condition: on-failure, delay: 1s}
      update_config: {parallelism: 1, delay: 10ms, monitor: 100ms, order: start-first, failure_action: pause}
  agent: {image: "test:1", stop_grace_period: 10ms, deploy: {mode: global}}
networks: {default: {attachable: true}}
volumes: {data: {}}
secrets: {password: {file: stack.yml}}
configs: {page: {file: stack.yml}}
"""
#: The requests that return each kind of document.
CALLS = {
    "version": ["/version"],
    "info": ["/info"],
    "swarm": ["/swarm"],
    "node": ["/nodes", "/nodes/{node}"],
    "service": [
        "/services?status=true",
        '/services?filters={{"label":["swarm.cronjob.enable"]}}',
        "/services/dash_web?insertDefaults=true",
    ],
    "task": ["/tasks", '/tasks?filters={{"service":["dash_web"]}}', "/tasks/{task}"],
    "network": ["/networks", "/networks/dash_default", "/networks/dash_default?verbose=true"],
    "secret": ["/secrets", "/secrets/dash_password"],
    "config": ["/configs", "/configs/dash_page"],
    "container-list": ["/containers/json?all=1"],
    "container": ["/containers/{container}/json", "/containers/{container:.12}/json"],
    "stats": ["/containers/{container:.12}/stats?stream=0"],
    "top": ["/containers/{container}/top"],
    "exec": ["/exec/{exec}/json"],
    "image-list": ["/images/json"],
    "image": ["/images/test:1/json", "/images/{image}/json"],
    "distribution": ["/distribution/{image}/json"],
    "volume-list": ["/volumes"],
    "volume": ["/volumes/dash_data"],
    "df": ["/system/df"],
    "event": [
        '/events?since=1&until={now}&filters={{"type":["service"]}}',
        '/events?since=1&until={now}&filters={{"type":["container"]}}',
    ],
    "error": ["/secrets/missing", "/configs/missing"],
}


@pytest.fixture(scope="module")
def names(playground: Playground, docker: DockerCli, api: ApiClient, busybox: str) -> Iterator[dict[str, Any]]:
    """Deploys and updates the stack, and yields the values for the placeholders in CALLS."""
    if not shutil.which("docker-registry"):
        pytest.skip("docker-registry is not installed")
    with registry_on_first_node(playground, requires_login=False) as registry:
        on_node(playground.node, lambda: registry.push("dash", "1", busybox_image(busybox, "dash")))
        image = f"{registry.host}/dash:1"
        docker("pull", image)
        docker("node", "update", "--label-add=dash=1", playground.node.hostname)
        try:
            docker("stack", "deploy", "-c", playground.file(STACK.replace("IMAGE", image)), "dash")
            playground.wait_running("dash_web", 1)
            playground.orch("service", "update", "--env-add=RELEASE=2", "dash_web")
            (task,) = playground.wait_running("dash_web", 1)
            command = {"Cmd": ["busybox", "echo", "hello"], "AttachStdout": True}
            exec_id = api.request("POST", f"/containers/{container_id(task)}/exec", command).json()["Id"]
            assert api.request("POST", f"/exec/{exec_id}/start", {}).body.endswith(b"hello\n")
            yield {
                "node": task.node_id,
                "task": task.id,
                "container": container_id(task),
                "image": image,
                "exec": exec_id,
                "now": time.time(),
            }
        finally:
            playground.orch("stack", "rm", "dash")
            docker("node", "update", "--label-rm=dash", playground.node.hostname)
            docker("volume", "rm", "dash_data")
            docker("image", "rm", image)


@pytest.mark.parametrize("kind", CALLS)
def test_responses_have_dockerds_fields(api: ApiClient, names: dict[str, Any], kind: str) -> None:
    """Every recorded field appears with the recorded type. Requests use Swarmpit's fixed version prefix."""
    documents = []
    for path in CALLS[kind]:
        response = api.request("GET", "/v1.44" + path.format(**names))
        assert response.status == (404 if kind == "error" else 200), response
        body = list(map(json.loads, response.body.splitlines())) if kind == "event" else response.json()
        assert body, path
        documents += body if isinstance(body, list) else [body]
    missing = missing_fields(dockerd_fields(kind), documents)
    assert not missing, " ".join(missing)


@pytest.mark.parametrize("source", ["/containers/{container:.12}", "/services/dash_web", "/tasks/{task}"])
def test_logs_are_framed_and_timestamped(api: ApiClient, names: dict[str, Any], source: str) -> None:
    """Dashboards split each frame at the first space to get the time."""
    body = api.request("GET", source.format(**names) + "/logs", stdout=1, stderr=1, timestamps=1, tail=100).body
    assert body[:4] == b"\1\0\0\0"
    timestamp, text = body[8 : 8 + int.from_bytes(body[4:8])].split(b" ")
    assert (len(timestamp), text) == (len("2026-01-01T00:00:00.000000000Z"), b"started\n")
