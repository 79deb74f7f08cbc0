"""A change of a team strands none of its services, and the advice of a refusal works."""

import asyncio

import pytest

from orch_manager.volumes.operations.planning import Plan, check_target
from orch_manager.volumes.placement import suitable_targets
from orch_model.access.image_scope import ImageScope
from orch_model.access.risks import is_safe_for_team
from orch_proto.objects_pb2 import Operation
from orch_proto.types_pb2 import MOUNT_TYPE_BIND
from orch_rpc.errors import FailedPrecondition, PermissionDenied
from orch_runtime.capabilities import NUMBERS
from orch_runtime.config import CAPABILITIES_WITHOUT_NET_RAW
from support.simulation.cluster import MIB, SimulatedCluster, service, stack
from support.simulation.volume_harness import database, deploy, places, simulated


async def start_database(cluster: SimulatedCluster) -> str:
    """Returns its node."""
    await cluster.remove("shop")
    await asyncio.sleep(10)
    await cluster.set_team()
    await deploy(cluster, database(volume="shop_data"))
    return places(cluster)[0]


@simulated
async def test_a_quota_fits_both_revisions_of_an_update(cluster: SimulatedCluster) -> None:
    """Otherwise the stable tasks could not restart, and a rollback would stop the service."""
    for old_limit in (0, 512 * MIB):
        web = service("web", 2)
        web.task.resources.limits.memory_bytes = old_limit
        await deploy(cluster, web)
        await asyncio.sleep(10)  # The pruned database goes once a heartbeat has confirmed the release.
        web.task.container.image, web.canary.replicas = "web:2", 1
        web.task.resources.limits.memory_bytes = 64 * MIB
        await cluster.apply(stack(web))
        await asyncio.sleep(10)
        with pytest.raises(FailedPrecondition, match="finish the update of shop_web"):
            await cluster.set_team(memory_bytes=256 * MIB)
    web.ClearField("canary")
    await deploy(cluster, web)
    await asyncio.sleep(10)
    await cluster.set_team(memory_bytes=256 * MIB)


@simulated
async def test_a_constraint_leaves_a_service_its_data(cluster: SimulatedCluster) -> None:
    """An idle service or a scheduled job has no task, but its next one needs the volume's node."""
    node = await start_database(cluster)
    await deploy(cluster, database(replicas=0, volume="shop_data"))
    await asyncio.sleep(10)
    with pytest.raises(FailedPrecondition, match=f"volume shop_data on {node}(?s:.*)orch volume move"):
        await cluster.set_team(constraints=[f"node.id!={node}"])
    anywhere = database(replicas=0, volume="shop_data")
    anywhere.task.placement.ignore_volume_location = True
    await deploy(cluster, anywhere)
    await asyncio.sleep(10)
    await cluster.set_team(constraints=[f"node.id!={node}"])


@simulated
async def test_a_constraint_leaves_a_service_a_node(cluster: SimulatedCluster) -> None:
    """That holds while it has no task, too."""
    await deploy(cluster, database("job", replicas=0, volume="shop_data", on="node1"))
    await asyncio.sleep(10)
    with pytest.raises(FailedPrecondition, match="shop_job uses only nodes that the team may not use"):
        await cluster.set_team(constraints=["node.id!=node1"])
    await cluster.set_team(constraints=["node.id!=node2"])


@simulated
async def test_a_move_names_the_teams_constraint(cluster: SimulatedCluster) -> None:
    """No update of the service can drop it."""
    node = await start_database(cluster)
    await cluster.set_team(constraints=[f"node.id=={node}"])
    other = "node1" if node == "node0" else "node0"
    with pytest.raises(FailedPrecondition, match=f"orch team update shop --constraint-rm node.id=={node}"):
        check_target(cluster.store, Plan("cannot move", ("shop_data",), node, other, kind=Operation.KIND_MOVE))


@simulated
async def test_a_refusal_names_the_node_that_is_down(cluster: SimulatedCluster) -> None:
    """Waiting for its tasks to stop does not help."""
    await start_database(cluster)
    await cluster.set_team(privileges=["bind:/srv/shop"])
    web = service("web", 3)
    web.task.container.mounts.add(type=MOUNT_TYPE_BIND, source="/srv/shop", target="/data")
    await deploy(cluster, web)
    cluster.agents[2].connected = False
    await asyncio.sleep(30)
    await cluster.apply(stack(service("web", 3)))
    await asyncio.sleep(30)
    with pytest.raises(FailedPrecondition, match=r"nodes that are down \(node2\)"):
        await cluster.set_team()


def test_default_capabilities_need_no_force() -> None:
    """A service that drops all and adds some of them back has less than any other."""
    safe = {name for name in NUMBERS if is_safe_for_team(name.replace("CAP_", "cap:"))}
    assert safe == set(CAPABILITIES_WITHOUT_NET_RAW)


@simulated
async def test_an_unused_volume_goes_to_its_teams_nodes(cluster: SimulatedCluster) -> None:
    """Otherwise a stack that is deployed after an import could not reach its data."""
    await deploy(cluster, service("web", 0))
    await asyncio.sleep(10)
    await cluster.set_team(constraints=["node.id==node1"])
    assert suitable_targets(cluster.store, "cannot import", ["shop_new"], "") == ["node1"]


@simulated
async def test_a_wrong_name_is_explained(cluster: SimulatedCluster) -> None:
    """These are the names that `docker compose build` and `docker run -v data:/data` choose."""
    await start_database(cluster)
    with pytest.raises(PermissionDenied, match=r"uses volume data.*named like shop_data"):
        await cluster.apply(stack(database()))
    assert "builds only shop_* and shop-*_*" in str(ImageScope("shop").refusal("shop-web"))
