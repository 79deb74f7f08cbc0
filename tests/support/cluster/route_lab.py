"""A playground with a CA and a web application, for the tests and the benchmark of routes."""

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from orch_playground.processes import ProcessId, all_pids, identify
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, TASK_STATE_RUNNING
from support.cluster.pebble import Pebble, running_pebble
from support.cluster.playground_driver import Playground, Result, wait_for
from support.cluster.web_clients import Site

HEALTH_CHECK = {
    "test": ["CMD", "wget", "-qO-", "http://localhost:8080/health"],
    "interval": "60s",
    "start_period": "60s",
    "start_interval": "100ms",
}


def service(
    *routes: object, version: object = 1, replicas: int = 1, order: str = "stop-first", **extension: object
) -> dict[str, Any]:
    """Returns a service of a stack file that runs webapp.c."""
    return {
        "image": "webapp:1",
        "environment": {"VERSION": str(version)},
        "healthcheck": HEALTH_CHECK,
        "deploy": {"replicas": replicas, "update_config": {"order": order, "monitor": "500ms"}},
        "x-orch": {"routes": list(routes), **extension},
    }


def placed_on(node: int) -> dict[str, Any]:
    """Returns the keys that give a service one task, on this node."""
    return {"deploy": {"placement": {"constraints": [f"node.hostname==node-{node}"]}}}


@dataclass(frozen=True)
class Lab:
    """A playground that has the image ``webapp:1``."""

    playground: Playground
    #: None if the local CA signs all certificates.
    acme: Pebble | None = None

    @property
    def pebble(self) -> Pebble:
        assert self.acme is not None, "a module that is marked local_ca has no pebble"
        return self.acme

    def local_root(self) -> Path:
        """Returns a file with the root of the local CA, which is created with the first route."""
        path = self.playground.folder / "local-ca.pem"
        objects = self.playground.objects
        path.write_bytes(wait_for(lambda: objects(OBJECT_KIND_CLUSTER)[0].cluster.local_ca_pem, "the local CA"))
        return path

    def deploy(self, stack: str, *options: str, networks: object = None, ok: bool = True, **services: object) -> Result:
        text = json.dumps({"services": services, "networks": networks or {}})
        return self.playground.deploy(stack, text, *options, ok=ok, limit_s=150)

    def sites(self, host: str) -> list[Site]:
        """Returns a host at each node, once all of them serve it with a valid certificate."""
        root = self.acme.root if self.acme else self.local_root()
        sites = [Site(host, str(node.address), root) for node in self.playground.nodes]
        wait_for(lambda: all(site.serial() for site in sites), f"a valid certificate for {host} on every node", 60)
        return sites

    def haproxies(self, node: int) -> list[ProcessId]:
        """Returns HAProxy's processes on a node, oldest first."""
        namespace = self.playground.node_layout(node).namespace_path
        found = []
        for pid in all_pids():
            with suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == "haproxy\n" and namespace.samefile(f"/proc/{pid}/ns/net"):
                    found.append(identify(pid))
        return sorted(filter(None, found), key=lambda process: (process.start_time, process.pid))

    def metric(self, name: str, **labels: str) -> float:
        """Returns the sum, over all nodes, of a metric's samples that have these labels."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        total = 0.0
        for node in self.playground.nodes:
            with opener.open(f"http://{node.metrics_address}/metrics", timeout=20) as response:
                families = text_string_to_metric_families(response.read().decode())
            samples = (sample for family in families for sample in family.samples if sample.name == name)
            total += sum(sample.value for sample in samples if labels.items() <= sample.labels.items())
        return total

    def wait_idle(self, name: str) -> None:
        """Waits until a service has been scaled to zero and its tasks have ended."""
        tasks = self.playground.tasks
        wait_for(lambda: all(task.status.state > TASK_STATE_RUNNING for task in tasks(name)), f"{name} to be idle", 90)


def local_lab(playground: Playground) -> Lab:
    """Equips a playground that has the image ``test:1``."""
    for program, package in (("haproxy", "haproxy"), ("cc", "gcc, libc6-dev"), ("curl", "curl")):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is missing (Debian: {package})")
    context = playground.folder / "webapp"
    if not context.exists():
        context.mkdir()
        source = Path(__file__).with_name("webapp.c")
        subprocess.run(["cc", "-O1", "-static", "-pthread", "-o", context / "webapp", source], check=True)
        (context / "Dockerfile").write_text('FROM test:1\nCOPY webapp /bin/webapp\nEXPOSE 8080\nCMD ["webapp"]\n')
        playground.orch("image", "build", "--tag", "webapp:1", str(context))
    return Lab(playground)


@contextmanager
def route_lab(playground: Playground, lifetime_s: int = 7200, **ca_options: str) -> Iterator[Lab]:
    """Yields a `local_lab` that orders its certificates from pebble. Certificates last ``lifetime_s``."""
    local_lab(playground)
    with running_pebble(playground, lifetime_s, **ca_options) as pebble:
        yield Lab(playground, pebble)
