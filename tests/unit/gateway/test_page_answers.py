"""How answers reach a page that reads slowly, not at all, or no longer."""

from __future__ import annotations

import asyncio
import gc
import json
import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, cast

import pytest
from aiohttp import ClientWebSocketResponse, web
from aiohttp.test_utils import TestClient, TestServer

from orch import Principal, UserRole
from orch_gateway.web.calls import Call, CallServer, Route, Viewer

WAIT_S = 30
#: Larger than a socket's buffers, even when it is compressed.
_ANSWER = json.dumps(os.urandom(4 << 20).hex())


@dataclass
class _Gateway:
    """Serves one page, whose only call sends large answers for ever."""

    #: Gets the number of each call that is about to answer.
    answering: asyncio.Queue[int] = field(default_factory=asyncio.Queue)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    transport: Any = None
    serving: asyncio.Task[None] = field(init=False)

    async def _answer(self, call: Call) -> AsyncGenerator[str]:
        self.answering.put_nowait(call.integer("number"))
        while True:
            yield _ANSWER

    async def serve(self, request: web.Request) -> web.StreamResponse:
        socket, unused = web.WebSocketResponse(), cast("Any", None)
        await socket.prepare(request)
        self.transport = request.transport
        viewer = Viewer(Principal("reader", UserRole.READ), unused, unused)
        self.serving = asyncio.create_task(CallServer(socket, viewer, unused, {"": Route("", self._answer)}).run())
        self.serving.add_done_callback(lambda _: self.ended.set())
        await self.ended.wait()
        return socket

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
    async def scenario() -> None:
        gateway = _Gateway()
        async with _page(gateway) as page:
            for number in range(12):
                await gateway.start_call(page, number)
                await page.send_json({"id": number, "cancel": True})
            assert gateway.transport.get_write_buffer_size() < 2 * len(_ANSWER)

    asyncio.run(scenario())


def test_a_page_that_never_reads_can_be_signed_out() -> None:
    async def scenario() -> None:
        gateway = _Gateway()
        async with _page(gateway) as page:
            await gateway.start_call(page, 1)
            while not gateway.transport.get_write_buffer_size():  # noqa: ASYNC110 -- no one tells
                await asyncio.sleep(0.01)
            gateway.serving.cancel()
            await gateway.ended.wait()
            assert gateway.serving.cancelled()

    asyncio.run(scenario())


def test_a_page_that_closes_while_an_answer_is_compressed_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        gateway = _Gateway()
        async with _page(gateway, compress=15) as page:
            await gateway.start_call(page, 1)
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others, timeout=WAIT_S)

    asyncio.run(scenario())
    gc.collect()  # asyncio reports a forgotten exception when it frees the task
    assert not [record.getMessage() for record in caplog.records if "Cannot write" in record.getMessage()]
