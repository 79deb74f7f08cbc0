"""Caching and reconnection of channels to managers."""

import asyncio
from pathlib import Path

import grpc

from orch_rpc.channels import CLIENT_OPTIONS
from orch_rpc.identity import IdentitySource
from orch_rpc.tls import ManagerChannels
from support.rpc.servers import TestCluster, store_with

SHUTDOWN = grpc.ChannelConnectivity.SHUTDOWN


def test_channels_are_recreated_when_the_identity_changes(tmp_path: Path) -> None:
    """A channel is reused unless it was closed or the identity has changed."""

    async def scenario() -> None:
        cluster = TestCluster()
        store = store_with(tmp_path, cluster.worker())
        channels = ManagerChannels(IdentitySource(store))
        first = channels.get("127.0.0.1:1")
        assert channels.get("127.0.0.1:1") is first
        await first.close(None)
        second = channels.get("127.0.0.1:1")
        assert second is not first
        store.save(cluster.worker())
        assert channels.get("127.0.0.1:1") is not second
        await channels.close()
        assert second.get_state() is SHUTDOWN

    asyncio.run(scenario())


def test_switching_managers_closes_other_channels(tmp_path: Path) -> None:
    """Switching managers closes the previous channel, which would otherwise reconnect forever."""

    async def scenario() -> None:
        channels = ManagerChannels(IdentitySource(store_with(tmp_path, TestCluster().worker())))
        first = channels.only("127.0.0.1:1")
        second = channels.only("127.0.0.1:2")
        for _ in range(1000):
            if first.get_state() is SHUTDOWN:
                break
            await asyncio.sleep(0.01)
        assert first.get_state() is SHUTDOWN
        assert second.get_state() is not SHUTDOWN
        assert channels.only("127.0.0.1:2") is second
        await channels.close()

    asyncio.run(scenario())


def test_a_slow_manager_is_reached_at_the_first_attempt(tmp_path: Path) -> None:
    """A distant or busy manager may need much longer for a handshake than the first reconnection delay."""

    async def scenario() -> None:
        address = f"unix://{tmp_path}/s"
        server = grpc.aio.server()
        server.add_insecure_port(address)  # listens, but does not answer before it starts
        async with grpc.aio.insecure_channel(address, CLIENT_OPTIONS) as channel:
            call = channel.unary_unary("/no.Such/Method")(b"", timeout=30)
            await asyncio.sleep(0.4)
            await server.start()
            code = await call.code()
        await server.stop(None)
        assert code is grpc.StatusCode.UNIMPLEMENTED

    asyncio.run(scenario())
