"""Text from stack files, labels and programs is shown as it is, and never becomes part of the page."""

import json
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from support.cluster.playground_driver import Playground
from support.web.browser import PHONE, SignIn

pytestmark = pytest.mark.long

MARKUP = (
    "<img id=foreign src=//198.18.0.9/ onerror=alert(1)></script><a id=foreign href=javascript:alert(2)>" + "x" * 150
)


def test_markup_stays_text(sign_in: SignIn, clean: Playground) -> None:
    """It appears in every view that shows its source, and does not widen the page of a phone."""
    common = {"image": "test:1", "stop_grace_period": "0s", "labels": {"note": MARKUP}, "environment": {"A": MARKUP}}
    services = {
        "talks": common | {"command": ["sh", "-c", 'echo "$$A"; sleep 3600']},
        "crashes": common | {"command": ["sh", "-c", 'echo "$$A"; exit 1']},
        "missing": common | {"command": [MARKUP]},
    }
    clean.orch("node", "update", "--label-add", f"zone={MARKUP}", "node-1")
    try:
        clean.deploy("shop", json.dumps({"services": {"talks": common | {"environment": {}}}}))
        clean.deploy("shop", json.dumps({"services": services}), "--detach")
        tab = sign_in(clean)
        tab.page.set_viewport_size(PHONE)
        paths = [
            "",
            "stacks/shop",
            "services/shop_crashes",
            "services/shop_missing",
            "nodes/node-1",
            "logs/shop",
            "events",
        ]
        unknown = [f"{view}/{quote(MARKUP, safe='')}" for view in ("stacks", "services", "nodes", "logs", "events")]
        for path in (*paths, *unknown):
            tab.go(path)
            tab.wait_until_loaded()
            expect(tab.text(MARKUP[:60]), path).to_be_visible()
            expect(tab.page.locator("#foreign"), path).to_have_count(0)
            assert tab.overflow() <= 0, path
        tab.go("stacks/shop/file")
        tab.role("textbox", "Stack file").fill(json.dumps({"services": {"web": {MARKUP: 1}}}))
        tab.role("button", "Show the plan").click()
        expect(tab.role("dialog").get_by_role("alert")).to_contain_text(MARKUP[:30])
        expect(tab.page.locator("#foreign")).to_have_count(0)
    finally:
        clean.orch("node", "update", "--label-rm", "zone", "node-1")
