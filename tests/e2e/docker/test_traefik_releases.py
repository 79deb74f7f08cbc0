"""A real Traefik with its default settings, which polls every 15 s and routes to task addresses, loses no request."""

import http.client
import json
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from orch_proto.types_pb2 import TASK_STATE_RUNNING
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import host_program, installed_client

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]
LIMIT_S = 180
#: Both servers answer with their task's ID. The first keeps connections open, and httpd closes them.
SERVERS = {
    "keep": "exec nc -ll -p 80 -e sh -c 'while read -r line; do [ $${#line} -gt 1 ] || "
    'printf "HTTP/1.1 200 OK\\r\\nContent-Length: $${#ID}\\r\\n\\r\\n$$ID"; done\'',
    "close": "mkdir /site; printf $$ID >/site/index.html; exec httpd -f -h /site",
}
#: The server, the order and the replicas of each site.
SITES = {
    **{f"{server}-{order}": (server, order, 2) for server in SERVERS for order in ("start-first", "stop-first")},
    "single": ("close", "start-first", 1),
}


def stack_file(version: int, *, extra_replicas: int = 0) -> str:
    traefik: dict[str, Any] = host_program(installed_client("traefik-3"))
    traefik["volumes"].append("/var/run/docker.sock:/var/run/docker.sock")
    traefik["command"] = ["--global.checkNewVersion=false", "--entrypoints.http.address=:80", "--providers.swarm"]
    traefik["ports"] = ["80:80"]
    traefik["deploy"] = {"placement": {"constraints": ["node.role == manager"]}}
    services = {"traefik": traefik}
    for name, (server, order, replicas) in SITES.items():
        services[name] = {
            "image": "test:1",
            "command": ["sh", "-c", SERVERS[server]],
            "init": True,
            "environment": {"VERSION": str(version), "ID": "{{.Task.ID}}"},
            "healthcheck": {"test": "netstat -ltn | grep :80", "start_period": "60s", "start_interval": "1s"},
            "deploy": {
                "replicas": replicas + extra_replicas,
                "update_config": {"order": order},
                "placement": {"constraints": ["node.role == worker"]},
                "labels": {
                    f"traefik.http.routers.{name}.rule": f"Host(`{name}`)",
                    f"traefik.http.services.{name}.loadbalancer.server.port": "80",
                },
            },
        }
    return json.dumps({"services": services})


@pytest.fixture
def cluster(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    """A manager for Traefik, and two workers for the sites."""
    playground = Playground(f"traefik-{os.getpid()}", unique_subnet(5), tmp_path, workers=2)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.prioritize_containers()
        yield playground


def fetch(cluster: Playground, site: str) -> tuple[str, str]:
    """Returns the status or error of one request, and the body."""
    try:
        with closing(http.client.HTTPConnection(str(cluster.node.address), timeout=10)) as connection:
            connection.request("GET", "/", headers={"Host": site})
            with connection.getresponse() as response:
                return str(response.status), response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return type(error).__name__, ""


def is_settled(cluster: Playground, site: str) -> bool:
    """Returns whether no task of a site starts or stops, and Traefik routes to exactly those that run."""
    tasks = [task for task in cluster.tasks(f"shop_{site}") if task.status.state <= TASK_STATE_RUNNING]
    if not all(task.status.state == task.desired_state == TASK_STATE_RUNNING for task in tasks):
        return False
    return {fetch(cluster, site) for _ in range(12)} == {("200", task.id) for task in tasks}


def under_load(cluster: Playground, change: Callable[[], object]) -> dict[str, Counter[str]]:
    """Returns the responses of each site from before a change until Traefik has caught up with it."""
    done = threading.Event()

    def load(site: str) -> Counter[str]:
        # A request that hangs must not hold back the next ones.
        with ThreadPoolExecutor(64) as clients:
            requests = []
            while not done.wait(0.2):
                requests.append(clients.submit(fetch, cluster, site))
        return Counter(request.result()[0] for request in requests)

    with ThreadPoolExecutor(len(SITES)) as threads:
        loads = {site: threads.submit(load, site) for site in SITES}
        try:
            change()
            for site in SITES:
                wait_for(partial(is_settled, cluster, site), f"Traefik's routes to {site}", LIMIT_S)
        finally:
            done.set()
    return {site: responses.result() for site, responses in loads.items()}


def test_traefik_loses_no_request(cluster: Playground) -> None:
    """Every request succeeds during a release, a scale-down, a drain and a shutdown."""

    def deploy(version: int, extra_replicas: int) -> None:
        cluster.deploy("shop", stack_file(version, extra_replicas=extra_replicas), "--grant", limit_s=LIMIT_S)

    def drain() -> None:
        (task,) = cluster.running("shop_single")
        cluster.orch("node", "drain", task.node_id, limit_s=LIMIT_S)
        wait_for(lambda: all(other.node_id != task.node_id for other in cluster.running()), "the drain", LIMIT_S)
        cluster.orch("node", "update", "--availability=active", task.node_id)

    def shut_down() -> None:
        """After the drain, one node has all replicas."""
        node = cluster.orch("service", "ps", "shop_single", "-f", "desired-state=running", "--format={{.Node}}")
        command = ("playground", "kill", "--name", cluster.name, node.stdout.strip(), "--signal", "TERM")
        cluster.orch(*command, limit_s=LIMIT_S)

    steps: dict[str, Callable[[], object]] = {
        "release": lambda: deploy(2, 0),
        "scale-up": lambda: deploy(2, 1),
        "scale-down": lambda: deploy(2, 0),
        "drain": drain,
        "shutdown": shut_down,
    }
    under_load(cluster, lambda: deploy(1, 0))
    lost = {}
    for step, change in steps.items():
        for site, responses in under_load(cluster, change).items():
            failed = responses.total() - responses["200"]
            print(f"{step}, {site}: {failed} of {responses.total()} failed {dict(responses)}")
            if failed:
                lost[step, site] = failed
    assert not lost
