"""The caller of a relay waits for a busy node, and learns when the node's stream or session ends."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import grpc.aio
import pytest

from orch_manager.clock import IdSource
from orch_manager.relay.broker import RelayBroker
from orch_proto.dispatcher_pb2 import ManagerMessage, RelayUp
from orch_proto.node_pb2 import RelayCall
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from orch_rpc.errors import Unavailable
from support.simulation.virtual_time import run


class OneNode:
    """A broker, and the session of its only node."""

    def __init__(self) -> None:
        calling_as(LOCAL)
        self._directives = asyncio.Queue[ManagerMessage]()
        self.session = SimpleNamespace(
            node_id="node", node_name="host", is_closed=asyncio.Event(), send=self._directives.put_nowait
        )
        registry = SimpleNamespace(sessions={"node": self.session}, ids=IdSource(), wait_for_agents=AsyncMock())
        self.broker = RelayBroker(cast("Any", registry))

    async def say_hello_and_leave(self, failure: type[BaseException], delay_s: float) -> None:
        hello = RelayUp(hello={"node_id": "node", "relay_id": (await self._directives.get()).relay.relay_id})
        await asyncio.sleep(delay_s)
        context = SimpleNamespace(read=AsyncMock(return_value=hello), write=AsyncMock(side_effect=failure))
        with suppress(failure):
            await self.broker.serve(None, context)


@pytest.mark.parametrize("failure", [asyncio.CancelledError, grpc.aio.InternalError])
def test_a_node_that_leaves_before_it_gets_the_call_ends_the_relay(failure: type[BaseException]) -> None:
    """Otherwise a restart of orchd at that moment would hold up a volume's standby for a quarter of an hour."""

    async def scenario() -> None:
        node = OneNode()
        agent = asyncio.create_task(node.say_hello_and_leave(failure, delay_s=0))
        async with asyncio.timeout(60), node.broker.open("node", RelayCall()) as relay:
            assert [output.error.code async for output in relay.outputs()] == ["UNAVAILABLE"]
        await agent

    run(scenario())


def test_a_busy_node_is_not_called_unreachable() -> None:
    """The request for a stream can wait behind many calls of other users."""

    async def scenario() -> None:
        node = OneNode()
        agent = asyncio.create_task(node.say_hello_and_leave(grpc.aio.InternalError, delay_s=20))
        async with node.broker.open("node", RelayCall()) as relay:
            assert relay.opened.is_set()
        await agent

    run(scenario())


@pytest.mark.parametrize(("closes_after_s", "reason"), [(2, "disconnected"), (99, "did not open a stream in 30 s")])
def test_the_wait_ends_with_the_session_or_at_its_limit(closes_after_s: int, reason: str) -> None:
    """A dead node loses its session long before the limit."""

    async def scenario() -> None:
        node = OneNode()
        asyncio.get_running_loop().call_later(closes_after_s, node.session.is_closed.set)
        with pytest.raises(Unavailable, match=reason):
            async with node.broker.open("node", RelayCall()):
                pass

    run(scenario())
