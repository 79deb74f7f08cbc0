"""The web UI of a real manager shows a cluster of several nodes, and never looks current when it is not."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground, command_line, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.web.browser import SignIn, Tab
from support.web.users import add_user, environment

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

STACK = """\
services:
  web:
    image: test:1
    command: [sh, -c, 'echo hello; while sleep 0.2; do cat /say 2>/dev/null && rm /say; done']
    stop_grace_period: 0s
    deploy: {mode: global}
  db:
    image: test:1
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == node-3]}}
volumes:
  data:
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager that serves the web UI on its address, and two workers."""
    playground = Playground(f"page-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("page"), workers=2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ORCHD_UI", "0.0.0.0")
        with running_playground(playground):
            build_test_image(playground, Path(busybox))
            add_user(playground, "dave", "--role=admin")
            playground.deploy("shop", STACK)
            yield playground


@pytest.fixture
def tab(sign_in: SignIn, nodes: Playground) -> Iterator[Tab]:
    yield sign_in(nodes, address=nodes.orch("ui", "--no-browser", env=environment(nodes, "dave")).stdout.strip())
    nodes.recover()


def test_logs_are_followed_across_nodes(tab: Tab, nodes: Playground) -> None:
    """Old and new lines of all nodes appear in one list, each with its node, and can be filtered."""
    tab.go("services/shop_web")
    tab.role("main").get_by_role("link", name="Logs", exact=True).click()
    lines = tab.role("region", "Log lines").get_by_role("listitem")
    expect(lines.filter(has_text="hello")).to_have_count(3)
    for number, task in enumerate(nodes.running("shop_web")):
        nodes.orch("exec", task.id, "sh", "-c", f"echo news {number} >/new; mv /new /say")
        expect(lines.last).to_contain_text(f"news {number}")
    tab.role("searchbox", "Search the logs").fill("news")
    expect(lines).to_have_text([re.compile(f"news {number}") for number in range(3)])
    for node in nodes.nodes:
        expect(lines.filter(has_text=node.hostname)).to_have_count(1)


def test_a_node_loses_power_and_returns(tab: Tab, nodes: Playground) -> None:
    """The overview names the node and the service that waits for it. Its tasks no longer count as running."""
    expect(tab.role("heading", "All is well")).to_be_visible()
    nodes.power_off(3)
    problems = tab.role("region", "Problems")
    expect(problems).to_contain_text(re.compile("node-3 .*down"))
    expect(problems).to_contain_text("shop_db")
    expect(tab.text("2 of 3 nodes ready")).to_be_visible()
    expect(
        tab.role("img", "2 of 2 running, on node-1, node-2").or_(tab.role("img", "2 of 2 running, on node-2, node-1"))
    ).to_be_visible()
    problems.get_by_role("link", name="node-3").first.click()
    expect(tab.text("Down since")).to_be_visible()
    expect(tab.role("region", "Tasks").get_by_role("row", name="shop_db.1")).to_contain_text("unreachable")
    tab.role("link", "Overview").click()
    nodes.start(3)
    expect(tab.role("heading", "All is well")).to_be_visible()
    tab.role("link", "Events").click()
    expect(tab.role("main").get_by_role("listitem").filter(has_text=re.compile("node-3 .*down")).first).to_be_visible()


@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "killed"])
@pytest.mark.parametrize("part", ["gateway", "manager"])
def test_the_web_ui_says_that_it_is_stale_and_recovers(tab: Tab, nodes: Playground, part: str, fault: int) -> None:
    """Meanwhile it offers no action. Afterwards it shows new changes, without a reload or a new sign-in."""
    tab.go("services/shop_db")
    expect(tab.role("button", "Restart")).to_be_enabled()
    tab.expects_network_errors = True
    (victim,) = (each.pid for each in nodes.processes(1) if f"orch_{part}" in command_line(each.pid))
    nodes.freeze(1, "orchd")  # or it would restart the victim before anyone can look
    os.kill(victim, fault)
    expect(tab.role("status").filter(has_text="This page shows the cluster as of")).to_be_visible()
    expect(tab.page).to_have_title(re.compile("stale"))
    expect(tab.role("button", "Restart")).to_be_disabled()
    nodes.thaw(1)
    expect(tab.role("button", "Restart")).to_be_enabled()
    expect(tab.text("Reconnecting")).to_be_hidden()
    label = f"{part}={fault}"
    wait_for(lambda: nodes.orch("node", "update", "--label-add", label, "node-2", ok=False).status == 0, "a write")
    tab.go("nodes/node-2")
    expect(tab.text(label)).to_be_visible()


def test_a_node_is_drained_and_activated(tab: Tab, nodes: Playground) -> None:
    """The preview says which task stops."""
    tab.go("nodes/node-2")
    tab.role("button", "Drain").click()
    expect(tab.role("dialog")).to_contain_text("shop_web stops on node-2")
    tab.confirm("Drain")
    nodes.wait_running("shop_web", 2)
    tab.role("button", "Activate").click()
    tab.confirm("Activate")
    expect(tab.role("region", "Tasks")).to_contain_text("running")
