"""A browser, and tabs that are signed in to a playground's page."""

import os
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from support.cluster.playground_driver import Playground
from support.web.browser import SignIn, Tab, find_chromium, running_browser


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium. It does not outlast the module, because other tests need this thread for `asyncio.run`."""
    if os.geteuid() != 0:
        pytest.skip("a playground needs root")
    if find_chromium() is None:
        pytest.skip("Chromium is missing (Debian: chromium-headless-shell; Ubuntu has only a snap: use Google Chrome)")
    with running_browser() as running:
        yield running


@pytest.fixture
def sign_in(browser: Browser) -> Iterator[SignIn]:
    """Opens the address that `orch ui` prints. The test fails if a tab has recorded a fault.

    If the test fails, its output has the text of each tab.
    """
    tabs: list[Tab] = []

    def open_tab(playground: Playground, user: str = "", *, address: str = "") -> Tab:
        address = address or playground.orch("ui", "--no-browser", *(["--user", user] if user else [])).stdout.strip()
        # A manager's own page has a certificate from the cluster's CA.
        tabs.append(tab := Tab(browser, address, ignore_https_errors=True))
        tab.page.goto(address)
        tab.wait_until_loaded()
        return tab

    yield open_tab
    for tab in tabs:
        with tab.context:
            print(tab.page.locator("body").aria_snapshot())
    assert not [fault for tab in tabs for fault in tab.faults]
