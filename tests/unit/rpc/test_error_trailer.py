"""Clients tell an orch server's errors from those of gRPC."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from orch_rpc import servers
from orch_rpc.errors import Unavailable, is_from_orch


def test_a_server_marks_its_errors_whatever_their_text(tmp_path: Path) -> None:
    """The handler's own trailers stay, and an error of gRPC has no mark."""

    async def refuse(_request: bytes, context: Any) -> bytes:
        context.set_trailing_metadata((("own", "1"),))
        raise Unavailable("one line")

    async def scenario() -> None:
        server = servers.new_server(lambda *_: None)
        handlers = {"Refuse": grpc.unary_unary_rpc_method_handler(refuse)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", handlers)])
        server.add_insecure_port(f"unix:{tmp_path}/s")
        await server.start()
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/s") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await channel.unary_unary("/test/Refuse")(b"")
            await server.stop(0)
            with pytest.raises(grpc.aio.AioRpcError) as lost:
                await channel.unary_unary("/test/Refuse")(b"")
        assert is_from_orch(refused.value)
        assert refused.value.trailing_metadata()["own"] == "1"
        assert not is_from_orch(lost.value)

    asyncio.run(scenario())
