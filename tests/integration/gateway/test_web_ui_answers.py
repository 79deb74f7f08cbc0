"""How answers reach a page that reads slowly, not at all, or no longer."""

import asyncio
import gc
import json
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from aiohttp import ClientSession, ClientWebSocketResponse, web
from aiohttp.test_utils import TestClient, TestServer

from orch import LocalSockets, Principal, UserRole
from orch_gateway.web.app import WebUiServer
from orch_gateway.web.calls import Call, CallServer, Route, Viewer
from orch_gateway.web.origins import Origins
from orch_gateway.web.routes import ROUTES
from orch_gateway.web.sessions import Sessions
from support.manager.manager_cluster import WAIT_S, managers

#: Larger than a socket's buffers, even when it is compressed.
_ANSWER = json.dumps(os.urandom(4 << 20).hex())
#: One that the client has taken, one in the socket's buffer, one in the outbox and one in the call.
_ANSWERS_WHEN_BLOCKED = 4


@dataclass
class _Gateway:
    """Serves one page, whose only call sends large answers for ever."""

    #: Gets the number of each call that is about to answer.
    answering: asyncio.Queue[int] = field(default_factory=asyncio.Queue)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    transport: Any = None
    answers: int = 0

    async def answer(self, call: Call) -> AsyncGenerator[str]:
        self.answering.put_nowait(call.integer("number"))
        while True:
            self.answers += 1
            yield _ANSWER

    async def serve(self, request: web.Request) -> web.StreamResponse:
        page, unused = web.WebSocketResponse(), cast("Any", None)
        await page.prepare(request)
        self.transport = request.transport
        viewer = Viewer(Principal("reader", UserRole.READ), unused, unused)
        try:
            await CallServer(page, viewer, unused, {"": Route("", self.answer)}).run()
        finally:
            self.ended.set()
        return page

    async def start_call(self, page: ClientWebSocketResponse, number: int) -> None:
        await page.send_json({"id": number, "call": "", "arguments": {"number": number}})
        assert await self.answering.get() == number


@asynccontextmanager
async def _page(gateway: _Gateway, *, compress: int = 0) -> AsyncIterator[ClientWebSocketResponse]:
    app = web.Application()
    app.router.add_get("/", gateway.serve)
    async with asyncio.timeout(WAIT_S), TestClient(TestServer(app)) as client:
        page = await client.ws_connect("/", compress=compress, max_msg_size=0)
        try:
            yield page
        finally:
            gateway.transport.abort()
            await gateway.ended.wait()


def test_answers_do_not_pile_up_for_a_page_that_cancels_calls_and_never_reads() -> None:
    """The socket's buffer holds one answer, however many calls have had one."""

    async def scenario() -> None:
        gateway = _Gateway()
        async with _page(gateway) as page:
            for number in range(12):
                await gateway.start_call(page, number)
                await page.send_json({"id": number, "cancel": True})
            assert gateway.transport.get_write_buffer_size() < 2 * len(_ANSWER)

    asyncio.run(scenario())


def test_a_page_that_closes_while_an_answer_is_compressed_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    """Closing a tab is no fault."""

    async def scenario() -> None:
        gateway = _Gateway()
        async with _page(gateway, compress=15) as page:
            await gateway.start_call(page, 1)
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others, timeout=WAIT_S)

    asyncio.run(scenario())
    gc.collect()  # asyncio reports a forgotten exception when it frees the task
    assert not [record.getMessage() for record in caplog.records if "Cannot write" in record.getMessage()]


@pytest.mark.slow
def test_the_connection_of_a_page_that_never_reads_ends_with_the_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It no longer counts among the user's pages, so it must not wait for its answers to be read."""
    gateway = _Gateway()
    monkeypatch.setitem(ROUTES, "", Route("", gateway.answer))

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster, ClientSession() as http, asyncio.timeout(2 * WAIT_S):
            sessions = Sessions(LocalSockets(cluster.nodes[0].directory).client(), has_certificate=False)
            server = WebUiServer(sessions, Origins())

            async def connect(token: str) -> tuple[ClientWebSocketResponse, asyncio.Task[None]]:
                with socket.create_server(("127.0.0.1", 0)) as listening:
                    listening.settimeout(0)
                    url = f"http://127.0.0.1:{listening.getsockname()[1]}"
                    opening = asyncio.ensure_future(http.ws_connect(f"{url}/socket", origin=url, max_msg_size=0))
                    accepted, _ = await asyncio.get_running_loop().sock_accept(listening)
                serving = asyncio.create_task(server.serve(accepted))
                page = await opening
                await page.send_json({"token": token})
                await gateway.start_call(page, 1)
                return page, serving

            async with server.running():
                tokens = [await sessions.web_ui.sign_in(await sessions.web_ui.issue_code()) for _ in range(2)]
                (malformed, first), (_signed_out, second) = [await connect(token) for token in tokens]
                while gateway.answers < 2 * _ANSWERS_WHEN_BLOCKED:  # noqa: ASYNC110 -- no one tells
                    await asyncio.sleep(0.01)
                await malformed.send_str("[]")
                await sessions.web_ui.sign_out(tokens[1])
                await asyncio.gather(first, second)

    asyncio.run(scenario())
