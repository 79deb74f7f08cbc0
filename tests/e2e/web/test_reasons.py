"""A shop with a schedule, autoscaling, a pod and a GPU gives its reasons everywhere, and survives Docker's clients."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import DockerCli
from support.paths import ROOT
from support.web.browser import SignIn

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

STACK = """\
x-common: &common
  image: test:1
  init: true
  deploy:
    # Docker's client would replace an order and a failure action that orch has inferred.
    update_config: {monitor: 500ms, order: stop-first, failure_action: pause}
    rollback_config: {monitor: 500ms}
services:
  web:
    <<: *common
    command: [httpd, -f, -p, "8080"]
    x-orch:
      healthcheck: {tcp: 8080}
      routes: [{host: shop.localhost, port: 8080}]
      autoscale: {min: 2, max: 3, requests: 0.1}
  stats: {<<: *common, network_mode: "service:web"}
  admin: {<<: *common, network_mode: "service:web"}
  worker: {<<: *common, devices: [nvidia.com/gpu=1]}
  backup:
    <<: *common
    command: [sh, -c, "echo disk full; exit 3"]
    deploy: {mode: replicated-job}
    x-orch:
      schedule: {cron: "0 3 29 2 *", time_zone: Europe/Berlin}
"""
REASONS = {
    "web": ("a rebalance moves it to node-2, because node-1 has 2 replicas", "from 2 to 3: each replica gets"),
    "stats": ("it follows its main service shop_web", "from 2 to 3, with its main service shop_web"),
    "worker": ("got devices on node-1: nvidia.com/gpu=1",),
    "backup": ("run 1 failed: exit code 3",),
}


@pytest.fixture
def shop(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Playground]:
    """One node with two GPUs, and the stack."""
    playground = Playground(f"reasons-{os.getpid()}", unique_subnet(6), tmp_path)
    (tmp_path / "cdi").mkdir()
    shutil.copy(ROOT / "tests/support/devices/pretend.yaml", tmp_path / "cdi")
    monkeypatch.setenv("ORCHD_CDI_DIRS", str(tmp_path / "cdi"))
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("shop", STACK)
        yield playground


@pytest.mark.guarantee("problems are reported")
@pytest.mark.slow
def test_each_decision_has_its_reason_in_events_explain_and_the_web_ui(shop: Playground, sign_in: SignIn) -> None:
    """The web UI also has the settings behind them, and can run a scheduled job at once."""
    tab = sign_in(shop)
    tab.go("services/shop_backup")
    expect(tab.text("-02-29 02:00 UTC")).to_contain_text("Next run at")
    tab.role("button", "Run now").click()
    expect(tab.role("dialog")).to_contain_text("A run starts now")
    tab.confirm("Run now")
    expect(tab.text("disk full")).to_be_visible()

    shop.playground("add")
    shop.workers = 1
    shop.orch("rebalance", "shop_web")
    curl = ["curl", "-sk", "--noproxy", "*", "--max-time", "10", "https://shop.localhost/?[1-9]"]
    wait_for(lambda: subprocess.run(curl, capture_output=True, check=True) and shop.running("shop_stats")[2:], "3", 90)

    events = shop.orch("events", "--no-follow").stdout
    facts = {"web": "2 to 3 replicas", "stats": "in the pod of", "worker": "has nvidia", "backup": "0 3 29 2 * (Europe"}
    for name, reasons in REASONS.items():
        explained = shop.orch("explain", f"shop_{name}").stdout
        tab.go(f"services/shop_{name}")
        expect(tab.text(facts[name])).to_be_visible()
        for reason in reasons:
            assert reason in events
            assert reason in explained
            expect(tab.text(reason)).to_be_visible()
        assert not tab.flaws()

    assert "has started run 2" in shop.orch("service", "restart", "shop_backup").stdout


def test_a_deploy_with_docker_loses_nothing(shop: Playground) -> None:
    """Docker's client drops ``x-orch``, ``devices`` and ``network_mode``, and puts each sidecar on a network."""
    before = {task.id for task in shop.running()}
    result = DockerCli(shop)("stack", "deploy", "--detach", "--resolve-image=never", "-c", shop.file(STACK), "shop")
    assert "shop_stats stays in the pod of shop_web" in result.stdout + result.stderr
    assert "Nothing would change" in shop.orch("plan", "--stack", "shop", shop.file(STACK)).stdout
    assert {task.id for task in shop.running()} == before
    assert not shop.tasks("shop_backup")
    refused = DockerCli(shop)("service", "update", "--detach", "--network-add=shop_default", "shop_stats", ok=False)
    assert "cannot have networks" in refused.stderr


def test_docker_does_not_wait_for_a_scheduled_run(shop: Playground) -> None:
    """The next one is years away."""
    docker = DockerCli(shop)
    docker("service", "update", "--env-add=A=1", "--no-resolve-image", "shop_backup")
    docker("service", "scale", "shop_backup=2")
    docker("stack", "deploy", "--detach=false", "--resolve-image=never", "-c", shop.file(STACK), "shop")
    assert not shop.tasks("shop_backup")
