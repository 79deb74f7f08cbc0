"""Docker's streams over real sockets."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest
from aiohttp import ClientPayloadError, ClientResponse, ClientSession, web
from aiohttp.test_utils import TestServer as LoopbackServer

from orch_docker.documents import Json
from orch_gateway.backend import Backend
from orch_gateway.docker.routing import ApiRequest, Handler
from orch_gateway.docker.streams import stream_bytes, stream_json
from orch_rpc.errors import Unavailable


@asynccontextmanager
async def response_of(handler: Handler) -> AsyncIterator[ClientResponse]:
    async def serve(http: web.Request) -> web.StreamResponse:
        return await handler(ApiRequest(http, cast("Backend", None), (1, 45)))

    app = web.Application()
    app.router.add_get("/", serve)
    async with LoopbackServer(app) as server, ClientSession() as client, client.get(server.make_url("/")) as response:
        yield response


def test_late_error_is_the_last_object() -> None:
    """An error after the first byte reaches the client in Docker's form."""

    async def items() -> AsyncGenerator[Json]:
        yield {"a": 1}
        raise Unavailable("gone")

    async def check() -> None:
        async with response_of(lambda request: stream_json(request, items())) as response:
            assert await response.read() == b'{"a":1}\n{"errorDetail":{"message":"gone"},"error":"gone"}\n'

    asyncio.run(check())


def test_truncated_body_is_not_complete() -> None:
    """A client cannot mistake half of an archive for the whole."""

    async def chunks() -> AsyncGenerator[bytes]:
        yield b"half"
        raise Unavailable("gone")

    async def check() -> None:
        async with response_of(lambda request: stream_bytes(request, chunks(), "application/x-tar")) as response:
            with pytest.raises(ClientPayloadError):
                await response.read()

    asyncio.run(check())


def test_silent_stream_ends_with_its_client() -> None:
    """The headers arrive before the first item, and a disconnect stops the producer."""
    stopped = asyncio.Event()

    async def items() -> AsyncGenerator[None]:
        try:
            yield None
            await stopped.wait()
        finally:
            stopped.set()

    async def check() -> None:
        async with response_of(lambda request: stream_json(request, items())) as response:
            response.close()
            await asyncio.wait_for(stopped.wait(), 30)

    asyncio.run(check())
