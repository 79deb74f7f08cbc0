"""The leader's part of a restore: which backups, which node, and what is kept."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from orch_manager.control_loops.scheduler import Scheduler
from orch_manager.state.owners import owner_by_name
from orch_manager.state.volumes.copies import CURRENT, DIVERGED
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups.steps import BackupSteps
from orch_manager.volumes.operations import planning, restores
from orch_model.backups.repositories import repository_of
from orch_model.events import describe_event
from orch_proto.backups_pb2 import BackupRecord, BackupSettings, SavedBackup
from orch_proto.control_pb2 import (
    EVENT_LEVEL_CHANGE,
    EventsRequest,
    RemoveRequest,
    SetStackStoppedRequest,
    VolumeTransfer,
)
from orch_proto.node_pb2 import RelayOutput, TransferredVolume
from orch_proto.objects_pb2 import Node, Volume
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_STARTED, MOUNT_TYPE_VOLUME, OBJECT_KIND_NODE
from orch_rpc.errors import AlreadyExists, FailedPrecondition, NotFound, Unavailable
from support.simulation.agents import Behaviour
from support.simulation.backup_harness import willing_nodes
from support.simulation.cluster import SimulatedCluster, service
from support.simulation.node_harness import DOWN_S
from support.simulation.operation_harness import transfer_outputs
from support.simulation.volume_harness import copies, database, deploy, places, simulated, tasks

PAIR = ("data", "wal")


async def outputs_of(cluster: SimulatedCluster, request: VolumeTransfer, *unreachable: str) -> list[RelayOutput]:
    with willing_nodes(*unreachable):
        outputs = await transfer_outputs(cluster, request)
    await asyncio.sleep(5)
    return outputs


async def transfer(cluster: SimulatedCluster, request: VolumeTransfer, *unreachable: str) -> list[TransferredVolume]:
    outputs = await outputs_of(cluster, request, *unreachable)
    return [output.transferred for output in outputs if output.HasField("transferred")]


def saved(volume: str = "data", time_ms: int = 1500, **fields: Any) -> SavedBackup:
    return SavedBackup(id=f"{volume}{time_ms}", repository=repository_of(volume), time_unix_ms=time_ms, **fields)


async def restore(
    cluster: SimulatedCluster, backups: Sequence[SavedBackup], name: str = "data", **options: Any
) -> list[TransferredVolume]:
    listing = AsyncMock(side_effect=lambda *call: [each for each in backups if each.repository == call[2]])
    with (
        patch.object(BackupSteps, "list_backups", listing),
        patch.object(restores, "require_settings", return_value=BackupSettings()),
    ):
        return await transfer(cluster, VolumeTransfer(kind=VolumeTransfer.KIND_RESTORE, name=name, **options))


async def lose_node2(cluster: SimulatedCluster, *, is_removed: bool) -> None:
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    if is_removed:
        await cluster.manager.control.Remove(RemoveRequest(kind=OBJECT_KIND_NODE, reference="node2", force=True), None)
        await asyncio.sleep(5)


@simulated
async def test_a_restore_keeps_what_it_replaces(cluster: SimulatedCluster) -> None:
    """A time in whole seconds, as it is shown, selects its backup."""
    cluster.agents[2].volumes.volumes.add(name="data")
    (before,) = tasks(cluster)
    with pytest.raises(NotFound, match="its oldest backup is from 1970-01-01T00:00:01Z"):
        await restore(cluster, [saved()], at_unix_ms=999)
    (result,) = await restore(cluster, [saved(), saved(time_ms=2000)], at_unix_ms=1000)
    assert (result.target, result.source, result.backup_time_unix_ms) == ("node2", "", 1500)
    assert copies(cluster, result.kept_as) == {"node2": (DIVERGED, [])}
    assert places(cluster) == ["node2"]
    assert tasks(cluster)[0].id != before.id


@simulated
async def test_a_backup_of_a_removed_volume_replaces_a_new_one_only_on_request(cluster: SimulatedCluster) -> None:
    """That also holds for another volume of the group. A volume that has no successor simply comes back."""
    spec = database()
    spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="wal", target="/wal")
    await deploy(cluster, spec)
    for name in ("data", "gone"):
        record = BackupRecord(id=repository_of(name), kept_until_unix_ms=1800)
        await cluster.store.update(partial(Transaction.save, item=record), reason="test")
    for name in PAIR:
        with pytest.raises(FailedPrecondition, match="--at 1970-01-01T00:00:01Z"):
            await restore(cluster, [saved(each, group=PAIR) for each in PAIR], name)
    assert await restore(cluster, [saved("gone")], "gone")
    assert await restore(cluster, [saved()], new_name="trial")
    assert await restore(cluster, [saved(), saved(time_ms=2000)])
    request = VolumeTransfer(kind=VolumeTransfer.KIND_RESTORE, name="data", at_unix_ms=1000)
    with (
        patch.object(BackupSteps, "list_backups", AsyncMock(return_value=[saved()])),
        patch.object(restores, "require_settings", return_value=BackupSettings()),
    ):
        assert any("before that volume was removed" in each.warning for each in await outputs_of(cluster, request))


@simulated
async def test_a_group_comes_from_one_moment_to_a_node_that_is_up(cluster: SimulatedCluster) -> None:
    """The copy on the node that is down diverges. A member that it never had gets no record there."""
    await lose_node2(cluster, is_removed=False)
    backups = [saved("data", group=PAIR), saved("wal", group=PAIR), saved("data", 9000, group=PAIR)]
    data, wal = await restore(cluster, backups)
    assert data.backup_time_unix_ms == wal.backup_time_unix_ms == 1500
    assert (data.source, wal.source) == ("node2", "")
    assert copies(cluster) == {data.target: (CURRENT, ["shop_db.1"]), "node2": (DIVERGED, [])}
    assert list(copies(cluster, "wal")) == places(cluster) == [data.target]


@simulated
async def test_lost_volumes_return_to_one_node_that_suits_their_tasks(cluster: SimulatedCluster) -> None:
    """That also holds if they were saved separately."""
    spec = database()
    spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="wal", target="/wal")
    await deploy(cluster, spec)
    await lose_node2(cluster, is_removed=True)
    (data,) = await restore(cluster, [saved()], target="node1")
    assert not data.source
    assert places(cluster) == [""]
    await restore(cluster, [saved("wal")], "wal")
    assert copies(cluster) == copies(cluster, "wal") == {"node1": (CURRENT, ["shop_db.1"])}
    assert places(cluster) == ["node1"]


@simulated
async def test_a_stack_that_is_started_waits_for_the_lost_volume_of_a_dependency(cluster: SimulatedCluster) -> None:
    """The application would use up its restarts before the database is back."""
    app = service("app", 1)
    app.depends_on.add(service="shop_db", required=True, condition=DEPENDENCY_CONDITION_STARTED)
    await deploy(cluster, database(), app)
    await asyncio.sleep(60)
    await cluster.manager.control.SetStackStopped(SetStackStoppedRequest(name="shop", stop=True), None)
    await asyncio.sleep(5)
    await lose_node2(cluster, is_removed=True)
    await cluster.manager.control.SetStackStopped(SetStackStoppedRequest(name="shop"), None)
    await asyncio.sleep(600)
    assert not tasks(cluster, "app")
    await restore(cluster, [saved()])
    assert len(tasks(cluster, "app")) == 1


@simulated
async def test_a_restore_under_a_new_name_touches_nothing_else(cluster: SimulatedCluster) -> None:
    """The name must be free."""
    before = tasks(cluster)
    (result,) = await restore(cluster, [saved(group=PAIR)], new_name="trial")
    assert copies(cluster, "trial") == {result.target: (CURRENT, [])}
    assert tasks(cluster) == before
    with pytest.raises(AlreadyExists):
        await restore(cluster, [saved()], new_name="trial")


@simulated
async def test_a_team_never_gets_the_backup_of_an_earlier_owner_of_the_name(cluster: SimulatedCluster) -> None:
    """Only the administrators can have it. Nor does kept data pass to a team because of its name."""
    await cluster.set_team("blog")
    backups = [saved("blog-old_data", team="blog-old")]
    for new_name in ("", "blog_trial"):
        with pytest.raises(NotFound, match="belongs to team blog-old"):
            await restore(cluster, backups, "blog-old_data", new_name=new_name)
    assert await restore(cluster, backups, "blog-old_data", new_name="trial")
    await cluster.set_team("data-before")
    assert not owner_by_name(cluster.store, Volume, planning.kept_name(cluster.store, "data", 0))


@simulated
async def test_a_drain_tries_the_next_node(cluster: SimulatedCluster) -> None:
    """The least busy one has just stopped answering."""
    await transfer(cluster, VolumeTransfer(kind=VolumeTransfer.KIND_EVACUATE, source="node2"), "node0")
    assert places(cluster) == ["node1"]


@simulated
async def test_a_forged_group_restores_no_other_volume(cluster: SimulatedCluster) -> None:
    """A node can write any tags, but only in the repositories of its own volumes."""
    backups = [saved(), saved(time_ms=2000, group=PAIR), saved("wal", 2000, group=["wal"])]
    assert [each.name for each in await restore(cluster, backups)] == ["data"]


@simulated
async def test_a_restore_rewinds_no_volume_outside_the_group(cluster: SimulatedCluster) -> None:
    """An older backup may have joined them. Once no service writes either volume, the backup's group counts."""
    await deploy(cluster, database(), database("other", volume="wal", on="node2"))
    backups = [saved(each, group=PAIR) for each in PAIR]
    assert [each.name for each in await restore(cluster, backups)] == ["data"]
    await deploy(cluster, database(volume="new"), database("other", volume="newer"))
    await asyncio.sleep(120)  # until the stable revisions are replaced
    assert [each.name for each in await restore(cluster, backups)] == ["data", "wal"]


@simulated
async def test_a_backup_from_the_future_is_restored_only_on_request(cluster: SimulatedCluster) -> None:
    """A wrong clock must not hide all later backups."""
    backups = [saved(), saved(time_ms=2**42)]
    assert (await restore(cluster, backups))[0].backup_time_unix_ms == 1500
    assert (await restore(cluster, backups, at_unix_ms=2**42))[0].backup_time_unix_ms == 2**42


@simulated
async def test_a_move_has_succeeded_even_if_its_tasks_do_not_start(cluster: SimulatedCluster) -> None:
    """An error would suggest that the data is still on the old node."""
    cluster.agents[1].behaviour = Behaviour(fail_starting=1)
    request = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="data", target="node1")
    *_, last = await outputs_of(cluster, request)
    assert "shop_db.1 has not started on node1" in last.warning
    assert copies(cluster)["node1"] == (CURRENT, ["shop_db.1"])


@simulated
async def test_a_restore_is_an_event_with_the_time_of_its_data(cluster: SimulatedCluster) -> None:
    """That holds in place, and after the loss of the node."""
    await restore(cluster, [saved()])
    await lose_node2(cluster, is_removed=True)
    await restore(cluster, [saved()], target="node1")
    events = cluster.manager.control.events.events(EventsRequest(min_level=EVENT_LEVEL_CHANGE))
    assert [describe_event(event) async for event in events if event.action in ("restored", "imported")] == [
        "restored by local: on node2, as of 1970-01-01T00:00:01Z",
        "restored by local: on node1, as of 1970-01-01T00:00:01Z",
    ]


@simulated
async def test_a_restore_stays_with_the_stable_revision(cluster: SimulatedCluster) -> None:
    """The new revision may not use the volume's node, but the task that serves does."""
    for node in ("node1", "nowhere"):
        await deploy(cluster, database(on=node))
        (result,) = await restore(cluster, [saved()])
        assert result.target == "node2"
        assert "node2" in places(cluster)


@simulated
async def test_only_a_copy_in_use_replaces_an_archive(cluster: SimulatedCluster) -> None:
    """So a nightly export continues beside a diverged copy, and the advice to save that one destroys no earlier one."""
    await lose_node2(cluster, is_removed=False)
    await restore(cluster, [saved()], target="node1")
    cluster.agents[2].connected = True
    await asyncio.sleep(30)
    await transfer(cluster, VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="data", target="node0"))
    export = partial(VolumeTransfer, kind=VolumeTransfer.KIND_EXPORT, name="data")
    for source in ("", "node0"):
        assert await transfer(cluster, export(source=source, replaced_archive="data.tar"))
    for source in ("node1", "node2"):
        assert await transfer(cluster, export(source=source))
        with pytest.raises(FailedPrecondition, match=r"data\.tar exists"):
            await transfer(cluster, export(source=source, replaced_archive="data.tar"))


@simulated
async def test_a_restore_waits_until_the_scheduler_has_looked_again(cluster: SimulatedCluster) -> None:
    """That a task found no node before the switch says nothing, however slow the scheduler is."""
    await lose_node2(cluster, is_removed=True)
    with patch.object(Scheduler, "has_work", return_value=False), patch.object(Scheduler, "step", return_value=None):
        restoring = asyncio.create_task(restore(cluster, [saved()], target="node1"))
        await asyncio.sleep(15)
        assert not restoring.done()
    await cluster.set_team("blog")  # any write wakes the control loops
    await restoring
    assert places(cluster) == ["node1"]


@simulated
async def test_a_restore_avoids_a_failed_disk(cluster: SimulatedCluster) -> None:
    """The node is still up, so the restore would otherwise replace the copy in place. A move stops no task in vain."""
    description = cluster.agents[2].description
    description.disk_failure = "the disk of /volumes cannot be written"
    description.problems.append(description.disk_failure)
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(20)
    with pytest.raises(FailedPrecondition, match="on node2, the disk of /volumes cannot be written"):
        await restore(cluster, [saved()], target="node2")
    with pytest.raises(FailedPrecondition, match="on node2, the disk of /volumes cannot be written"):
        await transfer(cluster, VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="data", target="node1"))
    (result,) = await restore(cluster, [saved()])
    assert copies(cluster) == {result.target: (CURRENT, ["shop_db.1"]), "node2": (DIVERGED, [])}
    assert places(cluster) == [result.target]


@simulated
async def test_a_node_that_has_just_lost_power_is_called_by_its_host_name(cluster: SimulatedCluster) -> None:
    """It still counts as ready, so the move gets as far as asking it."""

    def rename(transaction: Transaction) -> None:
        node = transaction.edit(Node, "node1")
        node.description.hostname = cluster.agents[1].description.hostname = "second"
        transaction.update(node)

    await cluster.store.update(rename, reason="test")
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(20)
    move = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="data", target="node1")
    with (
        patch.object(cluster.manager.registry.sessions["node1"], "send"),
        pytest.raises(Unavailable, match=r"cannot query node second: no response.*check its power"),
    ):
        await transfer_outputs(cluster, move)
