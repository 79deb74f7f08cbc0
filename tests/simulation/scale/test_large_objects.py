"""The control loops cope with large objects, on a whole manager in virtual time."""

import asyncio
from operator import methodcaller

import pytest

from orch_manager.state import task_states
from orch_manager.store import batches
from orch_proto.control_pb2 import RemoveRequest, UpdateRequest
from orch_proto.objects_pb2 import Node, Stack, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, NODE_ROLE_WORKER
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from support.simulation.cluster import MIB, SimulatedCluster, service, stack
from support.simulation.virtual_time import run


def test_the_largest_service_is_deployed_updated_and_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Steps are sized in bytes: none needs a transaction that holds all tasks."""
    monkeypatch.setattr(batches, "TRANSACTION_BYTES", 8_000_000)

    async def scenario() -> None:
        cluster = SimulatedCluster(1, nodes=3)
        await cluster.start()
        for letter in "ab":
            web = service("web", 9)
            web.task.container.env.append("A=" + letter * 1_000_000)
            await cluster.apply(stack(web))
            await cluster.converge()
        await cluster.remove("shop")
        await cluster.converge()
        assert not cluster.store.all(Stack)
        await cluster.finish()

    run(scenario())


def test_a_refused_step_is_retried_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time only advances while the loops sleep. They recover once the step can be written."""

    async def scenario() -> None:
        cluster = SimulatedCluster(1, nodes=1)
        cluster.invariants.allows_reconcile_errors = True
        await cluster.start()
        await cluster.apply(stack(service("web", 0)))
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(batches, "TRANSACTION_BYTES", 2000)
            await cluster.scale("shop_web", 20)
            await asyncio.sleep(10)
            assert cluster.divergence_reason()
        await cluster.converge()
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize(
    "steps",
    ["down drain remove", *(pytest.param(steps, marks=pytest.mark.long) for steps in ("drain down remove", "remove"))],
)
def test_a_node_with_large_tasks_can_be_retired(monkeypatch: pytest.MonkeyPatch, steps: str) -> None:
    """Tasks move off a node that is down, drained or removed, although they do not fit into one transaction."""

    async def scenario() -> None:
        cluster = SimulatedCluster(1, nodes=2)
        cluster.behaviour.step_s = 0.5
        await cluster.start()
        objects, (survivor, retired) = cluster.manager.control.objects, cluster.agents

        def node() -> Node:
            copy = Node()
            copy.CopyFrom(next(node for node in cluster.store.all(Node) if node.id == retired.node_id))
            return copy

        await asyncio.sleep(2)
        worker = node()
        worker.role = worker.spec.desired_role = NODE_ROLE_WORKER
        await cluster.store.update(methodcaller("update", worker), reason="demote")
        web = service("web", 24)
        web.task.container.env.append("A=" + "a" * 300_000)
        await cluster.apply(stack(web))
        await cluster.converge()
        monkeypatch.setattr(batches, "TRANSACTION_BYTES", 3 * MIB)
        assert sum(task.spec.ByteSize() for task in cluster.store.find(Task, node_id=worker.id)) > 3 * MIB

        for step in steps.split():
            if step == "drain":
                request = UpdateRequest(kind=OBJECT_KIND_NODE, id=worker.id, version_index=node().meta.version_index)
                request.spec.node.CopyFrom(node().spec)
                request.spec.node.availability = NODE_AVAILABILITY_DRAIN
                await objects.update(request)
            else:
                retired.connected = False
                retired.stop()
            if step == "remove":
                await objects.remove(RemoveRequest(kind=OBJECT_KIND_NODE, reference=worker.id, force=steps == step))
            await asyncio.sleep(25 if step == "down" else 2)
            await cluster.converge()
            assert len(survivor.running()) == 24
        assert cluster.store.get(Node, worker.id) is None
        assert all(task_states.is_terminal(task) for task in cluster.store.find(Task, node_id=worker.id))
        await cluster.finish()

    run(scenario())
