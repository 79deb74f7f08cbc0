"""Data that is lost with its node stays on record, and its tasks wait until it is restored or given up."""

import asyncio

import pytest

from orch_manager.state.volumes.copies import CURRENT, LOST, ORPHANED
from orch_manager.state.volumes.copy_changes import record_created, record_found, record_restored
from orch_manager.volumes.placement import suitable_targets
from orch_model.volumes.copies import copy_state
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Volume
from orch_rpc.errors import FailedPrecondition
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.cluster import SimulatedCluster, stack
from support.simulation.volume_harness import copies, database, deploy, places, set_node2, simulated, tasks

pytestmark = pytest.mark.slow


async def destroy_node2(cluster: SimulatedCluster) -> str:
    cluster.agents[2].connected = False
    warnings = await client(cluster).nodes.remove("node2", force=True)
    await asyncio.sleep(15)
    return "\n".join(warnings)


async def back_up(cluster: SimulatedCluster, name: str) -> None:
    volume = Volume(id=name)
    volume.spec.annotations.name = name
    volume.spec.backup.SetInParent()
    await cluster.store.update(lambda transaction: transaction.create(volume), reason="test")


@simulated
async def test_tasks_wait_until_the_volume_is_given_up(cluster: SimulatedCluster) -> None:
    """So does a service of a later deploy. Creating the volume does not end the loss."""
    api = client(cluster)
    assert "volume data is lost with node2, and shop_db will wait" in await destroy_node2(cluster)
    volume, service = sorted(await api.cluster.status("shop"), key=lambda each: each.name)
    assert (volume.summary, volume.severity.name, service.caused_by) == ("is lost", "CRITICAL", volume.key)
    assert [(each.node_hostname, copy_state(each)) for each in await api.volumes.list()] == [("node2", "lost")]
    with pytest.raises(FailedPrecondition, match="lost with node2"):
        await api.volumes.create("data", node="node0")
    await cluster.remove("shop")
    await asyncio.sleep(20)
    await cluster.apply(stack(database("other")))
    await asyncio.sleep(5)
    assert "orch volume restore data" in tasks(cluster, "other")[0].status.message
    await api.volumes.remove("data", node="node2")
    await asyncio.sleep(5)
    assert copies(cluster) == {"node0": (CURRENT, ["shop_other.1"])}


@simulated
async def test_only_a_complete_restore_ends_the_loss(cluster: SimulatedCluster) -> None:
    """Neither an interrupted one does, nor a node that claims to have the volume."""
    await destroy_node2(cluster)
    await cluster.store.update(lambda tx: record_found(tx, "node0", LocalVolume(name="data")), reason="test")
    await cluster.store.update(lambda tx: record_created(tx, "data", "node1", has_data=True), reason="test")
    await asyncio.sleep(5)
    assert places(cluster) == [""]
    await cluster.store.update(lambda tx: record_restored(tx, "data", "node1"), reason="test")
    await asyncio.sleep(5)
    assert places(cluster) == ["node1"]
    assert copies(cluster) == {"node0": (ORPHANED, []), "node1": (CURRENT, ["shop_db.1"])}


@simulated
async def test_only_shared_or_sole_data_is_waited_for(cluster: SimulatedCluster) -> None:
    """A separate copy is replaced with a warning. A volume per slot is lost, but no cache or global service's copy."""
    cache, everywhere = database("cache", 3, volume="c{{.Task.Slot}}"), database("all", volume="all")
    cache.task.placement.ignore_volume_location = True
    getattr(everywhere.mode, "global").SetInParent()
    await deploy(cluster, database(replicas=2), cache, everywhere, database("shard", 3, volume="s{{.Task.Slot}}"))
    slot = places(cluster, "shard").index("node2") + 1
    assert "shop_db (volume data) loses its separate copy" in await destroy_node2(cluster)
    assert all(places(cluster) + places(cluster, "cache"))
    assert [task.slot for task in tasks(cluster, "shard") if not task.node_id] == [slot]
    assert [each.name for each in await client(cluster).volumes.recorded() if each.state == LOST] == [f"s{slot}"]


@simulated
async def test_the_copy_of_a_former_replica_does_not_hide_a_loss(cluster: SimulatedCluster) -> None:
    """A database that once had two replicas still waits. Giving its data up deletes no other copy."""
    api = client(cluster)
    assert "separate copies of volume data" in (await api.services.scale("shop_db", 2)).warnings[0]
    await cluster.converge()
    assert not (await api.services.scale("shop_db", 1)).warnings
    await cluster.converge()
    await destroy_node2(cluster)
    assert places(cluster) == [""]
    await api.volumes.remove("data")
    await asyncio.sleep(5)
    assert all(places(cluster))
    assert "shop_db.2" in copies(cluster)["node0"][1]


@simulated
async def test_a_volume_with_a_backup_has_one_copy(cluster: SimulatedCluster) -> None:
    """All replicas run beside it, also if it is new, and a forced drain does not start them empty."""
    await back_up(cluster, "data")
    await back_up(cluster, "new")
    assert not (await client(cluster).services.scale("shop_db", 3)).warnings
    await deploy(cluster, database(replicas=3), database("new", 3, volume="new"))
    assert (len(copies(cluster)), len(copies(cluster, "new"))) == (1, 1)
    with pytest.raises(FailedPrecondition, match="one current copy"):
        await client(cluster).volumes.create("data", node="node0")
    assert "never starts empty" in (await set_node2(cluster, "DRAIN", force=True))[0]
    assert places(cluster) == ["", "", ""]


@simulated
async def test_a_scheduled_job_blocks_a_drain_between_its_runs(cluster: SimulatedCluster) -> None:
    """Its next run needs the data."""
    job = database("job")
    job.ClearField("update")
    job.mode.replicated_job.total_completions = 1
    job.schedule.cron = "@yearly"
    await cluster.apply(stack(database(replicas=0), job))
    await asyncio.sleep(15)
    with pytest.raises(FailedPrecondition, match=r"data of shop_job \(volume data\)"):
        await set_node2(cluster, "DRAIN")


@simulated
async def test_a_stopped_service_keeps_its_data_through_a_drain(cluster: SimulatedCluster) -> None:
    """The refusal's advice for maintenance works, even if the start comes before the node is back."""
    api = client(cluster)
    with pytest.raises(FailedPrecondition, match="orch stack stop shop db;"):
        await set_node2(cluster, "DRAIN")
    await api.stacks.stop("shop", "db")
    (warning,) = await set_node2(cluster, "DRAIN")
    assert "orch node activate node2" in warning
    await api.stacks.start("shop", wait=False)
    await asyncio.sleep(15)
    assert places(cluster) == [""]
    assert "orch node activate node2" in tasks(cluster)[0].status.message
    await set_node2(cluster, "ACTIVE")
    assert places(cluster) == ["node2"]
    assert copies(cluster) == {"node2": (CURRENT, ["shop_db.1"])}


@simulated
async def test_a_forced_drain_spares_the_data_of_a_stopped_service(cluster: SimulatedCluster) -> None:
    """The force is meant for the services that the refusal has named."""
    await deploy(cluster, database(), database("cache", volume="cache", on="node2"))
    await client(cluster).stacks.stop("shop", "db")
    await set_node2(cluster, "DRAIN", force=True)
    assert (copies(cluster)["node2"][0], copies(cluster, "cache")["node2"][0]) == (CURRENT, ORPHANED)
    await set_node2(cluster, "ACTIVE")


@simulated
async def test_an_unproven_revision_does_not_hide_a_loss(cluster: SimulatedCluster) -> None:
    """It may run without the data, but the stable revision may not."""
    await client(cluster).stacks.stop("shop")
    changed = database()
    changed.task.placement.ignore_volume_location = True
    changed.task.container.args.append("new")
    await cluster.apply(stack(changed))
    assert "volume data is lost with node2, and shop_db will wait" in await destroy_node2(cluster)
    assert copies(cluster)["node2"][0] == LOST


@simulated
async def test_a_new_volume_of_a_later_slot_goes_where_its_replica_may_run(cluster: SimulatedCluster) -> None:
    """That applies to the restore or import of a volume that has been removed."""
    await client(cluster).stacks.stop("shop")
    await cluster.apply(stack(database(), database("shard", 2, volume="s{{.Task.Slot}}", on="node1")))
    assert suitable_targets(cluster.store, "cannot restore", ["s2"], "") == ["node1"]
