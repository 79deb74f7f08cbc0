"""What Docker's API shows a reader of a stack with stored variables, on a manager and on a worker."""

from functools import partial

import pytest

from orch_model.templates.placeholders import docker_id
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, task_socket

pytestmark = pytest.mark.slow

VALUE = "s3cret-value"
STACK = """
x-base: &base
  image: test:1
  stop_grace_period: 0s
  environment: {TOKEN: "${TOKEN}"}
  command: [sh, -c, "exec sleep 999 # ${TOKEN}"]
  healthcheck: {test: "echo ${TOKEN}", interval: 1s}
  configs: [settings]
  volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
services:
  manager: {<<: *base, deploy: {placement: {constraints: [node.hostname == node-1]}}}
  worker: {<<: *base, deploy: {placement: {constraints: [node.hostname == node-2]}}}
configs:
  settings: {content: "token=${TOKEN}"}
"""


def _reveals(api: ApiClient, paths: list[str]) -> list[str]:
    """Returns the paths whose responses contain the value."""
    return [path for path in paths if VALUE in str(api.get(path))]


def _hides(api: ApiClient, paths: list[str]) -> bool:
    return not _reveals(api, paths)


def test_read_only_socket_shows_no_stored_value(trio: Playground) -> None:
    """Storing a value hides it in the containers that already run, for readers but not for administrators."""
    trio.deploy("vars", STACK.replace("${TOKEN}", f"${{TOKEN:-{VALUE}}}"), "--grant")
    try:
        tasks = [trio.running(f"vars_{service}")[0] for service in ("manager", "worker")]
        readers = [ApiClient(task_socket(task.id)) for task in tasks]
        paths = [["/containers/json", f"/containers/{docker_id(task.id)}/json"] for task in tasks]
        paths[0] += ["/services", "/services/vars_worker", "/tasks", f"/tasks/{tasks[1].id}"]
        for reader, own_paths in zip(readers, paths, strict=True):
            assert _reveals(reader, own_paths) == own_paths  # This also fills the gateway's caches.
        assert readers[0].get("/configs/vars_settings")["Spec"]["Data"]

        trio.orch("env", "set", "vars", f"TOKEN={VALUE}")

        for node, (task, reader, own_paths) in enumerate(zip(tasks, readers, paths, strict=True), start=1):
            assert trio.running(task.service_name)[0].id == task.id
            wait_for(partial(_hides, reader, own_paths), f"node {node} to hide the value")
            container = f"/containers/{docker_id(task.id)}"
            assert "TOKEN=(hidden)" in reader.get(f"{container}/json")["Config"]["Env"]
            assert reader.request("GET", f"{container}/top").status == 403
            assert _reveals(ApiClient(trio.node_layout(node).docker_socket), own_paths) == own_paths
            assert _hides(reader, own_paths)
        assert not readers[0].get("/configs/vars_settings")["Spec"].get("Data")
    finally:
        trio.orch("stack", "rm", "vars")
