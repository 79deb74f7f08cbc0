"""A compromised worker can list any volume. That alone gets it no data, no password and no room on other nodes."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock, patch

import pytest

from orch_manager.state.volumes.copy_changes import record_created, record_found
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups.records import record_removal
from orch_manager.volumes.operations import restores
from orch_manager.volumes.operations.planner import Planner
from orch_manager.volumes.placement import suitable_targets
from orch_manager.volumes.standbys.snapshots import Origin, new_snapshot_id, unneeded
from orch_proto.backups_pb2 import SavedBackup
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_AVAILABILITY_PAUSE, NODE_ROLE_WORKER
from orch_rpc.errors import FailedPrecondition
from support.simulation.backup_harness import Harness, willing_nodes, with_target
from support.simulation.client_harness import client
from support.simulation.cluster import SimulatedCluster
from support.simulation.operation_harness import transfer_outputs
from support.simulation.standby_harness import Pools, with_pools
from support.simulation.volume_harness import database

SLOTS, CLAIMED = "shop_data-{{.Task.Slot}}", "shop_data-2"


async def claim(cluster: SimulatedCluster, volume: LocalVolume) -> None:
    cluster.agents[1].volumes.volumes.append(volume)
    await cluster.store.update(partial(record_found, node_id="node1", found=volume), reason="test")


async def restore(harness: Harness, name: str, *, new_name: str = "", target: str = "") -> list[str]:
    """Returns the nodes that have got the backup."""
    request = VolumeTransfer(kind=VolumeTransfer.KIND_RESTORE, name=name, new_name=new_name, target=target)
    harness.repositories[f"volumes/{name}"] = [SavedBackup(id="1", time_unix_ms=1000)]
    return await transfer(harness, request)


async def transfer(harness: Harness, request: VolumeTransfer) -> list[str]:
    with willing_nodes():
        outputs = await transfer_outputs(harness.cluster, request)
    return [output.transferred.target for output in outputs if output.HasField("transferred")]


@with_target
async def test_a_claim_that_is_not_on_record_gets_no_restore(harness: Harness) -> None:
    """The node lists the name only when the restore asks for it. A person can still choose that node."""
    await harness.set_target()
    harness.cluster.agents[1].volumes.volumes.add(name="removed", is_empty=True)
    with pytest.raises(FailedPrecondition, match="--node"):
        await restore(harness, "removed")
    assert await restore(harness, "removed", target="node1") == ["node1"]


@with_target
async def test_a_claim_of_an_empty_copy_gets_no_restore(harness: Harness) -> None:
    """A deploy records such a copy of an external volume."""
    await harness.set_target()
    await claim(harness.cluster, LocalVolume(name="external", is_empty=True))
    with pytest.raises(FailedPrecondition, match="--node"):
        await restore(harness, "external")


@with_target
async def test_a_claim_of_the_new_name_gets_no_restore(harness: Harness) -> None:
    """The node learns the name when it is asked whether that is free, and lists it from then on."""
    await harness.set_target()
    with patch.object(Planner, "nodes_with_data", AsyncMock(side_effect=[[], ["node1"]])):
        assert await restore(harness, "shop_data", new_name="trial") == ["node0"]


@with_target
async def test_no_conversion_confirms_a_claim(harness: Harness) -> None:
    """The node lists the copy in the form that its policy does not ask for."""
    await harness.protect(database(volume=SLOTS, on="node2"))
    with willing_nodes():
        await claim(harness.cluster, LocalVolume(name=CLAIMED, is_subvolume=True))
        await asyncio.sleep(120)
    assert not [call for node, call in harness.calls if node == "node1" and CLAIMED in str(call)]


@with_pools
async def test_a_claim_gets_no_standby(pools: Pools) -> None:
    """It could fill the pool of another node, and a failover would give its data to the tasks. The status says why."""
    cluster = pools.cluster
    await pools.deploy(database(volume=SLOTS), wait_s=0)
    await claim(cluster, LocalVolume(name=CLAIMED, is_subvolume=True))
    await asyncio.sleep(10)
    assert not pools.nodes_with_snapshots(CLAIMED)
    assert f"orch volume create --node node1 {CLAIMED}" in str(await client(cluster).cluster.status())
    await cluster.store.update(partial(record_created, volume=CLAIMED, node_id="node1", has_data=True), reason="test")
    await asyncio.sleep(10)
    assert pools.standby(CLAIMED).snapshot_id


@with_pools
async def test_a_claim_outdates_no_snapshot(pools: Pools) -> None:
    """A snapshot on another node may be all that is left of the real data."""
    await claim(pools.cluster, LocalVolume(name=CLAIMED, is_subvolume=True))
    snapshot_id = new_snapshot_id(Origin(1000, "node1"), "abcdefgh")
    assert not unneeded(pools.cluster.store, CLAIMED, "node2", [snapshot_id])
    confirm = partial(record_created, volume=CLAIMED, node_id="node1", has_data=True)
    await pools.cluster.store.update(confirm, reason="test")
    assert unneeded(pools.cluster.store, CLAIMED, "node2", [snapshot_id]) == [snapshot_id]


@with_target
async def test_a_trial_restore_keeps_to_the_constraints_of_the_original(harness: Harness) -> None:
    """Its node gets the original's password. The leader takes no tasks here, and node1 is the least busy."""

    def prepare(transaction: Transaction) -> None:
        node = transaction.edit(Node, "node0")
        node.spec.availability = NODE_AVAILABILITY_PAUSE
        transaction.update(node)
        worker = transaction.edit(Node, "node1")
        worker.role = NODE_ROLE_WORKER
        transaction.update(worker)

    await harness.set_target()
    await harness.cluster.store.update(prepare, reason="test")
    assert await restore(harness, "shop_data", new_name="trial") == ["node2"]
    assert await restore(harness, "shop_data", new_name="other", target="node1") == ["node1"]


async def claim_before_first_start(harness: Harness) -> None:
    """Lets node1 claim the volume of a service that may run only on node2."""
    await harness.protect(database(replicas=0, volume="shop_new", on="node2"))
    await claim(harness.cluster, LocalVolume(name="shop_new"))


@with_target
async def test_a_claim_of_a_node_that_is_down_lifts_no_constraint(harness: Harness) -> None:
    """No replica depends on the claimed copy, so any node seems to be eligible for the tasks that mount it."""
    await claim_before_first_start(harness)
    with patch.object(restores, "node_is_up", return_value=False):
        assert await restore(harness, "shop_new") == ["node2"]


@with_target
async def test_no_drain_confirms_a_claim(harness: Harness) -> None:
    """The next node would get the password, and the claimed data would become the latest backup."""
    await claim_before_first_start(harness)
    drain = VolumeTransfer(kind=VolumeTransfer.KIND_EVACUATE, source="node1")
    with pytest.raises(FailedPrecondition, match="orch volume move shop_new NODE"):
        await transfer(harness, drain)
    move = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="shop_new", target="node2")
    assert await transfer(harness, move) == ["node2"]


@with_target
async def test_a_drain_keeps_to_the_constraints_of_a_service_that_has_not_started(harness: Harness) -> None:
    """No replica owns the imported data yet, so any node seems to be eligible for it."""
    await harness.protect(database(replicas=0, volume="shop_new", on="node2"))
    imported = partial(record_created, volume="shop_new", node_id="node1", has_data=True)
    await harness.cluster.store.update(imported, reason="test")
    assert suitable_targets(harness.cluster.store, "cannot drain", ["shop_new"], "node1") == ["node2"]


@with_target
async def test_a_withdrawn_claim_leaves_no_record(harness: Harness) -> None:
    """Otherwise a worker could fill the store, with new names each time."""
    await harness.protect(database(volume=SLOTS, on="node2"))
    await claim(harness.cluster, LocalVolume(name=CLAIMED))
    await asyncio.sleep(5)
    harness.cluster.agents[1].volumes.Clear()
    await harness.cluster.store.update(partial(record_removal, node_id="node1", volumes=[CLAIMED] * 2), reason="test")
    await asyncio.sleep(5)
    assert not harness.record(f"volumes/{CLAIMED}").id
