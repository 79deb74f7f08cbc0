"""Every view, dialog and state is accessible and fits the screen, in both themes and at both widths."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Browser

from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.web import demo_cluster
from support.web.views import VIEWS, View, Visitor

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def visitor(browser: Browser, tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Visitor]:
    folder = tmp_path_factory.mktemp("demo")
    playground = Playground(
        f"demo-{os.getpid()}", unique_subnet(5), folder, demo_cluster.MANAGERS, demo_cluster.WORKERS
    )
    with running_playground(playground), ExitStack() as stack:
        build_test_image(playground, Path(busybox))
        demo_cluster.populate(playground)
        demo_cluster.disturb(playground)
        yield Visitor(playground, browser, stack)


@pytest.mark.parametrize("view", VIEWS, ids=lambda view: view.name)
def test_a_view_is_accessible_and_fits(visitor: Visitor, view: View) -> None:
    """axe-core finds no violation, nothing scrolls sideways, and the console stays empty."""
    with visitor.showing(view) as tab:
        found = {variant: tab.flaws() for variant in tab.variants()}
    assert not {variant: flaws for variant, flaws in found.items() if flaws}
    assert not tab.faults


def test_the_checks_can_fail(visitor: Visitor) -> None:
    """A button without a name, a wide element, an inline style and a foreign image are all noticed."""
    with visitor.showing(View("stacks", "stacks")) as tab:
        markup = '<button></button><p style="color: red"></p><img alt="" src="http://198.18.0.9/">'
        tab.role("main").evaluate("(main, text) => main.insertAdjacentHTML('beforeend', text)", markup)
        tab.role("main").evaluate("(main) => (main.style.minWidth = '2000px')")
        flaws = " ".join(tab.flaws())
    assert "button-name" in flaws
    assert "too wide" in flaws
    assert "style-src" in " ".join(tab.faults)
    assert "198.18.0.9" in " ".join(tab.faults)
