"""Nothing that one worker reports may stop the leader or inflate the tasks of other nodes."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from google.protobuf import text_format

from orch_manager.dispatcher import statuses
from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.ids import ID_LENGTH
from orch_proto.dispatcher_pb2 import Replacement, StatusBatch, TaskStatusUpdate
from orch_proto.objects_pb2 import Node, NodeDescription, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN
from orch_rpc.errors import FailedPrecondition
from simulation.cluster import SimulatedCluster, service, stack
from simulation.virtual_time import LoopClock, run

EARLIEST = -(2**63)
FAILED = "state: TASK_STATE_FAILED"
REPLACED = f"updates {{task_id: 'OLD' status {{{FAILED}}}}} updates {{task_id: 'NEW' status {{{FAILED}}}}}"
REPLACES = "task_id: 'NEW' replaces: 'OLD' desired_state: TASK_STATE_RUNNING"
REPORTS = {
    "timestamp": f"updates {{task_id: 'OLD' status {{{FAILED} timestamp_unix_ms: {EARLIEST}}}}}",
    "reason": f"updates {{task_id: 'OLD' status {{{FAILED} reason: 999}}}}",
    "state": "updates {task_id: 'OLD' status {state: 9999}}",
    "delay": f"{REPLACED} replacements {{{REPLACES} not_before_unix_ms: {EARLIEST}}}",
    "restart count": f"{REPLACED} replacements {{{REPLACES} restart_count: {2**32 - 1}}}",
}


async def running_cluster() -> SimulatedCluster:
    cluster = SimulatedCluster(7, nodes=1)
    await cluster.start()
    await cluster.apply(stack(service("web", 1)))
    await cluster.converge()
    return cluster


@pytest.mark.parametrize("field", REPORTS)
def test_extreme_values_do_not_stop_the_leader(monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    """The control loops survive the report, and a clock step after it."""

    async def scenario() -> None:
        cluster = await running_cluster()
        (task,) = cluster.store.all(Task)
        text = REPORTS[field].replace("OLD", task.id).replace("NEW", "n" * ID_LENGTH)
        batch = text_format.Parse(text, StatusBatch())
        take = partial(
            statuses.apply_report, node_id="node0", replacements=batch.replacements, updates=batch.updates, term=1
        )
        await cluster.store.update(take, reason="statuses")
        await asyncio.sleep(5)
        monkeypatch.setattr(LoopClock, "offset_ms", -60_000)
        await cluster.scale("shop_web", 2)
        await cluster.converge()
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize("problems", [["x" * 900_000], ["x"] * 100_000, ["\x1b[2J\n"]], ids=["long", "many", "escape"])
def test_reported_problems_are_short_and_printable(problems: list[str]) -> None:
    """A node's problems are copied into every pending task, of any stack."""

    async def scenario() -> None:
        cluster = await running_cluster()
        await cluster.manager.registry.describe(
            cluster.manager.registry.sessions["node0"], NodeDescription(problems=problems)
        )
        await cluster.scale("shop_web", 2)
        await asyncio.sleep(2)
        (pending,) = (task for task in cluster.store.all(Task) if task.status.state == task_states.PENDING)
        await cluster.finish()
        size_bytes = pending.ByteSize()
        assert size_bytes < 5_000
        assert (pending.status.message + pending.status.error).isprintable()

    run(scenario())


@pytest.mark.parametrize("template", ["hostname: '%s'", "platform {os: '%s'}", "platform {architecture: '%s'}"])
def test_huge_node_names_are_refused(template: str) -> None:
    """The leader copies these values into task messages and expands them in host name templates."""

    async def scenario() -> None:
        cluster = await running_cluster()
        description = text_format.Parse(template % ("x" * 10_000), NodeDescription())
        with pytest.raises(FailedPrecondition, match="host name or platform"):
            await cluster.manager.registry.describe(cluster.manager.registry.sessions["node0"], description)
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize("eviction", ["drain", "label"])
def test_an_evicted_worker_cannot_take_a_slot_back(eviction: str) -> None:
    """A made-up replacement would bring the service's secrets back to the node, and cancel the task's move."""

    def evict(transaction: Transaction) -> None:
        node = transaction.edit(Node, "node0")
        if eviction == "drain":
            node.spec.availability = NODE_AVAILABILITY_DRAIN
        else:
            node.spec.annotations.labels["trusted"] = "no"
        transaction.update(node)

    async def scenario() -> None:
        cluster, spec = await running_cluster(), service("web", 1)
        spec.task.placement.constraints.append("node.labels.trusted != no")
        spec.task.container.env.append("VERSION=2")
        await cluster.apply(stack(spec))
        await cluster.converge()
        (task,) = filter(task_states.should_run, cluster.store.all(Task))
        await cluster.store.update(evict, reason="evict")
        await asyncio.sleep(30)
        forged = Replacement(task_id="n" * ID_LENGTH, replaces=task.id, desired_state=task_states.RUNNING)
        take = partial(statuses.apply_report, node_id="node0", replacements=[forged], updates=[], term=1)
        taken = await cluster.store.update(take, reason="statuses")
        await cluster.finish()
        assert taken.refused == [forged.task_id]

    run(scenario())


def test_replacement_needs_an_ascii_id() -> None:
    """The ID goes to other nodes, which would refuse all endpoints of its service."""

    async def scenario() -> None:
        cluster = await running_cluster()
        task = cluster.store.all(Task)[0]
        forged = Replacement(task_id="\u00e9" * ID_LENGTH, replaces=task.id, desired_state=task_states.RUNNING)
        ended = TaskStatusUpdate(task_id=task.id, status={"state": task_states.FAILED})
        take = partial(statuses.apply_report, node_id=task.node_id, replacements=[forged], updates=[ended], term=1)
        taken = await cluster.store.update(take, reason="statuses")
        await cluster.finish()
        assert taken.refused == [forged.task_id]

    run(scenario())
