"""A lost manager, a full disk or a busy node must not end the agent's work."""

import asyncio
import errno
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from orch_agent.daemon import certificate_renewal
from orch_agent.image_jobs.gc import CollectionRefused, ImageGarbageCollector
from orch_agent.image_jobs.jobs import ImageWorkers
from orch_agent.image_jobs.peers import FetchFailed, ImagePeers
from orch_agent.local_control.event_history import EVENTS_FILE, EventHistory
from orch_images.store import ImageStore
from orch_proto.control_pb2 import ObjectEvent, ObjectEventsRequest
from orch_proto.dispatcher_pb2_grpc import RelayServicer, add_RelayServicer_to_server
from orch_rpc.identity import IdentityStore
from support.agent.samples import make_image
from support.polling import until
from support.rpc.servers import TestCluster
from support.timers import Timers

_PROBE_WITH_MANY_DESCRIPTORS = """
import os, resource
from orch_agent.network.probe_packets import Packet, echo

resource.setrlimit(resource.RLIMIT_NOFILE, (2000, 2000))
while os.dup(0) < 1024:
    pass
assert len(echo([Packet("127.0.0.1", 96)], 7, 1)) <= 1
"""


class FrozenManager(RelayServicer):
    """Never answers."""

    def __init__(self) -> None:
        self.called = asyncio.Event()

    async def WantedImages(self, _request: Any, _context: Any) -> Any:  # noqa: N802 - named by gRPC
        self.called.set()
        await asyncio.Future()

    FetchImage = WantedImages  # type: ignore[assignment]


@pytest.mark.parametrize("failure", [FetchFailed, CollectionRefused])
def test_leaving_a_frozen_manager_fails_the_calls_to_it(tmp_path: Path, failure: type[Exception]) -> None:
    """If they were cancelled instead, a task would wait for its image for ever, and garbage collection would end."""
    store = ImageStore(tmp_path / "images", durable=False)
    make_image(store, "", b"x", used_s=10**9)

    async def scenario() -> None:
        manager, server = FrozenManager(), grpc.aio.server()
        add_RelayServicer_to_server(manager, server)
        server.add_insecure_port(f"unix:{tmp_path}/s")
        await server.start()
        channel = grpc.aio.insecure_channel(f"unix:{tmp_path}/s")
        work: asyncio.Task[Any] = asyncio.create_task(
            ImagePeers("n", store, ImageWorkers(store.root), tmp_path, lambda: channel).fetch("web", "sha256:1")
            if failure is FetchFailed
            else ImageGarbageCollector("n", store, set, lambda: channel, marks=None).prune(named=True)
        )
        try:
            await until(manager.called.is_set)
            await channel.close(grace=0.01)
            with pytest.raises(failure, match="the connection to the manager was lost"):
                await work
        finally:
            await server.stop(None)

    asyncio.run(scenario())


def test_a_renewal_outlasts_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node keeps its certificate, says why, and tries again."""
    cluster, store = TestCluster(), IdentityStore(tmp_path)
    store.save(cluster.worker("n"))
    monkeypatch.setattr(certificate_renewal, "renew", AsyncMock(return_value=cluster.worker("n")))

    async def scenario() -> None:
        renewer, on_renewed = certificate_renewal.CertificateRenewer(store, lambda: ["manager"]), AsyncMock()
        running = asyncio.create_task(renewer.run(on_renewed))
        with monkeypatch.context() as full:
            full.setattr(store, "save", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
            renewer.renew_now()
            await until(lambda: "No space left" in renewer.problem)
        renewer.renew_now()
        await until(lambda: on_renewed.called)
        running.cancel()

    asyncio.run(scenario())


def test_probes_work_with_many_open_connections() -> None:
    """Port forwards and commands easily take more than 1,024 descriptors."""
    subprocess.run([sys.executable, "-c", _PROBE_WITH_MANY_DESCRIPTORS], stdin=subprocess.DEVNULL, check=True)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_events_outlive_the_agent(tmp_path: Path, *, is_damaged: bool) -> None:
    """The next agent replays them, up to any damage."""

    async def scenario() -> list[str]:
        history = EventHistory(tmp_path)
        running = asyncio.create_task(history.run())
        for action in ("start", "die"):
            history.add(ObjectEvent(action=action))
        await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait([running])
        if is_damaged:
            (tmp_path / EVENTS_FILE).write_bytes((tmp_path / EVENTS_FILE).read_bytes()[:-1])
        return [event.action async for event in EventHistory(tmp_path).read(ObjectEventsRequest())]

    assert asyncio.run(scenario()) == (["start"] if is_damaged else ["start", "die"])


@pytest.mark.parametrize(("size_bytes", "is_saved_soon"), [(100, True), (50_000, False)])
def test_large_events_are_saved_less_often(tmp_path: Path, size_bytes: int, *, is_saved_soon: bool) -> None:
    """A user cannot make the node write megabytes each second."""

    async def scenario() -> None:
        history, timers = EventHistory(tmp_path), Timers()
        for _ in range(200):
            history.add(ObjectEvent(name="x" * size_bytes))
        running = asyncio.create_task(history.run())
        await asyncio.sleep(0)
        assert bool(timers.shorter_than(2)) == is_saved_soon
        running.cancel()
        await asyncio.wait([running])

    asyncio.run(scenario())
