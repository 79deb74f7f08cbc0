"""Deploys the stacks that use tools from Swarm's ecosystem.

Tests cannot pull images, so an override file runs this machine's copy of each program in the test image.
"""

import http.client
import json
import os
import socket
import ssl
import subprocess
import time
from collections import Counter
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from orch_model.templates.placeholders import container_id, docker_id
from orch_playground.processes import ProcessId
from support.cluster.playground_driver import Playground, task_processes, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.compose.stack_files import STACKS
from support.docker.clients import CACHE, ApiClient, host_program, installed_client

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
SITE = "hello.test"
TASK_ADDRESSES = {"x-orch": {"stop_delay": "7s"}, "deploy": {"labels": {"traefik.swarm.lbswarm": "false"}}}


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and a worker with the default policy."""
    playground = Playground(f"examples-{os.getpid()}", unique_subnet(5), tmp_path_factory.mktemp("pair"), workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.prioritize_containers()
        yield playground


@contextmanager
def deployed(playground: Playground, example: str, stack: str, overrides: dict[str, Any]) -> Iterator[None]:
    files = (str(STACKS[example] / "stack.yml"), playground.file(json.dumps({"services": overrides})))
    try:
        playground.orch("deploy", "--grant", *(f"--compose-file={file}" for file in files), limit_s=120)
        yield
    finally:
        for service in overrides:
            print(playground.orch("service", "logs", "--tail=10", f"{stack}_{service}", ok=False))
        playground.orch("stack", "rm", stack, ok=False)


@pytest.fixture(scope="module")
def tls(pair: Playground) -> ssl.SSLContext:
    """Stores the site's certificate and key as secrets, and returns a context that trusts only them."""
    command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={SITE} -addext subjectAltName=DNS:{SITE}"
    subprocess.run([*command.split(), "-keyout", "key", "-out", "cert"], cwd=pair.folder, check=True)
    for name in ("cert", "key"):
        pair.orch("secret", "create", f"site-{name}", str(pair.folder / name))
    return ssl.create_default_context(cafile=pair.folder / "cert")


def fetch(playground: Playground, tls: ssl.SSLContext, host: str = SITE) -> str:
    """Requests the site once, and returns the status and body, or the error."""
    try:
        with (
            socket.create_connection((str(playground.node.address), 443), timeout=10) as plain,
            closing(http.client.HTTPConnection(host)) as connection,
        ):
            connection.sock = tls.wrap_socket(plain, server_hostname=SITE)
            connection.request("GET", "/")
            with connection.getresponse() as response:
                return f"{response.status} {response.read().decode().strip()}"
    except OSError as error:
        return repr(error)


def replace_tasks(playground: Playground, old: Collection[ProcessId | None]) -> None:
    """Returns once the old tasks have exited and Traefik has had time to use any stale route."""
    playground.orch("service", "restart", "proxy_web", limit_s=120)
    wait_for(lambda: not any(process and process.is_alive() for process in old), "the old tasks to exit", 60)
    time.sleep(4)


@pytest.mark.parametrize("web", [{}, TASK_ADDRESSES], ids=["virtual-ip", "task-addresses"])
def test_traefik_follows_a_rolling_update(pair: Playground, tls: ssl.SSLContext, web: dict[str, Any]) -> None:
    """Traefik routes by labels over TLS, and every request succeeds while all tasks are replaced."""
    with deployed(pair, "traefik", "proxy", {"traefik": host_program(installed_client("traefik-3")), "web": web}):
        wait_for(lambda: fetch(pair, tls).startswith("200 Hello"), "Traefik's route", 60)
        assert fetch(pair, tls, "other.test").startswith("404")
        processes = task_processes(pair.running("proxy_web"))
        old = {f"200 Hello from {docker_id(task_id)[:12]}" for task_id in processes}
        responses = Counter([fetch(pair, tls)])
        with ThreadPoolExecutor() as threads:
            update = threads.submit(replace_tasks, pair, processes.values())
            while not update.done():
                responses[fetch(pair, tls)] += 1
                time.sleep(0.01)
            update.result()
        new = {f"200 Hello from {container_id(task)[:12]}" for task in pair.wait_running("proxy_web", 2)}
        print(responses)
        assert not old & new
        assert responses.keys() <= old | new
        assert responses.keys() & old
        assert responses.keys() & new


def test_prometheus_scrapes_nodes_services_and_tasks(pair: Playground) -> None:
    """All three discovery roles yield reachable targets, and the exporters see their nodes' file systems."""
    exporter = host_program(CACHE / "node-exporter/usr/bin/prometheus-node-exporter")
    exporter["deploy"] = {"labels": {"prometheus.scrape": "services", "prometheus.port": "9100"}}

    def query(expression: str, label: str) -> list[str]:
        series = json.loads(pair.get(9090, f"/api/v1/query?query={expression}", 60))["data"]["result"]
        return sorted(item["metric"][label] for item in series)

    overrides = {"prometheus": host_program(Path("/usr/bin/prometheus")), "node-exporter": exporter}
    with deployed(pair, "prometheus", "monitoring", overrides):
        wait_for(lambda: len(query("up", "job")) >= 4, "four targets", 60)
        wait_for(lambda: query("up==1", "job") == ["nodes", "nodes", "services", "tasks"], "successful scrapes", 40)
        sizes = query("node_filesystem_size_bytes{job='nodes'}", "instance")
        assert set(sizes) == {node.hostname for node in pair.nodes}


def test_registry_serves_every_node(pair: Playground) -> None:
    """One node pulls what another pushed, and the port is closed to other hosts."""
    name = "127.0.0.1:5000/test:1"
    with deployed(pair, "registry", "registry", {"registry": host_program(Path("/usr/bin/docker-registry"))}):
        pair.orch("image", "tag", "test:1", name)
        pair.orch("push", name)
        pair.orch("pull", "--node", pair.node_layout(2).hostname, name)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((str(pair.node.address), 5000), timeout=5).close()


def test_swarm_cronjob_calls_run_a_job_each_time(pair: Playground) -> None:
    """Each of swarm-cronjob's updates, replayed on the scheduler's own socket, runs exactly one task."""
    image = {"image": "test:1", "stop_grace_period": "0s"}
    with deployed(pair, "swarm-cronjob", "cron", {"scheduler": image, "report": image}):
        (scheduler,) = pair.running("cron_scheduler")
        root = f"/proc/{scheduler.status.container.pid}/root"
        api = ApiClient(Path(f"{root}{Path(root, 'var/run/docker.sock').readlink()}"))
        assert len(api.get("/nodes")) == 2

        def start_job() -> bool:
            (job,) = api.get("/services", filters={"label": ["swarm.cronjob.enable", "swarm.cronjob.schedule"]})
            spec, version = job["Spec"], job["Version"]["Index"]
            spec["Mode"]["Replicated"]["Replicas"] = 1
            spec["TaskTemplate"]["ForceUpdate"] = version
            response = api.request("POST", f"/services/{job['ID']}/update", spec, version=version)
            assert response.status == 200 or b"update out of sequence" in response.body, response
            return response.status == 200

        def states() -> list[str]:
            return [task["Status"]["State"] for task in api.get("/tasks", filters={"service": ["cron_report"]})]

        expected: list[str] = []
        for _ in range(3):
            assert states() == expected
            wait_for(start_job, "an accepted update")
            expected.append("complete")
            wait_for(lambda: states() == expected, f"run {len(expected)} to complete")
