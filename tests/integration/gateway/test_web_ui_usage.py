"""The web UI's figures, from simulated nodes through a real manager, client and feed."""

import asyncio
import json
import math
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import orch
from orch_agent.observability.usage_history import Reading, UsageHistory
from orch_gateway.web import usage
from orch_gateway.web.calls import Call
from orch_gateway.web.feed import Feed, Feeds
from orch_gateway.web.routes import ROUTES
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Task
from orch_support.clock import now_unix_ms
from support.agent.request_steps import counts
from support.polling import until
from support.simulation.many_nodes import STEP_MS, SimulatedCluster
from support.simulation.wire_agent import web_stack

READER = orch.Principal("eve", orch.UserRole.READ)
DAY_MS = 86_400_000


@dataclass
class Pages:
    cluster: SimulatedCluster
    client: orch.Client
    feed: Feed

    async def answers(self, name: str, **arguments: object) -> AsyncIterator[Any]:
        async with aclosing(ROUTES[name].handler(Call(READER, self.client, self.feed, arguments))) as answers:
            async for answer in answers:
                yield json.loads(str(answer))

    async def first(self, name: str, **arguments: object) -> Any:
        return await anext(self.answers(name, **arguments))


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[Pages]:
    """Three nodes that have run four tasks each for five minutes."""
    cluster, host = SimulatedCluster(directory, 3), f"unix://{directory}/manager.sock"
    async with cluster.running(), orch.connect(host) as client, orch.connect_control(host) as control:
        await control.ApplyStack(ApplyStackRequest(spec=web_stack(12)))
        await until(lambda: all(len(node.running()) == 4 for node in cluster.nodes))
        await cluster.sample(30)
        async with Feeds().shared(READER, client) as feed:
            await feed.wait_loaded()
            yield Pages(cluster, client, feed)


@pytest.mark.slow
def test_pages_share_their_figures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Twenty pages cause one call to each node. A chart has the task that failed, and only ten slots."""
    monkeypatch.setattr(usage, "_FIRST_WAIT_MS", 5000)
    monkeypatch.setattr(usage, "_PERIOD_MS", 10**15)

    async def scenario() -> None:
        async with serving(tmp_path) as pages:
            nodes, snapshot = pages.cluster.nodes, pages.feed.snapshot()
            (service,), (stack,) = snapshot.services, snapshot.stacks
            overviews = await asyncio.gather(*(pages.first("usage") for _ in range(20)))
            assert [node.usage_calls for node in nodes] == [1, 1, 1]
            assert len(overviews[-1]["nodes"]) == 3
            assert len(overviews[-1]["services"][service]["cpu"]) == 30
            tasks = (await pages.first("usage.tasks", id=service))["tasks"]
            assert len(tasks) == 12
            assert overviews[0]["services"][service]["memory"] == max(task["memory"] for task in tasks.values())

            node, victim = next((node, task) for node in nodes for task in node.running() if task.slot == 12)
            node.kill(victim)
            await until(lambda: pages.feed.snapshot().tasks[victim.id].status.reason)
            charts = [await pages.first("usage.chart", kind="service", id=service, hours=1) for _ in range(5)]
            assert node.usage_calls == 3
            assert (charts[0]["lanes"], charts[0]["hidden"]) == ([12, *range(1, 10)], 2)
            assert [line["task"] for line in charts[0]["lines"] if line["failure"] == "out of memory"] == [victim.id]
            (line,) = (await pages.first("usage.chart", kind="stack", id=stack, hours=24))["lines"]
            assert charts[0]["steps"] * charts[0]["step"] == 600_000, "a young service's chart shows ten minutes"
            assert max(line["memory"]) > 10 * min(task["memory"] for task in tasks.values())
            with pytest.raises(orch.NotFound):
                await pages.first("usage.chart", kind="node", id=service, hours=1)

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_slow_or_lying_node_affects_only_itself(tmp_path: Path) -> None:
    """The others' figures arrive. A node cannot speak for their tasks, or send what is not a number."""

    async def scenario() -> None:
        async with serving(tmp_path) as pages:
            honest, slow, liar = pages.cluster.nodes
            slow.is_slow = True
            async with asyncio.timeout(60):
                async for overview in pages.answers("usage"):
                    if overview["silent"] == ["node-2"]:
                        break
            assert overview["nodes"].keys() == {honest.identity.name, liar.identity.name}
            slow.is_slow = False

            at, foreign = now_unix_ms() // STEP_MS * STEP_MS, honest.running()[0]
            invented = Task(id="invented", service_id=foreign.service_id)
            liar.history.record(at, Reading(1, 1), [(foreign, Reading(99, 99)), (invented, Reading(99, 99))])
            curves = (await pages.client.nodes.usage(steps=0, by="task")).curves
            assert all(curve.about.latest.cpu < 99 for curve in curves)
            assert [curve.node_id for curve in curves if curve.about.task_id == foreign.id] == [honest.identity.name]

            liar.history.record(at - 2 * STEP_MS, Reading(math.nan, 1), [])
            liar.history.record(at, Reading(1, 1), [])
            assert (await pages.client.nodes.usage()).errors == {"node-3": "the figures are not valid"}

    asyncio.run(scenario())


@pytest.mark.slow
def test_requests_add_up_over_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Percentiles weigh each response alike, whichever node had it. An old or lying node is named, and left out."""
    monkeypatch.setattr(usage, "_FIRST_WAIT_MS", 5000)

    async def scenario() -> None:
        async with serving(tmp_path) as pages:
            (service,) = pages.feed.snapshot().services
            busy, quiet, broken = pages.cluster.nodes
            assert busy.requests
            assert quiet.requests
            at = now_unix_ms() - 3 * STEP_MS
            busy.requests.record(at - STEP_MS, {service: counts(10, 0, math.inf)})
            busy.requests.record(at, {service: counts(90, 0, 10), "other": counts(7, 7, 5)})
            quiet.requests.record(at, {service: counts(10, 5, 1000)})
            broken.requests = None
            chart = await pages.first("traffic.chart", id=service, hours=1)
            steps = zip(*(chart[name] for name in ("requests", "errors", "median", "slow")), strict=True)
            assert [step for step in steps if any(step)] == [(1, 0, 10_000, 10_000), (10, 0.5, 7.8, 750)]
            assert chart["silent"] == ["node-3"]

            quiet.requests.record(at, {service: counts(-99, 0, 5)})
            day = await pages.client.routes.history(service, 86_400_000)
            assert (sum(day.requests), day.errors["node-2"]) == (100, "the figures are not valid")

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_week_of_usage_and_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A single error of six days ago is counted, and so is the usage of tasks that the node no longer remembers."""
    monkeypatch.setattr(usage, "_FIRST_WAIT_MS", 5000)
    monkeypatch.setattr(usage, "_GROWTH_MS", 10**12)  # The service counts as old.
    monkeypatch.setattr(defaults, "USAGE_FINISHED_SERIES", 2)

    async def scenario() -> None:
        async with serving(tmp_path) as pages:
            (service,) = pages.feed.snapshot().services
            node, now_ms = pages.cluster.nodes[0], now_unix_ms()
            node.history = UsageHistory()
            for days in (6, 5, 4, 3):
                task = Task(id=f"task{days}", service_id=service, slot=1)
                node.history.record(now_ms - days * DAY_MS, Reading(1, 1), [(task, Reading(1, days))])
            assert node.requests
            node.requests.record(now_ms - 6 * DAY_MS, {service: counts(9000, 1, 10)})

            chart = await pages.first("traffic.chart", id=service, hours=168)
            assert (chart["steps"], chart["step"]) == (168, 3_600_000)
            step = (now_ms - 6 * DAY_MS - chart["since"]) // chart["step"]
            assert (chart["requests"][step], chart["errorCounts"][step]) == (2.5, 1)
            lines = (await pages.first("usage.chart", kind="service", id=service, hours=168))["lines"]
            memory = {line.get("task", "total"): list(filter(None, line["memory"])) for line in lines}
            assert [memory[name] for name in ("total", "task5", "task4", "task3")] == [[6], [5], [4], [3]]

    asyncio.run(scenario())
