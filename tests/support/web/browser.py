"""Starts Chromium, and opens pages that record everything that a page must never do."""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from playwright.sync_api import Browser, ConsoleMessage, Dialog, Locator, Page, expect, sync_playwright

#: The deadline of every wait. A busy machine needs a long one.
TIMEOUT_MS: Final = 40_000
DESKTOP: Final = {"width": 1440, "height": 900}
PHONE: Final = {"width": 390, "height": 844}
#: The widths and themes, by names such as ``390-dark``.
VARIANTS: Final = {
    f"{size['width']}-{theme}": (size, theme) for size in (DESKTOP, PHONE) for theme in ("light", "dark")
}
_PROGRAMS: Final = ("chromium-headless-shell", "google-chrome", "chromium")
_REPORT_VIOLATIONS: Final = """addEventListener("securitypolicyviolation", (event) =>
    console.error(`violation of ${event.violatedDirective} in ${event.sourceFile}:${event.lineNumber}`))"""
_AXE: Final = Path(__file__).with_name("vendor") / "axe.min.js"
_AXE_TAGS: Final = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]


def find_chromium() -> str | None:
    """Returns the path of a Chromium that is not a snap. A snap cannot run in the tests' namespaces."""
    paths = filter(None, map(shutil.which, _PROGRAMS))
    return next((path for path in paths if Path(path).resolve().name != "snap"), None)


@contextmanager
def running_browser(*more_options: str) -> Iterator[Browser]:
    """Runs Chromium. Playwright occupies this thread's event loop meanwhile, so `asyncio.run` does not work."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        options = ["--disable-gpu", "--disable-quic", "--no-proxy-server", "--font-render-hinting=none"]
        env = {**os.environ, "FONTCONFIG_FILE": str(Path(__file__).with_name("fonts.conf"))}
        browser = playwright.chromium.launch(executable_path=find_chromium(), args=[*options, *more_options], env=env)
        try:
            yield browser
        finally:
            browser.close()


class Tab:
    """A page in a browser profile of its own."""

    def __init__(self, browser: Browser, address: str, **options: Any) -> None:
        """Prepares a page for the server of an address. `options` are those of Playwright's contexts."""
        self._origin = urlsplit(address)
        self.context = browser.new_context(viewport=DESKTOP, locale="en-GB", **options)
        self.context.set_default_timeout(TIMEOUT_MS)
        self.context.add_init_script(_REPORT_VIOLATIONS)
        self.page: Page = self.context.new_page()
        #: Errors in the console, violations of the security policy, and requests to other hosts.
        self.faults: list[str] = []
        #: Set this before the test breaks the connection or has a request refused, which the browser logs.
        self.expects_network_errors = False
        #: Everything that the page has received through its sockets.
        self.received: list[str] = []
        self.page.on("console", self._on_console)
        self.page.on("pageerror", lambda error: self.faults.append(f"exception: {error.stack}"))
        self.page.on("dialog", self._on_dialog)
        self.page.on("request", lambda request: self._on_request(request.url))
        self.page.on("websocket", self._on_socket)

    def _on_console(self, message: ConsoleMessage) -> None:
        is_network_error = message.text.startswith(("WebSocket connection to", "Failed to load resource"))
        if message.type == "error" and not (is_network_error and self.expects_network_errors):
            self.faults.append(f"console: {message.text} ({message.location.get('url')})")

    def _on_dialog(self, dialog: Dialog) -> None:
        if dialog.type != "beforeunload":
            self.faults.append(f"{dialog.type}: {dialog.message}")
        dialog.accept()

    def _on_request(self, url: str) -> None:
        if not url.startswith("data:") and urlsplit(url).netloc != self._origin.netloc:
            self.faults.append(f"request to another host: {url}")

    def _on_socket(self, socket: Any) -> None:
        self._on_request(socket.url)
        socket.on("framereceived", lambda frame: self.received.append(str(frame)))

    def go(self, view: str) -> None:
        """Shows a view, such as ``stacks/shop``."""
        self.page.goto(f"{self._origin.scheme}://{self._origin.netloc}/#/{view}")

    def wait_until_loaded(self) -> None:
        """Waits until the page is live and no part of it is loading."""
        expect(self.page.get_by_role("banner", include_hidden=True).get_by_text("live", exact=True)).to_be_attached()
        self.next_frame()
        expect(self.page.get_by_role("status").filter(has_text="Loading")).to_have_count(0)

    def next_frame(self) -> None:
        """Waits until the page has reacted to a change of its size or theme."""
        self.page.evaluate("async () => { for (const _ of Array(3)) await new Promise(requestAnimationFrame) }")

    def role(self, role: Any, name: Any = None) -> Locator:
        """Finds elements as assistive technology does: by role, and by their whole name or a pattern."""
        return self.page.get_by_role(role, name=name, exact=True)

    def text(self, text: Any) -> Locator:
        """Finds the first visible element with a text."""
        return self.page.get_by_text(text).filter(visible=True).first

    def variants(self, names: Iterable[str] = tuple(VARIANTS)) -> Iterator[str]:
        """Switches to each width and theme in turn, and yields its name."""
        for name in names:
            size, theme = VARIANTS[name]
            self.page.set_viewport_size(size)
            self.page.emulate_media(color_scheme=theme)
            self.next_frame()
            yield name

    def flaws(self) -> list[str]:
        """Returns the violations of accessibility rules, and whether the page is too wide."""
        pixels = self.overflow()
        return [*self.accessibility_violations(), *([f"{pixels} px too wide"] if pixels > 0 else [])]

    def overflow(self) -> int:
        """Returns by how many pixels the page, or its open dialog, is too wide."""
        excess = "(all) => Math.max(...all.map((each) => each.scrollWidth - Math.min(each.clientWidth, innerWidth)))"
        return self.page.locator("html, dialog[open]").evaluate_all(excess)

    def accessibility_violations(self) -> list[str]:
        """Returns what axe-core finds: violations of WCAG 2.2 AA and of its best practices."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(_AXE.read_text())
        options = {"runOnly": _AXE_TAGS, "resultTypes": ["violations"], "preload": False}
        # Thousands of similar log lines would take minutes.
        run = "async (options) => (await axe.run({ exclude: 'li:nth-last-child(n+40)' }, options)).violations"
        violations = self.page.evaluate(run, options)
        return [
            f"{violation['id']}: {node['html'][:120]}: {' '.join(node['failureSummary'].split())[:300]}"
            for violation in violations
            for node in violation["nodes"][:3]
        ]

    def confirm(self, verb: str) -> None:
        """Confirms the open dialog once its preview has arrived, and waits until it closes."""
        self.role("dialog").get_by_role("button", name=verb, exact=True).click()
        expect(self.role("dialog")).to_be_hidden()


#: The fixture `sign_in`: takes a playground, and optionally a user's name or an `address`.
SignIn = Callable[..., Tab]
