"""What a user is doing survives reloads, outages and live updates, and a page that has slept says so."""

import json
import re
import time
from collections.abc import Iterator

import pytest
from playwright.sync_api import WebSocketRoute, expect

from support.cluster.playground_driver import Playground
from support.web.browser import SignIn, Tab

pytestmark = pytest.mark.long
SHOP = "services: {web: {image: 'test:1', init: true}, db: {image: 'test:1', init: true}}"


@pytest.fixture(scope="module")
def shop(trio: Playground) -> Iterator[Playground]:
    trio.deploy("shop", SHOP)
    yield trio
    trio.orch("stack", "rm", "shop")


class Tap:
    """Sits between a page and the gateway. It can hold back the gateway's messages, and add others."""

    def __init__(self, tab: Tab, view: str) -> None:
        self.is_silent = False
        #: The name of a call that never reaches the gateway.
        self.held_call = ""
        self._ids: dict[str, int] = {}
        tab.page.route_web_socket(re.compile(""), self._connect)
        tab.go(view)
        tab.page.reload()
        tab.wait_until_loaded()

    def _connect(self, page: WebSocketRoute) -> None:
        def to_server(text: str | bytes) -> None:
            message = json.loads(text)
            self._ids[message.get("call")] = message.get("id")
            if message.get("call") != self.held_call:
                server.send(text)

        self.page, server = page, page.connect_to_server()
        page.on_message(to_server)
        server.on_message(lambda text: None if self.is_silent else page.send(text))

    def answer(self, call: str, **data: object) -> None:
        self.page.send(json.dumps({"id": self._ids[call], "data": data}))


def test_an_edited_file_outlasts_an_outage_other_views_and_a_reload(shop: Playground, sign_in: SignIn) -> None:
    """A new sign-in reloads the page too, and so does a browser that has discarded the tab."""
    tab = sign_in(shop)
    tap = Tap(tab, "deploy")
    name, file = tab.role("textbox", "Name"), tab.role("textbox", "Stack file")
    name.fill("blog")
    file.fill("edited")
    tap.page.close()
    tab.wait_until_loaded()
    expect(file).to_be_focused()
    tab.role("link", "Overview").click()
    tab.go("deploy")
    tab.page.reload()
    expect(file).to_have_value("edited")
    expect(name).to_have_value("blog")
    tab.role("button", "Discard changes").click()
    tab.page.reload()
    expect(file).to_have_value(re.compile("nginx"))


def test_a_page_that_has_slept_is_stale_at_once(shop: Playground, sign_in: SignIn) -> None:
    """Timers stand still while a laptop sleeps, but its clock continues."""
    tab = sign_in(shop)
    tab.page.clock.install()
    tap = Tap(tab, "")
    tap.is_silent = True
    tab.page.clock.pause_at(time.time() + 3)
    tab.page.clock.set_system_time(time.time() + 2 * 86400)
    tab.page.clock.run_for(1100)
    expect(tab.text(re.compile(r"shows the cluster as of \d+ \w+ \d\d:\d\d"))).to_be_visible()


def test_a_refused_page_shows_the_reason(shop: Playground, sign_in: SignIn) -> None:
    """A gateway that says why it refuses a page is not reported as silent."""
    tab, reason = sign_in(shop), "ann has too many open browser tabs"
    tab.page.route_web_socket("**/socket", lambda ws: ws.on_message(lambda _: ws.close(code=1013, reason=reason)))
    tab.page.reload()
    expect(tab.page.locator(".stale")).to_contain_text("has too many open browser tabs")


def test_the_focus_stays_on_a_row_that_moves(shop: Playground, sign_in: SignIn) -> None:
    """Preact keeps it only with `moveBefore`, which Safari and Firefox 140 lack."""
    tab = sign_in(shop)
    tab.page.add_init_script("delete Element.prototype.moveBefore")
    tap = Tap(tab, "")
    common = {"kind": "service", "severity": 1, "summary": "is odd", "cause": "", "command": ""}
    link = tab.role("link", "a is odd")
    for order in ("abcd", "bcda", "abcd", "dcba"):
        tap.answer("state", problems=[{"key": name, "name": name, **common} for name in order])
        expect(tab.role("region", "Problems").get_by_role("link")).to_have_text([f"{name} is odd" for name in order])
        if order == "abcd":
            link.focus()
        expect(link).to_be_focused()


def test_a_chart_says_why_it_has_no_figures(shop: Playground, sign_in: SignIn) -> None:
    tab = sign_in(shop)
    tap = Tap(tab, "services/shop_web")
    tap.is_silent = True
    tap.answer("usage.chart", error={"what": "cannot read the usage", "why": "no leader", "advice": ""})
    expect(tab.role("alert")).to_have_text("Cannot read the usage: no leader.")


def test_the_logs_follow_the_address_after_a_choice(shop: Playground, sign_in: SignIn) -> None:
    tab = sign_in(shop)
    tab.go("logs")
    tab.role("button", "shop_web").click()
    expect(tab.role("heading", "shop_web")).to_be_visible()
    tab.role("link", "Logs").click()
    expect(tab.role("heading", "Logs")).to_be_visible()


def test_a_tap_outside_closes_the_search_without_closedby(shop: Playground, sign_in: SignIn) -> None:
    """Safari lacks that attribute, and a phone has no Escape key."""
    tab = sign_in(shop)
    tab.role("button", "Search").click()
    tab.role("dialog").evaluate("(dialog) => dialog.removeAttribute('closedby')")
    tab.page.mouse.click(5, 500)
    expect(tab.role("dialog")).to_have_count(0)


def test_a_failure_is_reported_after_its_dialog_was_closed(shop: Playground, sign_in: SignIn) -> None:
    tab = sign_in(shop)
    tap = Tap(tab, "nodes/node-2")
    tab.role("button", "Pause").click()
    tap.held_call = "act"
    tab.role("dialog").get_by_role("button", name="Pause").click()
    tab.role("button", "Close").click()
    expect(tab.role("dialog")).to_have_count(0)
    with tab.page.expect_event("dialog"):
        tap.page.close()
    assert "Pause node-2: the connection was lost" in tab.faults.pop()
