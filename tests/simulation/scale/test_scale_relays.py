"""Streams that involve all nodes at once: the logs of a global service, and its image on the way to every node."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest

from orch_manager.clock import IdSource
from orch_manager.relay import image_delivery
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.service import RelayService
from orch_manager.store.store import Store
from orch_proto.control_pb2 import NodeResponse
from orch_proto.dispatcher_pb2 import FetchImageRequest, WantedImagesRequest
from orch_proto.node_pb2 import RelayCall, RelayOutput
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from support.simulation.virtual_time import run

IMAGE = "sha256:" + "0" * 64


def test_every_node_can_have_a_stream_open() -> None:
    """Logs take one for each node, and must leave room for other calls."""

    async def scenario() -> None:
        def open_at_once(message: Any) -> None:
            if message.HasField("relay"):
                broker._relays[message.relay.relay_id].opened.set()

        calling_as(LOCAL)
        session = SimpleNamespace(node_id="node", node_name="host", is_closed=asyncio.Event(), send=open_at_once)
        sessions = {f"node{number}": session for number in range(510)}
        registry = SimpleNamespace(sessions=sessions, ids=IdSource(), wait_for_agents=lambda _: asyncio.sleep(0))
        broker = RelayBroker(cast("Any", registry))
        async with AsyncExitStack() as relays:
            for node_id in [*sessions, "node0"]:
                await relays.enter_async_context(broker.open(node_id, RelayCall()))

    run(scenario())


def test_the_images_in_use_are_found_beside_the_event_loop() -> None:
    """That reads every task, and any worker may ask. A stale answer would cost a node its images."""

    async def scenario() -> None:
        calling_as(LOCAL)
        store = mock.create_autospec(Store, instance=True)
        await RelayService(store, *[mock.Mock()] * 4, bases=mock.Mock()).WantedImages(WantedImagesRequest(), None)
        assert [call[0] for call in store.method_calls] == ["read_barrier", "read_in_thread"]

    run(scenario())


class Source:
    """A node that has every image, and takes a second to send one."""

    def __init__(self) -> None:
        self.sending = self.most = 0

    async def call_all(self, *_: object) -> list[NodeResponse]:
        return []

    def ready_nodes(self) -> list[object]:
        return []

    async def call_in_waves(self, *_: object) -> AsyncIterator[list[NodeResponse]]:
        yield [NodeResponse(node_id="source", result={"image_inspect": {"image": {"id": IMAGE}}})]

    @asynccontextmanager
    async def open(self, *_: object) -> AsyncIterator[Source]:
        self.sending += 1
        self.most = max(self.most, self.sending)
        yield self
        self.sending -= 1

    async def outputs(self) -> AsyncIterator[RelayOutput]:
        await asyncio.sleep(1)
        yield RelayOutput(data=b"archive")
        yield RelayOutput(result={})


@pytest.mark.parametrize(("nodes", "most"), [(100, 16), (1, 1)])
def test_nodes_take_turns_to_fetch_an_image(nodes: int, most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each transfer is a process on the source. One node cannot take all permits."""
    monkeypatch.setattr(image_delivery, "current_call", lambda: SimpleNamespace(require_node=lambda _: None))
    source = cast("Any", Source())
    store = SimpleNamespace(get=lambda *_: None, find=lambda *_, **__: [])
    images = image_delivery.ImageDelivery(
        cast("Any", store), source, source, cast("Any", SimpleNamespace(may_fetch=lambda *_: True))
    )

    async def fetch(number: int) -> bytes:
        request = FetchImageRequest(node_id=f"node{number % nodes}", image_id=IMAGE)
        return b"".join([part.data async for part in images.fetch(request)])

    async def scenario() -> None:
        assert Counter(await asyncio.gather(*map(fetch, range(100)))) == {b"archive": 100}

    run(scenario())
    assert source.most == most
    assert not images._concurrency_limits
