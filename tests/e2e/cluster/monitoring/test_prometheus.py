"""A real Prometheus scrapes a node and its manager, with the configuration and the rules that are shipped."""

import json
import os
import re
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from support.cluster.playground_driver import Playground, task_processes, wait_for
from support.paths import ROOT

DEPLOY = ROOT / "deploy"
ADDRESS = f"127.0.0.1:{20000 + os.getpid() % 10000}"
pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus"), pytest.mark.guarantee("problems are reported")]

STACK = """\
services:
  web:
    image: test:1
    init: true
    command: ["httpd", "-f", "-p", "8080"]
    ports: ["8075:8080"]
    deploy:
      replicas: 2
      restart_policy: {delay: 0s}
      resources: {limits: {memory: 64M, cpus: "0.5"}}
  job:
    image: test:1
    command: ["sh", "-c", ":"]
    deploy: {mode: replicated-job}
  nightly:
    image: test:1
    command: ["sh", "-c", ":"]
    deploy: {mode: replicated-job}
    x-orch: {schedule: "0 3 * * *"}
"""

Series = dict[str, str]


class Prometheus:
    """A client for a running Prometheus."""

    def __init__(self) -> None:
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(self, path: str) -> object:
        with self._opener.open(f"http://{ADDRESS}{path}", timeout=5) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[tuple[Series, float]]:
        data = self.get(f"/api/v1/query?{urllib.parse.urlencode({'query': expression})}")
        assert isinstance(data, dict)
        return [(found["metric"], float(found["value"][1])) for found in data["result"]]

    def is_ready(self) -> bool:
        try:
            with self._opener.open(f"http://{ADDRESS}/-/ready", timeout=5) as answer:
                return bool(answer.status == 200)
        except urllib.error.HTTPError as response:
            response.close()
            return False
        except OSError:
            return False


@pytest.fixture
def prometheus(clean: Playground, tmp_path: Path) -> Iterator[Prometheus]:
    configuration = clean.layout.scrape_file.read_text().replace("scrape_interval: 5s", "scrape_interval: 1s")
    (tmp_path / "prometheus.yml").write_text(configuration + f"rule_files: [{DEPLOY}/prometheus/rules/*.yml]\n")
    log = (tmp_path / "log").open("w")
    process = subprocess.Popen(
        [
            "prometheus",
            f"--config.file={tmp_path / 'prometheus.yml'}",
            f"--storage.tsdb.path={tmp_path / 'data'}",
            f"--web.listen-address={ADDRESS}",
        ],
        stdout=subprocess.DEVNULL,
        stderr=log,
    )
    try:
        request = Prometheus()
        wait_for(request.is_ready, "Prometheus")
        yield request
    finally:
        process.terminate()
        process.wait(20)
        log.close()


def test_prometheus_sees_the_cluster_and_its_containers(clean: Playground, prometheus: Prometheus) -> None:
    """Both targets are up and export nodes, tasks, replicas, and each container's usage and limits."""
    clean.deploy("seen", STACK)
    tasks = clean.wait_running("seen_web", 2)
    first = task_processes(tasks[:1])[tasks[0].id]
    assert first is not None
    first.kill()
    clean.wait_running("seen_web", 2)

    def value(expression: str, expected: float) -> None:
        wait_for(lambda: [number for _, number in prometheus.query(expression)] == [expected], expression)

    value('up{job="orch-node"}', 1)
    value('up{job="orch-manager"}', 1)
    value('orch_nodes{state="ready"}', 1)
    value('orch_tasks{state="running"}', 2)
    value('orch_service_replicas_desired{service="seen_web"}', 2)
    value('orch_service_replicas_running{service="seen_web"}', 2)
    value('orch_service_slots{service="seen_web",state="healthy"}', 2)
    value('orch_service_rollout_phase{service="seen_job",phase="succeeded"}', 1)
    value('sum(orch_service_task_failures_total{service="seen_web"})', 1)
    value('orch_job_slots{service="seen_job",state="completed"}', 1)
    value('orch_job_completions_desired{service="seen_job"}', 1)
    assert not prometheus.query('orch_service_replicas_desired{service="seen_job"}')
    value('orch_job_run_failed{service="seen_nightly"}', 0)
    value("orch_raft_has_leader", 1)
    by_service = 'container_label_com_docker_swarm_service_name="seen_web"'
    value(f"count(container_memory_working_set_bytes{{{by_service}}} > 0)", 2)
    value(f"count(container_spec_memory_limit_bytes{{{by_service}}} == 64*1024*1024)", 2)
    value(f"count(container_cpu_usage_seconds_total{{{by_service}}})", 2)
    value(f"count(container_processes{{{by_service}}} >= 1)", 2)
    value(f"count(container_network_receive_bytes_total{{{by_service}}})", 2)
    assert prometheus.query("orch_build_info")

    assert not unknown_series(prometheus), "rules, alerts and the dashboard use series that nobody exports"
    clean.orch("stack", "rm", "seen")
    wait_for(lambda: not prometheus.query('{stack="seen",job="orch-manager"}'), "no series of the removed stack")


def unknown_series(prometheus: Prometheus) -> set[str]:
    """Returns the series in the shipped rules, alerts and dashboard that Prometheus has never seen."""
    expressions = [
        rule["expr"]
        for file in DEPLOY.glob("prometheus/*/orch.yml")
        for group in yaml.safe_load(file.read_text())["groups"]
        for rule in group["rules"]
    ]
    dashboard = json.loads((DEPLOY / "grafana" / "orch-cluster.json").read_text())
    expressions += [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    expected = {name for text in expressions for name in re.findall(r"\b(?:orch|container)_[a-z0-9_]+", text)}
    expected -= {name for name in expected if name.startswith("container_label_")}
    deadline = time.monotonic() + 15
    while True:
        known = prometheus.get("/api/v1/label/__name__/values")
        assert isinstance(known, list)
        missing = expected - set(known)
        # These series appear only after a repair or a fault.
        missing -= {"orch_agent_reconcile_drift_total", "orch_object_faulted", "orch_node_shortage"}
        # These need a backup target. simulation/test_backups.py reads them.
        missing -= {"orch_backup_failed", "orch_backup_overdue", "orch_backup_damaged"}
        missing -= {"orch_standby_overdue"}  # simulation/test_volume_policies.py reads it
        missing -= {"orch_service_failing_route_ratio"}  # only a failing route has it
        of_routes = ("orch_route_", "orch_certificate_failing", "orch_certificate_start_")  # these need a route
        missing = {name for name in missing if not name.startswith(of_routes)}
        if not any(name.startswith("orch_datastore_") for name in known):  # the embedded datastore
            missing = {name for name in missing if not name.startswith("orch_datastore_")}
        if not missing or time.monotonic() > deadline:
            return missing
        time.sleep(0.5)


def test_metrics_pass_prometheus_own_linter(clean: Playground) -> None:
    """All metrics are well-formed and follow Prometheus naming conventions, except for the cAdvisor names."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for address in (clean.node.metrics_address, clean.node.manager_metrics_address):
        with opener.open(f"http://{address}/metrics", timeout=5) as response:
            text = response.read()
        result = subprocess.run(
            ["promtool", "check", "metrics"], input=text, capture_output=True, timeout=20, check=False
        )
        warnings = [
            line
            for line in (result.stdout + result.stderr).decode().splitlines()
            if not line.startswith(("container_", "machine_", "python_", "process_"))
        ]
        assert not warnings, warnings


def test_all_metrics_are_documented(clean: Playground) -> None:
    """docs/reference/metrics.md names every series that a node and a manager export, and none that they do not."""
    page = (DEPLOY.parent / "docs/reference/metrics.md").read_text()
    documented = set(re.findall(r"`((?:orch|container|machine)_[a-z_]+)`", page))
    documented -= {name for name in documented if name.startswith("container_label_")}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    exported = set()
    for address in (clean.node.metrics_address, clean.node.manager_metrics_address):
        with opener.open(f"http://{address}/metrics", timeout=5) as response:
            exported |= set(re.findall(r"^# HELP (\S+)", response.read().decode(), re.MULTILINE))
    exported = {name for name in exported if not name.endswith("_created")}
    if "orch_datastore_usable" in exported:
        documented -= set(re.findall(r"`(\w+)`", page.partition("these are not exported")[2]))
    else:
        documented = {name for name in documented if not name.startswith("orch_datastore_")}
    assert documented == exported
