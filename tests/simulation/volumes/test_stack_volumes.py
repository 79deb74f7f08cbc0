"""``orch stack rm --volumes`` deletes only what belongs to the stack alone."""

import asyncio
from unittest.mock import patch

import pytest

from orch import Notice
from orch_manager.state.volumes.copies import ORPHANED
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.objects_pb2 import VolumeCopy
from orch_rpc.errors import FailedPrecondition
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.volume_harness import copies, simulated

pytestmark = pytest.mark.slow


async def deploy(cluster: SimulatedCluster, name: str, *own: str, external: str = "", replicas: int = 1) -> None:
    """Deploys a stack on node1, as the loader writes it. New volumes get the label that a node would give them."""
    spec = stack(service("db", replicas, stack=name), name=name)
    task, labels = spec.services[0].task, {NAMESPACE_LABEL: name}
    task.placement.constraints.append("node.id==node1")
    for index, source in enumerate(filter(None, (*own, external))):
        mount = task.container.mounts.add(type="MOUNT_TYPE_VOLUME", source=source, target=f"/{index}")
        if source in own:
            mount.volume.labels.update(labels)
        if source in own and "{{" not in source:
            spec.volumes.add(annotations={"name": source, "labels": labels})
    await cluster.apply(spec)
    await asyncio.sleep(10)
    disk = cluster.agents[1].volumes.volumes
    for volume in {copy.volume for copy in cluster.store.find(VolumeCopy, node_id="node1")} - {v.name for v in disk}:
        disk.add(name=volume, labels={} if volume == external else labels)


async def remove(cluster: SimulatedCluster, name: str = "app") -> None:
    await client(cluster).stacks.remove(name, wait=False)
    await asyncio.sleep(20)


async def decisions(cluster: SimulatedCluster) -> dict[str, str]:
    return {each.name: each.keep_reason or each.obstacle for each in await client(cluster).stacks.volumes("app")}


async def delete(cluster: SimulatedCluster) -> list[str]:
    stacks = client(cluster).stacks
    return [each.name for each in await stacks.remove_volumes("app", await stacks.volumes("app"))]


@simulated
async def test_own_volumes_go_and_external_ones_stay(cluster: SimulatedCluster) -> None:
    """That covers slots and earlier releases, and still holds when the stack is gone. A prefix proves nothing."""
    slots = "{{.Service.Name}}-{{.Task.Slot}}"
    await deploy(cluster, "app_x", "app_x_data", slots)
    await deploy(cluster, "app", "app_old", "app_precious", slots, replicas=2)
    await deploy(cluster, "app", slots, external="app_precious")
    expected = {"app_db-1": "", "app_db-2": "", "app_old": "", "app_precious": "it is external"}
    assert await decisions(cluster) == expected
    with pytest.raises(FailedPrecondition, match="is deployed"):
        await delete(cluster)
    await remove(cluster, "app_x")
    await remove(cluster)
    assert await decisions(cluster) == expected
    assert await delete(cluster) == ["app_db-1", "app_db-2", "app_old"]
    assert not copies(cluster, "app_old")


@simulated
async def test_the_volume_of_a_directory_stays(cluster: SimulatedCluster) -> None:
    """``docker compose down --volumes`` keeps ``./data``. That still holds when the stack is gone."""
    await deploy(cluster, "app", "app_dir.data", "app_work_dir.old")
    reason = "it replaces a mounted directory; to delete it, run `orch volume rm app_dir.data`"
    assert await decisions(cluster) == {"app_dir.data": reason, "app_work_dir.old": ""}
    await remove(cluster)
    assert await delete(cluster) == ["app_work_dir.old"]
    assert (await decisions(cluster))["app_dir.data"] == reason
    assert copies(cluster, "app_dir.data")


@simulated
async def test_a_volume_that_another_service_mounts_stays(cluster: SimulatedCluster) -> None:
    """That service may arrive after the question, have no task, or need it only for a rollback."""
    await deploy(cluster, "app", "app_data")
    listed = await client(cluster).stacks.volumes("app")
    await remove(cluster)
    await deploy(cluster, "other", external="app_data", replicas=0)
    assert not await client(cluster).stacks.remove_volumes("app", listed)
    assert await decisions(cluster) == {"app_data": "other_db uses it"}
    await deploy(cluster, "other", external="app_data")
    await deploy(cluster, "other")
    assert await decisions(cluster) == {"app_data": "a rollback of other_db needs it"}


@simulated
async def test_a_shared_name_keeps_the_data_of_a_removed_stack(cluster: SimulatedCluster) -> None:
    """It does not matter which of the stacks has created the volume."""
    await deploy(cluster, "app", "first")
    await remove(cluster)
    await deploy(cluster, "prod", "first", "second")
    await remove(cluster, "prod")
    await deploy(cluster, "app", "first", "second")
    assert await decisions(cluster) == dict.fromkeys(("first", "second"), "it has data of stack prod")
    await remove(cluster)
    assert not await delete(cluster)


@simulated
async def test_copies_with_other_data_and_backups_stay(cluster: SimulatedCluster) -> None:
    """Nor can a node have another node's copy deleted, by claiming that it is the stack's."""
    await deploy(cluster, "app", "app_a", "app_b")
    left = VolumeCopy(id="node0/app_a", node_id="node0", volume="app_a", state=ORPHANED)
    backups = BackupRecord(id="volumes/app_b", last={"time_unix_ms": 5})
    await cluster.store.update(lambda transaction: transaction.create(left), reason="test")
    await cluster.store.update(lambda transaction: transaction.create(backups), reason="test")
    cluster.agents[1].volumes.volumes.add(name="app_b-before-restore-20270101-000000")
    cluster.agents[0].volumes.volumes.add(name="data", labels={NAMESPACE_LABEL: "app"}, is_empty=True)
    await remove(cluster, "shop")
    await remove(cluster)
    assert "before a restore" in (await decisions(cluster))["app_b-before-restore-20270101-000000"]
    assert await delete(cluster) == ["app_b"]
    assert (cluster.store.get(BackupRecord, backups.id) or backups).kept_until_unix_ms >= 5


@simulated
async def test_a_diverged_copy_stays(cluster: SimulatedCluster) -> None:
    """So does the current one, until the user has chosen between them."""
    await deploy(cluster, "app", "app_data")
    copy = VolumeCopy(id="node0/app_data", node_id="node0", volume="app_data", state="VOLUME_COPY_STATE_DIVERGED")
    cluster.agents[0].volumes.volumes.add(name="app_data", labels={NAMESPACE_LABEL: "app"})
    await cluster.store.update(lambda transaction: transaction.create(copy), reason="test")
    await remove(cluster)
    assert "diverged" in (await decisions(cluster))["app_data"]
    assert not await delete(cluster)


@simulated
async def test_the_copy_on_a_node_that_is_down_goes_later(cluster: SimulatedCluster) -> None:
    """Until then, the removal fails and names it."""
    await deploy(cluster, "app", "slot-{{.Task.Slot}}")
    await remove(cluster)
    cluster.agents[1].connected = False
    await asyncio.sleep(60)
    with pytest.raises(FailedPrecondition, match=r"slot-1 on node1 \(the node is unreachable"):
        await delete(cluster)
    cluster.agents[1].connected = True
    await asyncio.sleep(30)
    assert await delete(cluster) == ["slot-1"]


@simulated
async def test_a_new_volume_with_a_misspelt_label_is_warned_of(cluster: SimulatedCluster) -> None:
    """It would have no backup."""
    with patch("builtins.print") as on_notice:
        await client(cluster).volumes.create("new", labels={"orch.backups": "@daily"}, node="node1")
    on_notice.assert_called_once_with(
        Notice("orch.backups has no effect on a volume: write orch.backup", is_warning=True)
    )
