"""Counts what wakes a manager and an agent while nothing happens, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from orch_agent.host.node_problems import NodeHealth
from orch_agent.worker.disk_limits import enforce_disk_limits
from orch_manager.api.streams import StreamApi
from orch_proto import defaults
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import LogsOptions, RelayCall, RelayOutput
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from orch_support.cancellation import TaskGroup
from support.agent.worker_harness import ScriptedNode, assigned, make_node
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run
from support.timers import Timers

MINUTE_S = 60


class SilentBroker:
    """Opens relays to tasks that write nothing."""

    def __init__(self) -> None:
        self.task_ids: list[str] = []
        self.ended = asyncio.Event()

    def is_awaited(self, _node_id: str) -> bool:
        return False

    @asynccontextmanager
    async def open(self, _node_id: str, call: RelayCall) -> AsyncIterator[SilentBroker]:
        self.task_ids += call.logs.task_ids
        yield self

    async def outputs(self) -> AsyncIterator[RelayOutput]:
        await self.ended.wait()
        yield RelayOutput()


def test_a_leader_with_followed_logs_sleeps() -> None:
    """Following costs no wake-up. It still picks up new tasks, and ends with the stack."""

    async def scenario() -> None:
        timers, cluster, broker = Timers(), SimulatedCluster(1, nodes=1), SilentBroker()
        await cluster.start()
        await cluster.apply(stack(service("web", 10)))
        await cluster.converge()
        api = StreamApi(cluster.store, cast("Any", broker), cast("Any", None), "node0")

        async def follow() -> None:
            calling_as(LOCAL)
            request = LogsRequest(stack="shop", options=LogsOptions(follow=True))
            assert not [lines async for lines in api.logs(request)]

        following = asyncio.create_task(follow())
        await asyncio.sleep(2)
        timers.clear()
        await asyncio.sleep(15)
        assert timers.fired.total() <= 3, timers.fired  # the node's deadline, and the loops' safety nets
        await cluster.scale("shop_web", 11)
        await cluster.converge()
        await asyncio.sleep(1)
        assert len(broker.task_ids) == len(set(broker.task_ids)) == 11
        broker.ended.set()
        await cluster.remove("shop")
        async with asyncio.timeout(MINUTE_S):
            await following
        await cluster.finish()

    run(scenario())


def test_an_agents_checks_share_their_wakeups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Together they wake it once a second, and none has become rarer. A lost leader is still noticed."""

    class Link:
        responses = disconnects = 0

        async def call(self, _operation: str, timeout_s: float) -> dict[str, object]:
            del timeout_s
            self.responses += 1
            return {}

    async def scenario() -> None:
        timers, link, loop = Timers(), Link(), asyncio.get_running_loop()
        monkeypatch.setattr("orch_agent.host.node_problems.time", SimpleNamespace(monotonic=loop.time))
        async with TaskGroup() as group:
            worker = make_node(tmp_path / "tasks", group, ScriptedNode()).worker
            await worker.runtime_connected()
            worker.apply_assignments(assigned())
            (tmp_path / "volumes").mkdir()
            health = NodeHealth(cast("Any", link), cast("Any", Link()), tmp_path, tmp_path)
            tasks = []
            for check in (
                worker.restart_while_offline(),
                health.run(lambda: None),
                enforce_disk_limits(worker.controllers, cast("Any", None)),
            ):
                tasks.append(group.create_task(check))
                await asyncio.sleep(0.3)
            timers.clear()
            link.responses = 0
            await asyncio.sleep(MINUTE_S)
            assert len(timers.wakeups) <= MINUTE_S, timers.fired
            assert link.responses == MINUTE_S * 1000 // defaults.NODE_CHECK_INTERVAL_MS
            assert not any(name.startswith("worker.py") for name in timers.fired)
            worker.session_lost()
            await asyncio.sleep(1)
            assert any(name.startswith("worker.py") for name in timers.fired)
            for task in tasks:
                task.cancel()

    run(scenario())
