"""Where the web UI is served while managers come and go."""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack
from typing import Any

import aiohttp
import pytest

from orch_proto import defaults
from support.cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.docker.web_ui_browser import Browser

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    playground = Playground(f"page-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("page"), managers=3)
    with running_playground(playground):
        yield playground


def browse(url: str, *, code: str = "", token: str = "") -> tuple[str, Any]:
    """Opens the web UI with a code or a token. Returns the token and the user, or None while that is not possible."""

    async def visit() -> tuple[str, Any]:
        async with aiohttp.ClientSession() as http, AsyncExitStack() as sockets:
            browser = Browser(http, url, sockets)
            used = token or await browser.sign_in(code)
            user = (await browser.open(used))[1]
            return used, user["name"] if isinstance(user, dict) else None

    return asyncio.run(visit())


def test_the_web_ui_follows_the_managers(trio: Playground) -> None:
    """Any manager takes any manager's code, only managers listen, and no service can publish the port."""

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", defaults.WEB_UI_PORT)) == 0

    url, third = f"http://127.0.0.1:{defaults.WEB_UI_PORT}", trio.node_layout(3)
    code = trio.orch("ui", "--no-browser", node=2).stdout.strip().partition("#code=")[2]
    token, user = on_node(third, lambda: browse(url, code=code))
    assert user == "local:root"
    audit = trio.orch("events", "--audit", "--no-follow", "-f", "action=sign in").stdout
    assert "user local:root (admin) from 127.0.0.1:" in audit
    assert audit.count("(web UI)") == 1
    trio.orch("node", "demote", "node-3")
    wait_for(lambda: not on_node(third, is_listening), "the port to close", 60)
    trio.orch("node", "promote", "node-3")
    wait_for(lambda: on_node(third, is_listening), "the port to open", 60)
    wait_for(lambda: on_node(third, lambda: browse(url, token=token)[1]), "the session to work", 60)
    refused = trio.orch("service", "create", "--name", "thief", "-p", f"{defaults.WEB_UI_PORT}:80", "test:1", ok=False)
    assert str(defaults.WEB_UI_PORT) in refused.stderr
    assert "web UI" in refused.stderr
    trio.recover()


def test_the_playground_web_ui_outlasts_its_managers(trio: Playground) -> None:
    """It keeps its address and its sessions when the first manager dies, and even without a quorum."""
    url, _, code = trio.orch("ui", "--no-browser").stdout.strip().partition("/#code=")
    token, _ = browse(url, code=code)
    trio.power_off(1)
    trio.leader()
    link = trio.orch("ui", "--no-browser", node=2).stdout.strip()
    assert link.startswith(f"{url}/#code=")
    assert browse(url, code=link.partition("#code=")[2])[1] == "local:root"
    trio.power_off(2)
    wait_for(lambda: browse(url, token=token)[1], "the session to work without a quorum", 60)
    trio.recover()
