"""The plans of repairs change nothing, and say what the repair then does."""

import asyncio

import pytest

from orch_model.status.problem import Repair, RepairKind
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import FailedPrecondition
from support.simulation.client_harness import client
from support.simulation.cluster import SimulatedCluster
from support.simulation.node_harness import DOWN_S
from support.simulation.reports import problems
from support.simulation.volume_harness import places, simulated

pytestmark = pytest.mark.slow


def repairs(cluster: SimulatedCluster) -> set[Repair]:
    return {each.repair for each in problems(cluster).values() if each.repair}


@simulated
async def test_the_plan_of_a_removal_has_its_warnings(cluster: SimulatedCluster) -> None:
    """The restore is offered before and after the removal."""
    nodes = client(cluster).nodes
    node = await nodes.get("node2")
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    restore = Repair(RepairKind.RESTORE_VOLUME, "data")
    assert repairs(cluster) == {Repair(RepairKind.REMOVE_NODE, node.id), restore}
    with pytest.raises(FailedPrecondition, match="--force"):
        await nodes.plan_removal(node.id)
    plan = await nodes.plan_removal(node.id, force=True, if_down=True)
    assert plan.lost_volumes == ["data"]
    assert cluster.store.get(Node, node.id)
    assert await nodes.remove(node.id, force=True, if_down=True) == (*plan.losses, *plan.warnings)
    await asyncio.sleep(5)
    assert repairs(cluster) == {restore}


@simulated
async def test_a_node_that_is_up_is_not_removed_as_dead(cluster: SimulatedCluster) -> None:
    """Force does not change that."""
    nodes = client(cluster).nodes
    for call in (nodes.plan_removal, nodes.remove):
        with pytest.raises(FailedPrecondition, match="it is not down"):
            await call("node2", force=True, if_down=True)


@simulated
async def test_the_plans_of_a_stop_and_a_start_count_the_tasks(cluster: SimulatedCluster) -> None:
    """The start returns to the node with the data."""
    stacks = client(cluster).stacks
    plan = await stacks.plan_stop_or_start("shop", stop=True)
    assert [(each.service_name, each.stopped) for each in plan.placements] == [("shop_db", 1)]
    await asyncio.sleep(5)
    assert places(cluster) == ["node2"]
    await stacks.stop("shop", wait=False)
    await asyncio.sleep(15)
    assert repairs(cluster) == {Repair(RepairKind.START_STACK, "shop")}
    assert not (await stacks.plan_stop_or_start("shop", stop=True)).changes
    assert [dict(each.by_node) for each in (await stacks.plan_stop_or_start("shop", stop=False)).placements] == [
        {"node2": 1}
    ]
