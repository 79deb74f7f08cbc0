"""Repairs in the web UI. With ``ORCH_PICTURES=DIRECTORY``, the tests leave pictures of what they see."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.web.browser import SignIn, Tab
from support.web.users import add_user

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
SHOP = """
x-base: &base
  image: test:1
  init: true
  deploy: {placement: {constraints: [node.labels.data == yes]}, update_config: {monitor: 1ms}}
services:
  db: {<<: *base, volumes: ["data:/data"]}
  log: {image: "test:1", init: true, network_mode: "service:db", deploy: {update_config: {monitor: 1ms}}}
  files: {<<: *base, volumes: ["uploads:/data"]}
  report: {image: "test:1", command: ["true"], deploy: {mode: replicated-job}, x-orch: {schedule: "@yearly"}}
volumes:
  data: {x-orch: {backup: "@yearly"}}
  uploads:
"""
SITE = """
services:
  web:
    image: test:1
    command: [sh, -c, '%s exec httpd -f -p 8080 -h /']
    stop_signal: KILL
    expose: [8080]
    deploy: {update_config: {monitor: 1ms}}
    x-orch: {routes: [site.localhost], canary: {replicas: 1, traffic: 50%%}}
"""
FAILS = r'mkdir /cgi-bin; printf "#!/bin/sh\necho Status: 500 Bad; echo" > /cgi-bin/x; chmod +x /cgi-bin/x;'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """Three managers. The data of sam's team is on node-3, and one of its two volumes has backups."""
    playground = Playground(f"repairs-{os.getpid()}", unique_subnet(6), tmp_path_factory.mktemp("repairs"), 3, 0)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        (playground.folder / "target").mkdir()
        playground.orch("backup", "target", "set", str(playground.folder / "target"))
        playground.orch("team", "create", "shop")
        add_user(playground, "sam", "--team=shop")
        playground.orch("node", "update", "--label-add", "data=yes", "node-3")
        playground.deploy("shop", SHOP)
        playground.orch("node", "update", "--label-add", "data=yes", "node-2")
        for text in ("earlier", "saved"):
            rows(playground).write_text(text)
            playground.orch("backup", "run", "shop_data")
        yield playground


def rows(cluster: Playground) -> Path:
    """Waits for the database, and returns its file."""
    task = wait_for(lambda: cluster.running("shop_db"), "the database", 60)[0]
    return Path(f"/proc/{task.status.container.pid}/root/data/rows")


def look(tab: Tab, name: str, *texts: str) -> None:
    """Waits for texts. What is shown must then be accessible and fit the screen."""
    for text in texts:
        expect(tab.text(text)).to_be_visible()
    for variant in tab.variants(["390-light", "390-dark", "1440-dark", "1440-light"]):
        if folder := os.environ.get("ORCH_PICTURES"):
            tab.page.screenshot(path=f"{folder}/repair-{name}-{variant}.png")
        if variant in ("390-dark", "1440-light"):
            tab.faults += tab.flaws()


def press(tab: Tab, name: str) -> None:
    tab.role("dialog").get_by_role("button", name=name, exact=True).click()


def audit(cluster: Playground) -> str:
    return cluster.orch("events", "--audit", "--no-follow", "-f", "address=web UI").stdout


def test_buttons_stay_in_place_and_dialogs_stay_with_their_view(cluster: Playground, sign_in: SignIn) -> None:
    """A scheduled job is run, not restarted."""
    tab = sign_in(cluster, "sam")
    tab.go("stacks/shop")
    place = tab.role("button", "Remove").bounding_box()
    tab.role("link", "Edit and deploy").click()
    expect(tab.role("textbox", "Stack file")).to_be_visible()
    assert tab.role("button", "Remove").bounding_box() == place
    for button, view in (("Remove", "nodes"), ("Search", "services/shop_report")):
        tab.role("button", button).click()
        expect(tab.role("dialog")).to_be_visible()
        tab.go(view)
        expect(tab.role("dialog")).to_be_hidden()
    tab.role("button", "Run now").click()
    look(tab, "run-now", "orch job run shop_report")
    tab.confirm("Run now")


def test_a_team_stops_and_starts_its_stack(cluster: Playground, sign_in: SignIn) -> None:
    """The reminder in the overview has the button that starts it."""
    tab = sign_in(cluster, "sam")
    tab.go("stacks/shop")
    tab.role("button", "Stop").click()
    look(tab, "stop", "shop_db stops 1 task")
    tab.confirm("Stop")
    wait_for(lambda: not cluster.running("shop_db"), "the stop")
    look(tab, "stopped", "has 4 stopped services")
    tab.go("")
    tab.role("region", "Problems").get_by_role("button", name="Start shop").click()
    look(tab, "start", "orch stack start shop")
    tab.confirm("Start")
    assert rows(cluster).exists()
    assert re.search("sam.*stop stack shop", audit(cluster))


def test_a_restore_outlasts_its_tab_and_happens_once(cluster: Playground, sign_in: SignIn) -> None:
    """It uses the chosen backup, and a second tab with the same plan is refused."""
    tab, other = sign_in(cluster, "sam"), sign_in(cluster, "sam")
    for each in (tab, other):
        each.go("volumes")
        each.role("button", "Restore").click()
    tab.role("combobox").select_option(index=1)
    look(tab, "restore-in-place", "shop_db, shop_log will be stopped and started again", "is kept on node-3")
    for each in (tab, other):
        each.role("checkbox", "I accept this").check()
    (before,) = cluster.running("shop_db")
    press(tab, "Restore")
    expect(tab.text("The restore continues")).to_be_visible()
    tab.page.goto("about:blank")
    wait_for(lambda: [task for task in cluster.running("shop_db") if task.id != before.id], "the new task", 60)
    assert rows(cluster).read_text() == "earlier"
    press(other, "Restore")
    expect(other.role("alert")).to_contain_text(re.compile("the plan has changed|is restoring"))
    press(other, "Close")
    look(other, "volumes", "before-restore")
    assert re.search("sam.*restore volume shop_data to node-3", audit(cluster))


def test_the_promotion_names_failed_requests_before_the_rollout_has_failed(
    cluster: Playground, sign_in: SignIn
) -> None:
    """One error is enough for that. After a rollback, the heading offers no further one."""
    cluster.deploy("site", SITE % "")
    cluster.deploy("site", SITE % FAILS)
    curl = ["curl", "-ski", "--noproxy", "*", "--max-time", "10", "https://site.localhost/cgi-bin/x"]
    wait_for(lambda: b" 500" in subprocess.run(curl, capture_output=True, check=False).stdout, "an error")
    tab = sign_in(cluster)
    tab.go("services/site_web")
    expect(tab.role("region", "Routes").locator("td[data-unit=errors]").first).to_contain_text("1 (")
    tab.role("button", "Promote").click()
    look(tab, "promote", "the canary has failed 1 of 1 request to site.localhost")
    tab.go("stacks/site")
    tab.role("button", "Roll back to release 1").click()
    tab.confirm("Roll back")
    expect(tab.text("Release 3, deployed")).to_be_visible()
    expect(tab.role("button", re.compile("Roll back"))).to_have_count(0)
    cluster.orch("stack", "rm", "site")


def test_a_lost_manager_is_repaired_from_the_web_ui_alone(cluster: Playground, sign_in: SignIn) -> None:
    """The removal says to restore first, and a volume without a backup has no button."""
    rows(cluster).write_text("latest")  # another test may have restored an earlier backup
    cluster.orch("backup", "run", "shop_data")
    tab = sign_in(cluster)
    cluster.power_off(3)
    expect(tab.role("button", "Restore shop_data").first).to_be_visible(timeout=120_000)
    look(tab, "overview", "shop_uploads has no backup")
    expect(tab.role("button", "Restore shop_uploads")).to_have_count(0)
    tab.go("nodes/node-3")
    look(tab, "node", "Down since", "shop_uploads has no backup")
    tab.role("button", "Remove node-3").click()
    look(tab, "remove-node", "Restore first", "volume shop_uploads is lost with node-3", "rotate the root CA")
    press(tab, "Restore shop_data")
    look(tab, "restore", "The copy of shop_data on node-3 is kept", "--node node-2")
    tab.role("checkbox", "I accept this").check()
    press(tab, "Restore")
    look(tab, "progress", "The restore continues")
    expect(tab.role("dialog")).to_be_hidden()

    tab.role("button", "Remove").click()
    tab.role("checkbox", "I accept this").check()
    expect(tab.role("dialog")).not_to_contain_text("Restore first")
    tab.role("textbox", "Type its name").fill("node-3")
    tab.confirm("Remove")
    tab.go("")
    look(tab, "lost", "shop_uploads is lost")
    assert rows(cluster).read_text() == "latest"
    assert "node-3" not in cluster.orch("node", "ls").stdout
    assert "remove node node-3" in audit(cluster)
