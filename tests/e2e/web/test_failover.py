"""A failover from the web UI."""

from pathlib import Path

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import wait_for
from support.cluster.standbys import standby_of, standby_playground
from support.web.browser import SignIn

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
SHOP = """
services:
  db:
    image: test:1
    init: true
    volumes: [data:/data, {type: bind, source: "%s", target: /settings}]
    deploy: {placement: {constraints: [node.labels.data == yes]}}
volumes:
  data: {x-orch: {standby: 1h, backup: "@yearly"}}
"""


def test_the_web_ui_shows_the_warnings_of_a_failover(tmp_path: Path, busybox: str, sign_in: SignIn) -> None:
    """Before it, a backup is newer than the standby. After it, the database lacks a directory."""
    settings = tmp_path / "settings"
    settings.mkdir()
    with standby_playground(tmp_path, busybox, workers=1) as cluster:
        cluster.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        cluster.orch("backup", "target", "set", str(tmp_path / "target"))
        cluster.orch("node", "update", "--label-add", "data=yes", "node-2")
        cluster.orch("deploy", "--grant", "--stack", "shop", cluster.file(SHOP % settings))
        cluster.orch("node", "update", "--label-add", "data=yes", "node-1")
        wait_for(lambda: standby_of(cluster, "shop_data")[0], "a standby", 60)
        cluster.orch("backup", "run", "shop_data", limit_s=120)
        cluster.power_off(2)
        settings.rmdir()

        tab = sign_in(cluster)
        tab.role("button", "Fail over shop_data").first.click(timeout=120_000)
        expect(tab.role("dialog")).to_contain_text("is newer; see orch volume restore")
        tab.role("checkbox", "I accept this").check()
        tab.role("dialog").get_by_role("button", name="Fail over", exact=True).click()
        expect(tab.role("dialog")).to_contain_text("shop_db.1 has not started on node-1", timeout=60_000)
        tab.page.goto("about:blank")  # the gateway is about to go
