"""A manager that has nothing to do sleeps."""

import asyncio
import threading
from pathlib import Path

from prometheus_client import CollectorRegistry

from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.server.startup import StartupOptions, prepare_state
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.objects_pb2 import Node
from orch_rpc.identity import IdentitySource
from orch_rpc.metrics_server import serve_metrics
from support.free_ports import is_listening
from support.polling import until
from support.rpc.real_manager import FIRST_MANAGER, RealManager, _initial_state
from support.timers import Timers


def test_a_lone_manager_does_not_poll(tmp_path: Path) -> None:
    """With its real datastore and servers, it has no timer under ten seconds, also after a call and a write."""
    files = RealManager(tmp_path)
    files.identities.save(files.trust.identity)
    (tmp_path / "first").write_bytes(_initial_state(files.trust, files.address).SerializeToString())

    async def scenario() -> None:
        timers, stop = Timers(), asyncio.Event()
        startup = StartupOptions(tmp_path / "state", FIRST_MANAGER, str(files.address), tmp_path / "first")
        prepared = await prepare_state(startup, None)
        options = ManagerOptions(
            run_dir=tmp_path,
            audit_dir=tmp_path / "audit",
            state_dir=tmp_path / "state",
            problem_file=tmp_path / "problem",
            node_id=FIRST_MANAGER,
            version="test",
            initial_objects=prepared.initial_objects,
            listen_address=files.address,
            advertise_address=files.address,
            identity=IdentitySource(files.identities, print),
        )
        manager = Manager(options, prepared.make_datastore)
        running = asyncio.create_task(manager.run(stop))
        try:
            await until(lambda: running.done() or is_listening(files.socket))
            async with files.as_identity(files.trust.identity) as (_, control):
                await control.ClusterInfo(ClusterInfoRequest())
                await manager.store.update(lambda tx: tx.update(tx.edit(Node, FIRST_MANAGER)), reason="test")
                await timers.wait_until_quiet()
                assert not running.done()
        finally:
            stop.set()
            await running

    asyncio.run(scenario())


def test_the_metrics_server_stops_without_polling() -> None:
    """Its thread sleeps for as long as nobody connects, so stopping has to wake it."""

    async def scenario() -> None:
        serve_metrics(CollectorRegistry(), "127.0.0.1:0")()

    before = set(threading.enumerate())
    asyncio.run(scenario())
    assert set(threading.enumerate()) <= before
