"""The caller of a relay learns when the node's stream ends."""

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
from support.simulation.virtual_time import run


@pytest.mark.parametrize("failure", [asyncio.CancelledError, grpc.aio.InternalError])
def test_a_node_that_leaves_before_it_gets_the_call_ends_the_relay(failure: type[BaseException]) -> None:
    """Otherwise a restart of orchd at that moment would hold up a volume's standby for a quarter of an hour."""

    async def scenario() -> None:
        calling_as(LOCAL)
        directives = asyncio.Queue[ManagerMessage]()
        session = SimpleNamespace(
            node_id="node", node_name="host", is_closed=asyncio.Event(), send=directives.put_nowait
        )
        sessions = {"node": session}
        broker = RelayBroker(
            cast("Any", SimpleNamespace(sessions=sessions, ids=IdSource(), wait_for_agents=AsyncMock()))
        )

        async def say_hello_and_leave() -> None:
            hello = RelayUp(hello={"node_id": "node", "relay_id": (await directives.get()).relay.relay_id})
            context = SimpleNamespace(read=AsyncMock(return_value=hello), write=AsyncMock(side_effect=failure))
            with suppress(failure):
                await broker.serve(None, context)

        node = asyncio.create_task(say_hello_and_leave())
        async with asyncio.timeout(60), broker.open("node", RelayCall()) as relay:
            assert [output.error.code async for output in relay.outputs()] == ["UNAVAILABLE"]
        await node

    run(scenario())
