"""Validates the Prometheus, Grafana and systemd files in deploy/."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from support.paths import ROOT

DEPLOY = ROOT / "deploy"


def run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.needs("promtool")
def test_prometheus_accepts_the_configuration_and_all_rules() -> None:
    """The configured rule files exist, and promtool accepts them and the configuration."""
    output = run("promtool", "check", "config", str(DEPLOY / "prometheus" / "prometheus.yml"))
    assert output.count("rules found") == 2


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("file", sorted((DEPLOY / "prometheus" / "tests").glob("*.yml")), ids=lambda path: path.name)
def test_alerts_fire_when_they_should(file: Path) -> None:
    """Each scenario in deploy/prometheus/tests fires the expected alerts."""
    assert "SUCCESS" in run("promtool", "test", "rules", str(file))


def test_every_alert_says_what_to_do() -> None:
    """Every alert has a severity, a summary and a next step."""
    alerts = 0
    for file in (DEPLOY / "prometheus" / "alerts").glob("*.yml"):
        for group in yaml.safe_load(file.read_text())["groups"]:
            for rule in group["rules"]:
                alerts += 1
                assert rule["labels"]["severity"] in {"page", "ticket"}, rule["alert"]
                assert rule["annotations"]["summary"], rule["alert"]
                assert rule["annotations"]["action"], rule["alert"]
    assert alerts >= 10


def test_dashboard_is_valid() -> None:
    """Dashboard panels have titles and queries, and do not overlap."""
    dashboard = json.loads((DEPLOY / "grafana" / "orch-cluster.json").read_text())
    places: set[tuple[int, int]] = set()
    for panel in dashboard["panels"]:
        assert panel["title"]
        assert all(target["expr"] for target in panel["targets"])
        place = panel["gridPos"]
        cells = {
            (column, row)
            for column in range(place["x"], place["x"] + place["w"])
            for row in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & places, panel["title"]
        assert max(column for column, _ in cells) < 24
        places |= cells


def test_stopping_the_daemon_leaves_containers_alone() -> None:
    """The systemd unit stops only the daemon process and preserves the runtime directory."""
    unit = (DEPLOY / "orchd.service").read_text()
    for line in ("KillMode=process", "Environment=ORCHD_SCOPE=.*", "RuntimeDirectoryPreserve=yes", "Restart=always"):
        assert re.search(rf"^{line}$", unit, re.MULTILINE), line


def test_the_sandbox_lets_children_give_up_root() -> None:
    """`orch_manager.children` would silently stay root otherwise."""
    allowed = " ".join(re.findall(r"^CapabilityBoundingSet=(.*)", (DEPLOY / "orchd.service").read_text(), re.MULTILINE))
    assert {"CAP_SETGID", "CAP_SETUID"} <= set(allowed.split())


def test_the_sandbox_lets_the_daemon_keep_tunnels() -> None:
    """The call is in @debug. Only a line after the list of denied calls takes it out; a first line allows no other."""
    filters = re.findall(r"^SystemCallFilter=(.*)", (DEPLOY / "orchd.service").read_text(), re.MULTILINE)
    assert filters[0].startswith("~")
    assert "pidfd_getfd" in filters[1:]


@pytest.mark.parametrize("script", sorted(DEPLOY.glob("*.sh")), ids=lambda path: path.name)
def test_scripts_reject_unknown_options(script: Path) -> None:
    """Each script rejects an unknown option by name before it changes anything."""
    command = [str(script)]
    if script.name == "docker-stub.sh":  # as if orch were installed on this host, and Docker were not
        text = script.read_text().replace("/opt/orch/current/bin/python", shlex.quote(sys.executable))
        command = ["sh", "-c", f"PATH=\n{text}", "docker"]
    result = subprocess.run([*command, "--frobnicate"], capture_output=True, text=True, timeout=20, check=False)
    assert result.returncode != 0
    assert "--frobnicate" in result.stderr
