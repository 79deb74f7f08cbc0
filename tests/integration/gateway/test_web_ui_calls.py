"""The calls of a page, and the feed behind them, against real managers."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientWebSocketResponse, WSMsgType, web
from aiohttp.test_utils import TestClient, TestServer

from orch import LocalSockets, Principal, UserRole
from orch_gateway.web.calls import Viewer
from orch_gateway.web.feed import Feeds
from orch_gateway.web.routes import serve_calls
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest, SetTeamRequest
from orch_proto.specs_pb2 import StackSpec
from support.manager.manager_cluster import WAIT_S, ManagerNode, managers

_ADMIN = Principal("ann", UserRole.ADMIN)


async def _create(manager: ManagerNode, name: str) -> None:
    request = ApplyStackRequest(spec=StackSpec(name=name))
    request.spec.networks.add().annotations.name = f"{name}_default"
    async with manager.control() as stub:
        await stub.ApplyStack(request, timeout=WAIT_S)


@asynccontextmanager
async def _page(manager: ManagerNode, user: Principal, feeds: Feeds) -> AsyncIterator[ClientWebSocketResponse]:
    async def serve(request: web.Request) -> web.StreamResponse:
        socket, client = web.WebSocketResponse(), LocalSockets(manager.directory).client(user)
        await socket.prepare(request)
        await serve_calls(socket, Viewer(user, client, client), feeds)
        return socket

    app = web.Application()
    app.router.add_get("/", serve)
    async with TestClient(TestServer(app)) as client, client.ws_connect("/") as socket:
        await socket.send_json({"id": 1, "call": "state"})
        yield socket


async def _receive(page: ClientWebSocketResponse, is_wanted: Callable[[Any], object]) -> Any:
    async with asyncio.timeout(WAIT_S):
        while not is_wanted(message := await page.receive_json()):
            pass
    return message


async def _stack_names(page: ClientWebSocketResponse) -> set[str]:
    message = await _receive(page, lambda message: message.get("data", {}).get("stacks"))
    return {row["name"] for row in message["data"]["stacks"].values()}


@pytest.mark.slow
def test_pages_see_only_the_stacks_of_their_users(tmp_path: Path) -> None:
    """A team member never shares the feed of somebody who sees more."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            manager, feeds = cluster.nodes[0], Feeds()
            await _create(manager, "bank")
            async with manager.control() as stub:
                await stub.SetTeam(SetTeamRequest(team={"name": "shop"}), timeout=WAIT_S)
            team_member = Principal("sam", UserRole.DEPLOY, "shop")
            async with _page(manager, _ADMIN, feeds) as everything, _page(manager, team_member, feeds) as own:
                assert await _stack_names(everything) == {"bank"}
                await _create(manager, "vault")
                await _create(manager, "shop")
                assert await _stack_names(own) == {"shop"}

    asyncio.run(scenario())


def test_a_slow_reader_gets_the_state_again_instead_of_a_queue(tmp_path: Path) -> None:
    """Pages with the same view share one feed, and nothing piles up for one that does not read."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            client, feeds = LocalSockets(cluster.nodes[0].directory).client(), Feeds()
            async with (
                feeds.shared(_ADMIN, client) as feed,
                feeds.shared(Principal("bob", UserRole.ADMIN), client) as same,
                aclosing(feed.updates()) as updates,
            ):
                assert same is feed
                await anext(updates)
                for count, name in enumerate(("one", "two"), start=1):
                    await _create(cluster.nodes[0], name)
                    while len(feed.snapshot().stacks) < count:
                        await feed.next_snapshot()
                message = json.loads(await anext(updates))
                assert (message["reset"], len(message["stacks"])) == (True, 2)

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_page_cannot_exhaust_or_confuse_the_gateway(tmp_path: Path) -> None:
    """Unknown calls and too many calls get errors. A malformed message ends the connection."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            async with _page(cluster.nodes[0], _ADMIN, Feeds()) as page:
                await page.send_json({"id": 2, "call": "nothing"})
                assert (await _receive(page, lambda message: "error" in message))["error"]["kind"] == "NotFound"
                for number in range(3, defaults.WEB_UI_CALLS + 3):
                    await page.send_json({"id": number, "call": "state"})
                error = (await _receive(page, lambda message: "error" in message))["error"]
                assert f"{defaults.WEB_UI_CALLS} requests" in error["why"]
                for _ in range(defaults.WEB_UI_CALL_INPUTS + 1):
                    await page.send_json({"id": 1, "input": "unread"})
                assert (await _receive(page, lambda message: "error" in message))["id"] == 1
            for text in ("[" * 100_000, "[]", '{"id": "1"}', '{"id": 2, "call": []}', '{"id": 2, "arguments": 1}'):
                async with _page(cluster.nodes[0], _ADMIN, Feeds()) as page, asyncio.timeout(WAIT_S):
                    await page.send_str(text)
                    while (await page.receive()).type is WSMsgType.TEXT:
                        pass
                    assert page.closed

    asyncio.run(scenario())


@pytest.mark.long
def test_a_page_is_told_when_its_manager_has_no_quorum(tmp_path: Path) -> None:
    """Its watch is merely silent. A page that opens meanwhile gets the last state, marked as stale."""

    async def scenario() -> None:
        async with managers(tmp_path, 2) as cluster:
            first, second = cluster.nodes
            await _create(first, "web")
            assert second.process is not None
            async with _page(first, _ADMIN, Feeds()) as page:
                await _receive(page, lambda message: message["data"].get("stale") == "")
                second.process.send_signal(signal.SIGSTOP)
                await _receive(page, lambda message: message["data"].get("stale"))
                async with _page(first, _ADMIN, Feeds()) as late:
                    state = (await _receive(late, lambda message: message["data"].get("stacks")))["data"]
                    assert state["stale"]
                second.process.send_signal(signal.SIGCONT)
                await _receive(page, lambda message: message["data"].get("stale") == "")

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_page_is_stale_while_its_events_do_not_arrive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It recovers even if there are no events."""
    monkeypatch.setattr("orch_gateway.web.feed.EVENT_LEVEL_CHANGE", "broken")

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster, _page(cluster.nodes[0], _ADMIN, Feeds()) as page:
            assert (await _receive(page, lambda message: "stale" in message["data"]))["data"]["stale"]
            monkeypatch.undo()
            await _receive(page, lambda message: message["data"].get("stale") == "")

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_page_is_stale_while_its_rows_cannot_be_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also a page that opens meanwhile, and gets the last rows."""

    async def scenario() -> None:
        feeds = Feeds()
        async with managers(tmp_path, 1) as cluster, _page(cluster.nodes[0], _ADMIN, feeds) as page:
            await _receive(page, lambda message: message["data"].get("stale") == "")
            monkeypatch.setattr("orch_gateway.web.rows._cluster_row", None)
            await _receive(page, lambda message: message["data"].get("stale"))
            async with _page(cluster.nodes[0], _ADMIN, feeds) as late:
                assert (await _receive(late, lambda message: "stale" in message["data"]))["data"]["stale"]
            monkeypatch.undo()
            await _receive(page, lambda message: message["data"].get("stale") == "")

    asyncio.run(scenario())
