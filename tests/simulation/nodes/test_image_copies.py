"""An image that no registry has is kept on two nodes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from orch_manager.relay.broker import RelayBroker
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.node_pb2 import CallError, NodeCall, NodeCallResult, RelayCall, RelayOutput
from support.simulation.agents import SimulatedAgent
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import running_cluster
from support.simulation.virtual_time import run

IMAGE = "sha256:" + "a" * 64


class Disks:
    """The image stores of three nodes. The image was built on node2."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.nodes_with_image = {"node2"}
        self.full: set[str] = set()
        usual_answer = SimulatedAgent._answer

        def answer(agent: SimulatedAgent, call: NodeCall) -> NodeCallResult:
            result = usual_answer(agent, call)
            if call.HasField("image_inspect"):
                result.image_inspect.image.id = IMAGE if agent.node_id in self.nodes_with_image else ""
            return result

        monkeypatch.setattr(SimulatedAgent, "_answer", answer)
        monkeypatch.setattr(RelayBroker, "open", self._open)

    @asynccontextmanager
    async def _open(self, node_id: str, call: RelayCall) -> AsyncIterator[SimpleNamespace]:
        async def outputs() -> AsyncIterator[RelayOutput]:
            if node_id in self.full:
                yield RelayOutput(error=CallError(code="RESOURCE_EXHAUSTED", message="the disk is full"))
            else:
                self.nodes_with_image.add(node_id)
                yield RelayOutput(result={})

        assert call.image_fetch.keeps_names
        yield SimpleNamespace(outputs=outputs, interruption=None)


def simulate(scenario: Callable[[SimulatedCluster], Awaitable[None]]) -> None:
    async def whole() -> None:
        cluster = await running_cluster(1, stack(service("web", 1)), nodes=3)
        await asyncio.sleep(5)
        await scenario(cluster)
        await cluster.finish()

    run(whole())


def test_a_lost_copy_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deploy makes a second copy, and the loss of a node makes another."""
    disks = Disks(monkeypatch)

    async def scenario(cluster: SimulatedCluster) -> None:
        assert disks.nodes_with_image == {"node0", "node2"}
        cluster.agents[2].connected = False
        await asyncio.sleep(30)
        assert "node1" in disks.nodes_with_image

    simulate(scenario)


def test_a_single_copy_is_a_problem_until_a_node_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """The status names the image and the reason. The next attempt passes over a node that is still full."""
    disks = Disks(monkeypatch)
    disks.full = {"node0", "node1"}

    async def scenario(cluster: SimulatedCluster) -> None:
        view = cluster.manager.control.cluster.leader_view
        (problem,) = find_problems(Snapshot(0, await view()))
        assert "has the only copy of the image" in problem.summary
        assert "the disk is full" in problem.cause
        disks.full = {"node0"}
        await asyncio.sleep(defaults.IMAGE_COPY_RETRY_MS / 1000 + 5)
        assert disks.nodes_with_image == {"node1", "node2"}
        assert not (await view()).uncopied_images

    simulate(scenario)
