"""The overview and a service's chart show real requests through a failing canary and its rollback."""

import json
import re
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground, wait_for
from support.web.browser import SignIn, Tab
from support.web.users import add_user

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

STACK = r"""
services:
  web:
    image: %s
    command: [httpd, -f, -p, "8080", -h, /www]
    configs: [{source: page, target: /www/cgi-bin/index.cgi, mode: 0555}]
    stop_signal: KILL
    expose: [8080]
    deploy: {replicas: 2, update_config: {monitor: 1ms, failure_action: pause}}
    x-orch:
      routes: [cafe.localhost, {host: www.cafe.localhost, redirect: cafe.localhost}]
      canary: {replicas: 1, traffic: 50%%}
  menu:
    image: test:1
    command: [httpd, -f, -p, "8080"]
    stop_signal: KILL
    expose: [8080]
    deploy: {update_config: {monitor: 1ms}}
    x-orch: {routes: [cafe.localhost/menu]}
  db: {image: "test:1", command: [sleep, 1d], stop_signal: KILL, deploy: {update_config: {monitor: 1ms}}}
configs:
  page:
    content: |
      #!/bin/sh
      sleep %s
      status='%s'
      echo "answered $$status" >&2
      printf "Status: $$status\r\nContent-Length: 0\r\n\r\n"
"""


@pytest.fixture(autouse=True)
def team_and_image(clean: Playground) -> Iterator[None]:
    clean.orch("image", "tag", "test:1", "test:bug")
    with clean.team("cafe", domains=["cafe.localhost", "www.cafe.localhost"]):
        yield
    clean.orch("image", "rm", "--force", "test:bug")


@contextmanager
def visitors() -> Iterator[Counter[str]]:
    """Sends requests meanwhile, and counts the statuses."""
    statuses: Counter[str] = Counter()
    done = threading.Event()
    curl = ["curl", "-sk", "--noproxy", "*", "--max-time", "20", "-w", "%{stderr}%{http_code} "]

    def visit() -> None:
        while not done.wait(0.5):
            sent = subprocess.run([*curl, *["https://cafe.localhost"] * 6], capture_output=True, text=True, check=False)
            statuses.update(sent.stderr.split())

    thread = threading.Thread(target=visit)
    thread.start()
    try:
        yield statuses
    finally:
        done.set()
        thread.join()


def check_view(tab: Tab) -> None:
    tab.wait_until_loaded()
    assert not {variant: flaws for variant in tab.variants(["390-dark", "1440-light"]) if (flaws := tab.flaws())}


def charted(tab: Tab) -> tuple[int, int, bool]:
    """Returns the requests and errors in the latest chart, and whether it shows the canary's slow responses."""
    tab.next_frame()
    chart = json.loads(next(frame for frame in reversed(tab.received) if '"median"' in frame))["data"]
    requests, errors = (round(sum(chart[name]) * chart["step"] / 1000) for name in ("requests", "errors"))
    return requests, errors, max(filter(None, chart["slow"]), default=0) > 100


def test_a_failing_canary_shows_in_the_overview_and_in_the_chart(sign_in: SignIn, clean: Playground) -> None:
    """The chart has exactly the clients' requests, and marks only the releases of its own service."""
    clean.deploy("cafe", STACK % ("test:1", 0.02, "200 OK"))
    with visitors() as statuses:
        add_user(clean, "barista", "--team", "cafe")
        tab = sign_in(clean, "barista")
        row = tab.role("listitem").filter(has=tab.role("link", "cafe.localhost"))
        expect(row).to_contain_text(re.compile(r"requests (0\.|[1-9]).*errors 0 %"))
        clean.orch("deploy", "--detach", "--stack", "cafe", clean.file(STACK % ("test:bug", 0.12, "500 Broken")))
        expect(row).to_contain_text(re.compile(r"errors [1-9]"))
        expect(row.locator(".pip.failing")).to_have_count(1, timeout=90_000)
        check_view(tab)

        tab.go("services/cafe_web")
        routes, chart = tab.role("region", "Routes"), tab.role("region", "Requests")
        expect(routes.get_by_role("row", name="canary revision").get_by_role("img")).to_have_accessible_name("failing")
        expect(tab.role("region", "Tasks").get_by_role("row", name="bug")).to_contain_text("fails requests")
        legend = chart.get_by_role("list", name="Legend").get_by_role("listitem")
        expect(legend).to_have_text(["requests", "errors", "median", "95th percentile", "release"])
        expect(chart).to_contain_text("release 2")
        check_view(tab)
        clean.orch("stack", "rollback", "cafe")
        expect(chart).to_contain_text("rollback to release 1")
    errors = sum(count for status, count in statuses.items() if status.startswith("5"))
    wait_for(lambda: charted(tab) == (statuses.total(), errors, True), f"the chart to show {statuses}")

    chart.get_by_role("button", name="7 d").click()
    chart.get_by_role("slider").press("End")
    expect(chart.get_by_role("link", name="Logs of")).to_be_visible()
    check_view(tab)
    chart.get_by_role("link", name="error").last.click()
    expect(tab.role("combobox", "Time range")).to_have_value("Between…")
    expect(tab.role("region", "Log lines")).to_contain_text("answered 500 Broken")  # from the task that was replaced

    tab.go("services/cafe_menu")
    expect(chart).to_contain_text("No requests were recorded")
    usage = tab.role("region", "Tasks and their usage")
    expect(usage.get_by_role("listitem")).to_have_text(["replica 1", "task runs", "release"])
    expect(usage.get_by_role("slider").locator(".release")).to_have_count(1)
    tab.go("stacks/cafe/history")
    expect(tab.role("region", "Releases").get_by_role("row").nth(2).get_by_role("strong")).to_have_text("test:bug")
    check_view(tab)


def test_promotions_and_automatic_rollbacks_are_marked(sign_in: SignIn, clean: Playground) -> None:
    """Neither is a release of the stack."""
    stack = """
    services:
      web:
        image: test:1
        command: [sleep, %s]
        stop_signal: KILL
        deploy: {replicas: 2, update_config: {monitor: %s, failure_action: rollback}}
        x-orch: {canary: {replicas: 1}}
    """
    clean.deploy("cafe", stack % ("1d", "1ms"))
    tab = sign_in(clean)
    tab.go("services/cafe_web")
    chart = tab.role("region", "Tasks and their usage").get_by_role("slider")
    clean.deploy("cafe", stack % ("2d", "1ms"))
    clean.orch("rollout", "promote", "cafe_web")
    expect(chart).to_contain_text("promotion")
    expect(chart.locator(".release")).to_have_count(3)
    clean.orch("deploy", "--detach", "--stack", "cafe", clean.file(stack % ("never", "5m")))
    expect(chart.locator(".rollback")).to_have_count(1, timeout=90_000)
    expect(chart.locator(".release")).to_have_count(4)
