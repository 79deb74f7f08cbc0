"""The view of logs stays complete through outages, and usable whatever tasks print and users type."""

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.web.browser import SignIn, Tab

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

#: Both services run on the worker. `talk` runs what the test writes to /do.
STACK = """\
x-service: &service
  image: test:1
  stop_grace_period: 0s
  logging: {options: {max-file: "3"}}
  volumes: ["data:/data"]
  deploy: {placement: {constraints: [node.role == worker]}}
services:
  count:
    <<: *service
    command: [sh, -c, 'n=0; while sleep 0.5; do echo $$((n += 1)); done']
  talk:
    <<: *service
    command: [sh, -c, 'while sleep 0.2; do [ ! -e /do ] || { mv /do /now; sh /now; }; done']
volumes:
  data:
"""
PREVIEW = """\
services:
  web:
    image: test:1
    command: [sh, -c, 'echo %s; exec sleep 1000']
    stop_signal: KILL
    deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    playground = Playground(f"logs-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("logs"), workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("shop", STACK)
        yield playground


def open_logs(sign_in: SignIn, nodes: Playground, service: str) -> tuple[Tab, Locator]:
    tab = sign_in(nodes)
    tab.go(f"logs/{service}")
    expect(tab.text(f"orch logs -f {service}")).to_be_visible()
    return tab, tab.page.locator(".lines li > span")


def run(nodes: Playground, script: str) -> None:
    nodes.orch("exec", "shop_talk", "sh", "-c", 'echo "$0" >/new; mv /new /do', script)


def test_filters_and_following(sign_in: SignIn, nodes: Playground) -> None:
    """A search is for a fixed text, in either case. Scrolling up and jumping hold the lines still."""
    tab, lines = open_logs(sign_in, nodes, "shop_talk")
    run(nodes, f"seq 200; echo 'ERROR [disk] full'; echo {'a' * 60}!")
    expect(lines.last).to_contain_text("a!")
    search, follow = tab.role("searchbox", "Search the logs"), tab.role("button", "Follow")
    search.fill("[DISK]")
    expect(tab.page.locator("mark")).to_have_text(["[disk]"])
    search.fill("")
    expect(lines.last).to_contain_text("a!")
    tab.role("button", "Warnings and errors").click()
    expect(lines).to_have_text(["ERROR [disk] full"])
    tab.role("button", "Warnings and errors").click()

    tab.role("region", "Log lines").press("PageUp")
    expect(follow).to_have_attribute("aria-pressed", "false")
    run(nodes, "echo later")
    expect(tab.text("new lines are waiting")).to_be_visible()
    expect(lines.last).to_contain_text("a!")
    follow.click()
    expect(lines.last).to_have_text("later")
    expect(lines.last).to_be_in_viewport()
    expect(tab.page.locator(".legend span")).to_have_text(["lines over time", "errors"])
    tab.page.locator(".density span").first.click()
    expect(lines.first).to_be_in_viewport()
    expect(follow).to_have_attribute("aria-pressed", "false")

    tab.role("button", "shop_count").click()
    expect(tab.text("orch logs -f shop_count shop_talk")).to_be_visible()
    expect(tab.role("region", "Log lines").get_by_text("count.1").last).to_be_in_viewport()


def test_an_unfinished_line_grows_in_its_row(sign_in: SignIn, nodes: Playground) -> None:
    """It appears without its newline, both in the followed log and in a search."""
    tab, lines = open_logs(sign_in, nodes, "shop_talk")
    rows = lines.filter(has_text=re.compile("lock|acquired"))
    run(nodes, "printf 'waiting for the lock'")
    expect(rows).to_have_text(["waiting for the lock"])
    run(nodes, "printf ...")
    expect(rows).to_have_text(["waiting for the lock..."])
    tab.role("searchbox", "Search the logs").fill("lock..")
    expect(tab.page.locator("mark")).to_have_text(["lock.."])
    run(nodes, "echo ' acquired'")
    expect(rows).to_have_text(["waiting for the lock... acquired"])


@pytest.mark.parametrize("target", ["shop_talk", "shop"])
def test_the_nodes_search(sign_in: SignIn, nodes: Playground, target: str) -> None:
    """A line is found that the web UI never had, later matches follow it, and a time range limits them."""
    text = f'Zoë "{target}"'
    run(nodes, f"echo 'old {text}'; seq 2500; echo done {target}.")
    wait_for(lambda: nodes.orch("logs", "--stack=shop", f"--grep=done {target}.").stdout, "the output")
    tab = sign_in(nodes)
    tab.go(f"logs/{target}")
    lines = tab.page.locator(".lines li > span")
    tab.role("searchbox", "Search the logs").fill(text.lower())
    expect(lines).to_have_text([f"old {text}"])
    run(nodes, f"echo other; echo 'new {text}'")
    expect(lines).to_have_text([f"old {text}", f"new {text}"])

    tab.role("combobox", "Time range").select_option("Between…")
    tab.page.get_by_label("From", exact=True).fill("2020-01-01T00:00")
    tab.page.get_by_label("Until").fill("2020-01-02T00:00")
    expect(tab.text("No line matches.")).to_be_visible()
    tab.page.get_by_label("Until").fill("2099-01-01T00:00")
    expect(tab.page.locator("mark")).to_have_text([text, text])
    _, *command = shlex.split(tab.page.locator(".summary code").inner_text())
    assert nodes.orch(*command, "--raw").stdout == f"old {text}\nnew {text}\n"
    assert nodes.orch(*command, "--raw", "--tail=1").stdout == f"new {text}\n"


def test_the_lines_of_a_removed_stack(sign_in: SignIn, nodes: Playground) -> None:
    """An open view keeps them and can still search, and the stack's address leads to them."""
    nodes.deploy("old", "services: {web: {image: 'test:1', command: [sh, -c, 'seq 2; sleep 1d'], stop_signal: KILL}}")
    tab = sign_in(nodes)
    tab.go("logs/old")
    lines = tab.page.locator(".lines li > span")
    expect(lines).to_have_text(["1", "2"])
    nodes.orch("stack", "rm", "old")
    expect(tab.text("no more lines will follow")).to_be_visible()
    tab.role("searchbox", "Search the logs").fill("2")
    expect(lines).to_have_text(["2"])
    tab.go("stacks/old")
    tab.role("link", "its logs").click()
    expect(lines).to_have_text(["1", "2"])


def test_a_flood_is_skipped_and_counted(sign_in: SignIn, nodes: Playground) -> None:
    """After a line of 10 MB and 300,000 short ones, the web UI has the last ones and is still live and following."""
    tab, lines = open_logs(sign_in, nodes, "shop_talk")
    run(nodes, "head -c 10000000 /dev/zero | tr '\\000' x; echo; echo after")
    expect(lines.last).to_have_text("after")
    # The line is larger than a follower's backlog. If the follower falls behind, it shows a new piece after each gap.
    pieces = lines.filter(has_text="xxx").all_text_contents()
    assert 1 <= len(pieces) <= 1 + lines.filter(has_text="skipped").count()
    assert all(piece.endswith("x … the rest of this line is not shown") for piece in pieces)
    run(nodes, "seq 300000")
    expect(lines.last).to_have_text("300000")
    expect(lines.last).to_be_in_viewport()
    expect(tab.text(re.compile(r"\d,\d{3} lines skipped to keep up"))).to_be_visible()
    tab.wait_until_loaded()

    run(nodes, "seq 200000; echo the end")  # Now the log has lost its oldest file.
    expect(lines.last).to_have_text("the end")
    tab.role("searchbox", "Search the logs").fill("99")
    expect(lines.last).to_have_text("199999")
    expect(tab.text("for older lines, search for text or choose an earlier time")).to_be_visible()
    expect(tab.text(re.compile("lines of shop_talk .* have expired"))).to_be_visible()


def test_no_line_is_lost_or_repeated_in_outages(sign_in: SignIn, nodes: Playground) -> None:
    """The numbers stay consecutive when the manager is killed, and when the node is cut off and returns."""
    tab, lines = open_logs(sign_in, nodes, "shop_count")
    volumes = sign_in(nodes)
    volumes.go("volumes")
    copy = volumes.role("row").filter(has_text="shop_data")
    expect(copy).to_contain_text("current")
    expect(copy).to_contain_text("no backup")

    def expect_all_lines() -> None:
        newest = nodes.orch("logs", "--raw", "--tail=1", "shop_count").stdout.strip()
        wait_for(lambda: newest in lines.all_text_contents(), "the newest line", 60)
        numbers = list(map(int, lines.all_text_contents()))
        assert numbers == list(range(numbers[0], numbers[-1] + 1))

    expect_all_lines()
    nodes.kill("manager")
    nodes.recover()
    expect_all_lines()
    nodes.partition("node-2")
    expect(tab.text("Logs of node node-2 are")).to_be_visible()
    expect(copy).to_contain_text("unreachable")
    searching, matches = open_logs(sign_in, nodes, "shop_count")
    searching.role("searchbox", "Search the logs").fill("10")  # It is rare enough for all matches to be drawn.
    expect(searching.text("No line matches.")).to_be_visible()
    expect(searching.text("Logs of node node-2 are")).to_be_visible()
    nodes.recover()
    expect(matches.first).to_have_text("10")
    expect(tab.text("Logs of node node-2 are")).to_be_hidden()
    expect_all_lines()
    expect(copy).to_contain_text("current")


def test_a_preview_from_its_release_to_its_removal(sign_in: SignIn, nodes: Playground) -> None:
    """The overview has its whole name, an undone release is not offered again, and its logs are found afterwards."""
    name = "shop-preview-1234"
    for word in ("good", "bad"):
        nodes.deploy(name, PREVIEW % word)
    tab = sign_in(nodes)
    assert tab.page.locator(".overview .stack", has_text=name).evaluate(
        "(cell) => cell.scrollWidth <= cell.clientWidth"
    )
    tab.go(f"stacks/{name}")
    expect(tab.role("button", "Roll back to release 1")).to_be_visible()
    nodes.orch("service", "rollback", f"{name}_web")
    expect(tab.text(re.compile("Release 3, deployed.*service rollback"))).to_be_visible()
    expect(tab.role("button", re.compile("Roll back"))).to_have_count(0)

    nodes.orch("stack", "rm", name)
    lines = tab.page.locator(".lines li > span")
    tab.role("link", "its logs").click()
    expect(lines).to_have_text(["good", "bad", "good"])
    tab.go("logs")
    expect(lines).to_have_count(0)
    tab.role("textbox", "Removed stack or service").fill(name)
    tab.role("button", "Show").click()
    tab.role("searchbox", "Search the logs").fill("bad")
    expect(lines).to_have_text(["bad"])
    for _ in tab.variants(["390-dark"]):
        assert not tab.flaws()
