"""Every view, dialog and state of the web UI, for the cluster of demo_cluster.py.

The screenshots and the tests of accessibility and layout all go through this list.
"""

import json
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

from playwright.sync_api import Browser, WebSocketRoute, expect

from support.cluster.playground_driver import Playground
from support.web.browser import Tab
from support.web.users import LocalWebUi, local_web_ui


@dataclass(frozen=True)
class View:
    """How to reach something that the web UI can show."""

    name: str
    path: str = ""
    #: What the user does there.
    steps: Callable[[Tab], object] = lambda _: None
    user: str = "dave"
    #: live, stale (the server freezes), signed out, connecting (no answer arrives) or loading (only the state arrives).
    connection: str = "live"


def _search_logs(tab: Tab) -> None:
    tab.role("combobox", "Time range").select_option("Between…")
    tab.role("searchbox", "Search the logs").fill("get")
    expect(tab.page.locator("mark").last).to_be_visible()


def _dialog(button: str) -> Callable[[Tab], None]:
    def steps(tab: Tab) -> None:
        tab.role("button", re.compile(f"^{button}")).first.click()
        expect(tab.role("dialog")).to_be_visible()

    return steps


def _shell(tab: Tab) -> None:
    _dialog("Shell")(tab)
    tab.role("button", "Open").click()
    expect(tab.role("dialog")).to_contain_text("/ #")
    tab.page.keyboard.type("ls -l /var/lib/postgresql/data; ps\n")
    expect(tab.role("dialog")).to_contain_text("COMMAND")


def _plan(old: str, new: str) -> Callable[[Tab], None]:
    def steps(tab: Tab) -> None:
        file = tab.role("textbox", "Stack file")
        file.fill(file.input_value().replace(old, new, 1))
        _dialog("Show the plan")(tab)

    return steps


def _change_variables(tab: Tab) -> None:
    tab.role("button", "Change LOG_LEVEL").click()
    tab.role("textbox", "New value of LOG_LEVEL").fill("debug")
    tab.role("button", "Remove OLD_FEATURE").click()
    tab.role("button", "Add a variable").click()
    tab.role("textbox", "Name of the new variable").fill("SIGNING_KEY")
    tab.role("textbox", "New value of SIGNING_KEY").fill("first line\nsecond line\n")


def _plan_variables(tab: Tab) -> None:
    _change_variables(tab)
    _dialog("Show the plan")(tab)


def _show_value(tab: Tab) -> None:
    tab.role("button", "Show the value of CACHE_HOST").click()
    expect(tab.role("region", "Environment")).to_contain_text("cache")
    tab.page.evaluate("scrollTo(0, 0)")  # Otherwise the top bar covers half of a link, which axe-core reports.


def _scale(tab: Tab) -> None:
    _dialog("Scale")(tab)
    tab.role("spinbutton", "Replicas").fill("8")


def _search(text: str) -> Callable[[Tab], None]:
    def steps(tab: Tab) -> None:
        tab.role("button", "Search").click()
        tab.role("combobox", "Search").fill(text)

    return steps


VIEWS: Final = (
    View("overview"),
    View("overview-reader", user="rita"),
    View("stacks", "stacks"),
    View("stack", "stacks/shop"),
    View("stack-paused", "stacks/billing"),
    View("stack-file", "stacks/billing/file"),
    View("stack-file-reader", "stacks/billing/file", user="rita"),
    View("stack-file-withheld", "stacks/shop/file", user="rita"),
    View("stack-variables", "stacks/shop/variables", _change_variables),
    View("stack-variables-failed", "stacks/billing/variables"),
    View("stack-variables-reader", "stacks/shop/variables", user="rita"),
    View("stack-history", "stacks/billing/history"),
    View("stack-new", "deploy"),
    View("service", "services/shop_api"),
    View("service-variables", "services/shop_api", _show_value),
    View("service-global", "services/monitor_exporter"),
    View("service-paused", "services/billing_worker"),
    View("service-memory", "services/shop_cart"),
    View("service-no-room", "services/search_index"),
    View("service-volume", "services/search_db"),
    View("nodes", "nodes"),
    View("node", "nodes/node-4"),
    View("node-down", "nodes/node-5"),
    View("volumes", "volumes"),
    View("logs", "logs"),
    View("logs-stack", "logs/shop"),
    View("logs-search", "logs/shop", _search_logs),
    View("logs-service", "logs/billing_worker"),
    View("events", "events"),
    View("dialog-search", steps=_search("db")),
    View("dialog-settings", steps=_dialog("dave")),
    View("dialog-scale", "services/shop_api", _scale),
    View("dialog-restart", "services/shop_api", _dialog("Restart")),
    View("dialog-resume", "services/billing_worker", _dialog("Resume")),
    View("dialog-rollback-service", "services/billing_worker", _dialog("Roll back")),
    View("dialog-rollback-stack", "stacks/billing", _dialog("Roll back")),
    View("dialog-remove-stack", "stacks/shop", _dialog("Remove")),
    View("dialog-stop-stack", "stacks/shop", _dialog("Stop")),
    View("dialog-remove-node", "nodes/node-5", _dialog("Remove")),
    View("dialog-drain", "nodes/node-4", _dialog("Drain")),
    View("dialog-promote", "nodes/node-4", _dialog("Promote")),
    View("dialog-shell", "services/shop_db", _dialog("Shell")),
    View("dialog-terminal", "services/shop_db", _shell),
    View("dialog-plan", "stacks/shop/file", _plan("shop-web:2.15.0", "shop-web:2.14.3")),
    View("dialog-variables", "stacks/shop/variables", _plan_variables),
    View("error-plan", "stacks/shop/file", _plan("replicas", "replica")),
    *(View(f"empty-{path or 'overview'}", path, user="nina") for path in ("", "stacks", "volumes", "logs", "events")),
    View("empty-variables", "stacks/proxy/variables"),
    View("empty-search", steps=_search("nothing")),
    View("loading-overview", connection="connecting"),
    *(
        View(f"loading-{name}", path, connection="loading")
        for name, path in (
            ("service", "services/shop_api"),
            ("file", "stacks/shop/file"),
            ("variables", "stacks/shop/variables"),
            ("volumes", "volumes"),
            ("logs", "logs/shop"),
            ("events", "events"),
        )
    ),
    View("error-service", "services/shop_gone"),
    View("error-logs", "logs/shop_gone"),
    View("error-view", "nowhere"),
    View("stale-overview", connection="stale"),
    View("signed-out", connection="signed out"),
)


class Visitor:
    """Shows views. Each user gets a server and a session on first use, which last until `stack` closes."""

    def __init__(self, playground: Playground, browser: Browser, stack: ExitStack, scale: float = 1) -> None:
        self._playground, self._browser, self._stack, self._scale = playground, browser, stack, scale
        self._sessions: dict[str, tuple[LocalWebUi, object]] = {}

    def _session(self, user: str) -> tuple[LocalWebUi, object]:
        if user not in self._sessions:
            server = self._stack.enter_context(local_web_ui(self._playground, user))
            tab = Tab(self._browser, server.address)
            with tab.context:
                tab.page.goto(server.address)
                expect(tab.role("button", re.compile(f"^{user}")), f"no session: {tab.faults}").to_be_visible()
                self._sessions[user] = server, tab.context.storage_state()
        return self._sessions[user]

    @contextmanager
    def showing(self, view: View) -> Iterator[Tab]:
        """Yields a new tab that shows a view."""
        server, session = self._session(view.user)
        storage = None if view.connection == "signed out" else session
        tab = Tab(self._browser, server.address, storage_state=storage, device_scale_factor=self._scale)
        with tab.context, ExitStack() as stack:
            if view.connection in {"connecting", "loading"}:
                allowed = {None, "state"} if view.connection == "loading" else {None}
                tab.page.route_web_socket("**/socket", lambda route: _hold_calls(route, allowed))
            tab.go(view.path)
            if view.connection == "signed out":
                expect(tab.role("button", "Sign in")).to_be_visible()
            elif view.connection == "connecting":
                expect(tab.text("Loading")).to_be_visible()
            elif view.connection == "loading":
                expect(tab.role("banner").get_by_text("live", exact=True)).to_be_attached()
            else:
                tab.wait_until_loaded()
                view.steps(tab)
                tab.wait_until_loaded()
            if view.connection == "stale":
                tab.expects_network_errors = True
                server.process.send_signal(signal.SIGSTOP)
                stack.callback(server.process.send_signal, signal.SIGCONT)
                expect(tab.text("Reconnecting")).to_be_visible()
            yield tab


def _hold_calls(route: WebSocketRoute, allowed: set[str | None]) -> None:
    """Lets only some calls reach the server, as if the others were slow."""
    server = route.connect_to_server()
    route.on_message(lambda message: server.send(message) if json.loads(message).get("call") in allowed else None)
