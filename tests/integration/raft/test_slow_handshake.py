"""The channels between managers, against a peer that is short of CPU time."""

import asyncio

import grpc
import pytest

from orch_raft.transport.client import CHANNEL_OPTIONS


def test_a_channel_waits_for_a_slow_handshake() -> None:
    """A follower that gave up after a second would never reach an overloaded leader, and all its reads would fail."""

    async def scenario() -> None:
        server = grpc.aio.server()
        port = server.add_insecure_port("127.0.0.1:0")  # The kernel accepts connections from now on.
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CHANNEL_OPTIONS) as channel:
            call = asyncio.ensure_future(channel.unary_unary("/unknown/Method")(b""))
            await asyncio.wait([call], timeout=1.5)
            await server.start()
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
        await server.stop(None)
        assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED

    asyncio.run(scenario())
