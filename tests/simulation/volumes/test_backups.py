"""The leader's part of backups: the target, the schedule, the records and the retention."""

import asyncio
from unittest.mock import AsyncMock, patch

import pytest

from orch_manager.observability.object_metrics import ObjectCollector
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.state import task_states
from orch_manager.state.census import Census
from orch_manager.state.volumes.backups import settings_of
from orch_manager.state.volumes.copy_changes import record_created, record_found, record_restored
from orch_manager.volumes.backups import saver
from orch_manager.volumes.backups.target import _set_pause
from orch_manager.volumes.operations.planning import Plan, check_default_target
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import defaults
from orch_proto.backups_pb2 import (
    BackupCall,
    BackupSelection,
    ListBackupsRequest,
    ResumeBackupsRequest,
    SavedBackup,
    SetBackupTargetRequest,
)
from orch_proto.control_pb2 import RemoveRequest, TransferVolumeRequest, VolumeTransfer
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Operation
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, OBJECT_KIND_NODE, RESTART_CONDITION_ON_FAILURE
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, PermissionDenied
from support.simulation.backup_harness import DATA, Harness, willing_nodes, with_target
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.node_harness import DOWN_S
from support.simulation.notification_harness import GOOD, Outside
from support.simulation.operation_harness import transfer_outputs
from support.simulation.team_harness import call_as
from support.simulation.volume_harness import database

pytestmark = pytest.mark.slow
SAVE, FORGET = BackupCall.STEP_SAVE_VOLUMES, BackupCall.STEP_FORGET


@with_target
async def test_a_target_that_one_node_cannot_use_changes_nothing(harness: Harness) -> None:
    """No worker learns the key, and a target stays while a volume needs it."""
    harness.faults = {"node2": "PERMISSION_DENIED"}
    with pytest.raises(FailedPrecondition, match="on node2"):
        await harness.set_target()
    harness.faults = {BackupCall.STEP_FIND_MARKER: "NOT_FOUND"}
    with pytest.raises(FailedPrecondition, match="not the same directory"):
        await harness.set_target("/mnt/backups")
    assert not harness.repositories
    assert settings_of(harness.cluster.store) is None
    harness.faults = {}
    key = (await harness.set_target()).recovery_key
    await harness.protect()
    assert {node for node, call in harness.calls if key in str(call)} == {"node0"}
    with pytest.raises(FailedPrecondition, match="shop_data"):
        await harness.control.SetBackupTarget(SetBackupTargetRequest(), None)


@with_target
async def test_a_node_gets_no_password_for_a_volume_that_it_only_claims(harness: Harness) -> None:
    """The password would open all later backups of that name. A person can confirm the copy."""
    store, name = harness.cluster.store, "shop_data-2"
    await harness.protect(database(volume="shop_data-{{.Task.Slot}}", on="node2"))
    await store.update(lambda write: record_found(write, "node1", LocalVolume(name=name)), reason="test")
    await asyncio.sleep(60)
    assert not [call for node, call in harness.calls if node == "node1" and name in str(call)]
    assert "orch volume create --node node1 shop_data-2" in harness.record(f"volumes/{name}").failure.advice
    with pytest.raises(FailedPrecondition, match="--node"):
        check_default_target(store, Plan("cannot restore", (name,), "node1", "node1", kind=Operation.KIND_RESTORE))
    await store.update(lambda write: record_created(write, name, "node1", has_data=True), reason="test")
    await harness.run(name)
    assert harness.count(SAVE, f"volumes/{name}") == 1


@with_target
async def test_the_backups_of_another_cluster_are_left_alone(harness: Harness) -> None:
    """Their target needs their key, and gets nothing until backups are resumed."""
    theirs = SavedBackup(id="theirs", time_unix_ms=1 << 50)
    harness.repositories, harness.passwords = {"state": [theirs]}, {"state": "their key"}
    with pytest.raises(FailedPrecondition, match="--key-file"):
        await harness.set_target()
    assert "paused" in (await harness.set_target(key="their key")).warnings[0]
    await harness.protect()
    with pytest.raises(FailedPrecondition, match="paused"):
        await harness.run()
    with pytest.raises(FailedPrecondition, match="another cluster"):
        await harness.control.ResumeBackups(ResumeBackupsRequest(), None)
    assert {call.step for _, call in harness.calls} == {BackupCall.STEP_LIST}
    await harness.control.ResumeBackups(ResumeBackupsRequest(force=True), None)
    await asyncio.sleep(30)
    assert harness.record().last.id


@with_target
async def test_a_group_is_saved_once_and_an_idle_cluster_does_nothing(harness: Harness) -> None:
    """The state follows a change without waiting for the hour."""
    spec = database(volume="shop_data", on="node2")
    spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="shop_wal", target="/wal")
    await harness.protect(spec)
    await asyncio.sleep(90)
    assert harness.count(SAVE) == 1
    assert harness.record("volumes/shop_wal").last.group == ["shop_data", "shop_wal"]
    before = len(harness.calls), harness.cluster.store.index
    await asyncio.sleep(120)
    assert (len(harness.calls), harness.cluster.store.index) == before
    state = harness.record("state").last.id
    await harness.cluster.scale("shop_db", 0)
    await asyncio.sleep(20)
    assert harness.record("state").last.id != state
    assert await harness.run("shop_wal") == [DATA, "volumes/shop_wal", "state"]


@with_target
async def test_a_failure_is_shown_and_retried_and_forgets_nothing(harness: Harness) -> None:
    """The retries thin out."""
    await harness.protect()
    last = harness.record().last
    harness.calls.clear()
    harness.faults = {SAVE: "RESOURCE_EXHAUSTED"}
    with pytest.raises(FailedPrecondition, match="mend it"):
        await harness.run()
    await asyncio.sleep(200)
    assert (harness.count(SAVE), harness.count(FORGET), harness.record().last) == (2, 0, last)
    assert await harness.troubled() == [DATA]
    harness.faults = {}
    await asyncio.sleep(120)
    assert not await harness.troubled()


@with_target
async def test_a_missed_backup_reaches_the_metrics_and_notifications(harness: Harness) -> None:
    """It is one message although it also becomes overdue, and its end is another."""
    cluster = harness.cluster

    def gauges() -> list[float]:
        families = ObjectCollector(cluster.store, Census(cluster.store), cluster.manager.registry.clock).collect()
        samples = (sample for family in families for sample in family.samples)
        values = {sample.name: sample.value for sample in samples if sample.labels == {"repository": DATA}}
        return [values[f"orch_backup_{name}"] for name in ("failed", "overdue", "damaged")]

    outside = Outside(cluster)
    await outside.add(GOOD)
    await harness.protect(cron="* * * * *")
    harness.faults = {SAVE: "RESOURCE_EXHAUSTED"}
    await asyncio.sleep(180)
    assert gauges() == [1, 1, 0]
    (message,) = outside.received[GOOD]
    assert "shop_data has a failed backup" in message.title
    harness.faults = {}
    await asyncio.sleep(180)
    assert gauges() == [0, 0, 0]
    assert outside.types() == ["warning", "success"]


@with_target
async def test_a_node_that_was_down_makes_up_one_backup(harness: Harness) -> None:
    """Meanwhile, the status says why there is none."""
    await harness.protect(cron="* * * * *")
    harness.cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 180)
    assert harness.record().failure.why == "node node2 is down"
    harness.calls.clear()
    harness.cluster.agents[2].connected = True
    await asyncio.sleep(20)
    assert not await harness.troubled()
    assert harness.count(SAVE) <= 2  # the next minute may have begun


@with_target
async def test_a_backup_is_retried_as_soon_as_its_node_is_back(harness: Harness) -> None:
    """Otherwise, the status would go on saying that the node is down."""
    await harness.protect(cron="@daily")
    harness.cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S)
    with pytest.raises(FailedPrecondition, match="node node2 is down"):
        await harness.run()
    assert harness.record().failure.why == "node node2 is down"
    harness.cluster.agents[2].connected = True
    await asyncio.sleep(20)
    assert not await harness.troubled()


@with_target
async def test_a_backup_outlasts_its_client_but_not_its_copy(harness: Harness) -> None:
    """What was read while a restore replaced the copy never becomes the newest backup."""
    await harness.protect()
    client = asyncio.create_task(harness.run())
    await asyncio.sleep(0.5)
    client.cancel()
    await asyncio.sleep(10)
    _, second = harness.repositories[DATA]
    client = asyncio.create_task(harness.run())
    await asyncio.sleep(0.5)
    await harness.cluster.store.update(lambda each: record_restored(each, "shop_data", "node2"), reason="test")
    with pytest.raises(FailedPrecondition, match="replacing its copy"):
        await client
    assert harness.record().last == harness.repositories[DATA][-1] == second


@with_target
async def test_a_replaced_copy_is_not_listed_as_backed_up(harness: Harness) -> None:
    """The backups are of the current copy, so they do not make it safe to remove a diverged one."""
    await harness.protect()
    await harness.cluster.store.update(
        lambda each: record_restored(each, "shop_data", "node1", replaces=["node2"]), reason="test"
    )
    copies = await client(harness.cluster).volumes.recorded()
    assert {each.node_id: bool(each.last_backup_unix_ms) for each in copies} == {"node1": True, "node2": False}


@with_target
async def test_damage_stops_the_retention_until_a_check_finds_none(harness: Harness) -> None:
    """A repository that has vanished is damaged too."""
    await harness.protect()
    del harness.repositories[DATA]
    with pytest.raises(FailedPrecondition, match="missing from the target"):
        await harness.check()
    harness.calls.clear()
    await harness.run()
    assert (await harness.troubled(), harness.count(FORGET)) == ([DATA], 0)
    await harness.check()
    assert not await harness.troubled()


@with_target
async def test_an_image_is_saved_before_its_state_and_forgotten_after_it(harness: Harness) -> None:
    """An image that fails does not hold up the state."""
    await harness.protect()
    await asyncio.sleep(90)
    with (
        patch.object(saver, "local_images", return_value={"old": "web"}) as needed,
        patch.object(ImageCopies, "bring", AsyncMock()),
        patch.object(defaults, "BACKUP_PRUNE_MS", 0),
    ):
        assert await harness.run() == [DATA, "images", "state"]
        needed.return_value = {"new": "web"}
        harness.faults = {BackupCall.STEP_SAVE_IMAGE: "RESOURCE_EXHAUSTED"}
        with pytest.raises(FailedPrecondition, match="web"):
            await harness.run()
        assert await harness.troubled() == ["images"]
        harness.faults = {}
        for _ in range(defaults.BACKUP_KEEP_LAST - 1):
            assert harness.repositories["images"][0].image_ids == ["old"]
            await harness.run()
    assert [backup.image_ids for backup in harness.repositories["images"]] == [["new"]]
    assert not await harness.troubled()


@with_target
async def test_a_team_sees_and_runs_only_its_own_backups(harness: Harness) -> None:
    """The state and the images belong to the administrators."""
    await harness.protect()
    await harness.cluster.set_team("blog")
    bob = Caller(CallerKind.USER, "bob", user_role=UserRole.DEPLOY, team="blog")
    assert not (await call_as(harness.cluster, bob, "ListBackups", ListBackupsRequest())).records
    for repository in (DATA, "state", "images"):
        with pytest.raises(PermissionDenied):
            await call_as(harness.cluster, bob, "ListBackups", ListBackupsRequest(repository=repository))
    for method in ("RunBackups", "CheckBackups"):
        with pytest.raises(PermissionDenied):
            await call_as(harness.cluster, bob, method, BackupSelection(volumes=["shop_data"]))
    harness.calls.clear()
    calling_as(bob)
    await harness.run()
    await harness.check()
    assert not harness.calls


@with_target
async def test_a_damaged_or_deleted_backup_is_not_passed_over_in_silence(harness: Harness) -> None:
    """A volume whose only backup is damaged must not look like one that never had any."""
    await harness.protect()
    await harness.run()
    harness.repositories[DATA].pop()
    harness.warning = "one is damaged"
    with willing_nodes():
        outputs = await transfer_outputs(harness.cluster, VolumeTransfer(kind="KIND_RESTORE", name="shop_data"))
    warnings = [output.warning for output in outputs]
    assert harness.warning in warnings
    assert any("is missing from the target" in each for each in warnings)
    request = ListBackupsRequest(repository=DATA)
    assert (await harness.control.ListBackups(request, None)).warnings == [harness.warning]
    await asyncio.sleep(30)  # the restored volume is backed up at once
    harness.repositories[DATA].clear()
    with pytest.raises(FailedPrecondition, match=harness.warning):
        await harness.control.ListBackups(request, None)


@with_target
async def test_a_check_that_waits_for_a_backup_holds_up_no_other(harness: Harness) -> None:
    """A team or a node can make its backup last for hours."""
    await harness.protect()
    work = harness.control.backups.saver
    async with work._lock_repositories(lambda _: None, DATA), asyncio.timeout(60):
        waiting = asyncio.create_task(work.check(DATA, lambda _: None))
        await asyncio.sleep(1)
        await work.check("state", lambda _: None)
    await waiting


@with_target
async def test_the_state_is_saved_when_a_long_migration_ends(harness: Harness) -> None:
    """A restored cluster would otherwise run it again."""
    spec = database(volume="shop_data", on="node2")
    spec.task.restart.condition = RESTART_CONDITION_ON_FAILURE
    await harness.protect(spec)
    await asyncio.sleep(200)
    before = harness.record("state").last.id
    harness.cluster.agents[2].end_programs(task_states.COMPLETE)
    await asyncio.sleep(70)
    assert harness.record("state").last.id != before


@with_target
async def test_slow_backups_starve_no_others_and_end_only_when_stuck(harness: Harness) -> None:
    """Other nodes get their turn, and the state does not wait for its images."""
    other = database("logs", volume="shop_logs", on="node1")
    await harness.protect(database(volume="shop_data", on="node2"), other)
    harness.control.backups.saver._permits = asyncio.Semaphore(1)
    harness.endless = {DATA: 1, "images": 1}
    harness.calls.clear()
    with (
        patch.multiple(defaults, BACKUP_PERMIT_MS=10_000, BACKUP_STALL_MS=10_000),
        patch.object(saver, "local_images", return_value={"large": "web"}),
        patch.object(ImageCopies, "bring", AsyncMock()),
    ):
        slow = asyncio.create_task(harness.run("shop_data"))
        await asyncio.sleep(1)
        waiting = asyncio.create_task(harness.run("shop_logs"))
        await asyncio.sleep(5)
        assert not harness.count(SAVE, "volumes/shop_logs")
        await asyncio.sleep(40)
        assert harness.count(SAVE, "volumes/shop_logs") == 1
        assert harness.count(BackupCall.STEP_SAVE_STATE, "state") > 1
        assert not await harness.troubled()
        harness.endless = {DATA: 0}
        assert "images" in await waiting
        with pytest.raises(FailedPrecondition, match="stopped making progress"):
            await asyncio.wait_for(slow, 60)


@with_target
async def test_a_slow_backup_does_not_hold_up_another_on_its_node(harness: Harness) -> None:
    """The second backup is complete while the first is still running."""
    await harness.protect(database(volume="shop_data", on="node2"), database("logs", volume="shop_logs", on="node2"))
    harness.endless = {DATA: 1}
    slow = asyncio.create_task(harness.run("shop_data"))
    await asyncio.sleep(1)
    assert "volumes/shop_logs" in await asyncio.wait_for(harness.run("shop_logs"), 30)
    harness.endless = {}
    assert DATA in await slow
    harness.endless = {DATA: 1}
    before = harness.record("volumes/shop_logs").last.id
    both = asyncio.create_task(harness.run("shop_data", "shop_logs"))
    await asyncio.sleep(30)
    assert harness.record("volumes/shop_logs").last.id != before
    harness.endless = {}
    await both


@with_target
async def test_every_retention_comes_with_the_minimum_age(harness: Harness) -> None:
    """That includes the retention of the cluster's state."""
    await harness.protect()
    forgetting = [call for _, call in harness.calls if call.step == FORGET]
    assert {call.repositories[0].name for call in forgetting} == {DATA, "state"}
    assert {call.min_age_ms for call in forgetting} == {7 * 24 * 3_600_000}


@with_target
async def test_read_only_credentials_are_only_enough_during_a_pause(harness: Harness) -> None:
    """Not even --force resumes with them."""
    await harness.protect()
    harness.faults = dict.fromkeys((SAVE, BackupCall.STEP_TEST_WRITING), "PERMISSION_DENIED")
    for command in (harness.set_target, harness.run):
        with pytest.raises(FailedPrecondition, match="mend it"):
            await command()
    assert harness.record().failure.code == "PERMISSION_DENIED"
    await harness.cluster.store.update(lambda each: _set_pause(each, each.now_unix_ms), reason="restore")
    await harness.set_target()
    with pytest.raises(FailedPrecondition, match="orch backup target set"):
        await harness.control.ResumeBackups(ResumeBackupsRequest(force=True), None)


@with_target
async def test_a_resume_waits_until_the_other_cluster_has_missed_a_backup(harness: Harness) -> None:
    """Right after a rehearsal's restore, production has not written anything new."""
    await harness.protect()
    await harness.cluster.store.update(lambda each: _set_pause(each, each.now_unix_ms), reason="restore")
    with pytest.raises(FailedPrecondition, match="may still be running"):
        await harness.control.ResumeBackups(ResumeBackupsRequest(), None)
    assert not harness.count(BackupCall.STEP_TEST_WRITING, "state")
    for state in harness.repositories["state"]:
        state.time_unix_ms -= defaults.BACKUP_SILENCE_MS
    assert (await harness.control.ResumeBackups(ResumeBackupsRequest(), None)).was_paused


@with_target
async def test_a_second_cluster_on_the_target_is_reported_and_stops_the_retention(harness: Harness) -> None:
    """What a failed attempt has left is no sign of one."""
    await harness.protect()
    states = harness.repositories["state"]
    harness.faults = {BackupCall.STEP_SAVE_STATE: "UNAVAILABLE"}
    with pytest.raises(FailedPrecondition):
        await harness.run()
    harness.faults = {}
    for name, troubled in (("ours", []), ("theirs", ["state"])):
        states.append(SavedBackup(id=name, time_unix_ms=states[-1].time_unix_ms + 1))
        await harness.run()
        assert await harness.troubled() == troubled
    assert "another cluster" in harness.record("state").damage.why
    harness.calls.clear()
    await harness.run()
    assert not harness.count(FORGET)
    await harness.check()
    await harness.run()
    assert (await harness.troubled(), harness.count(FORGET)) == ([], 1)


@with_target
async def test_a_command_says_that_it_waits_for_another_backup(harness: Harness) -> None:
    """Just after a deploy, the scheduled backup of its images can take minutes."""

    async def messages() -> str:
        return "".join([each.progress.text async for each in harness.control.RunBackups(BackupSelection(), None)])

    await harness.protect()
    first, second = await asyncio.gather(messages(), messages())
    assert not first
    assert "Waiting for" in second


@with_target
async def test_a_new_volume_does_not_inherit_the_backup_of_a_removed_one(harness: Harness) -> None:
    """Its own is due at once, however the old one was removed. Retention spares the old backups."""
    user, db = client(harness.cluster), database(volume="shop_data", on="node2")
    db.task.container.mounts[0].volume.labels[NAMESPACE_LABEL] = "shop"
    harness.cluster.agents[2].volumes.volumes.add(name="shop_data", labels={NAMESPACE_LABEL: "shop"})
    await harness.protect(db)
    for with_stack in (True, False):
        old = harness.record().last
        await user.stacks.remove("shop", wait=False)
        await asyncio.sleep(20)
        if with_stack:
            assert await user.stacks.remove_volumes("shop", await user.stacks.volumes("shop"))
        else:
            await user.volumes.remove("shop_data")
        await asyncio.sleep(5)
        assert harness.record().last == old
        harness.endless = {DATA: 1}
        await harness.protect(db)
        assert [each.last_backup_unix_ms for each in await user.volumes.list()] == [0]
        harness.endless = {}
        await asyncio.sleep(10)
        assert old.time_unix_ms <= harness.record().kept_until_unix_ms < harness.record().last.time_unix_ms


@with_target
async def test_a_restore_or_an_import_makes_a_backup_due(harness: Harness) -> None:
    """The last backup has the data that was replaced. In recovery mode, the backup waits for `orch backup resume`."""
    await harness.protect(database(volume="shop_data"))
    upload = AsyncMock(read=AsyncMock(return_value=TransferVolumeRequest(input={"end_of_data": True})))

    async def backups_after(kind: VolumeTransfer.Kind.ValueType) -> int:
        request = VolumeTransfer(kind=kind, name="shop_data", force=True)
        with willing_nodes():
            await transfer_outputs(harness.cluster, request, upload)
        await asyncio.sleep(10)
        return harness.count(SAVE)

    assert await backups_after(VolumeTransfer.KIND_IMPORT) == 2
    assert await backups_after(VolumeTransfer.KIND_RESTORE) == 3
    harness.cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    await harness.control.Remove(RemoveRequest(kind=OBJECT_KIND_NODE, reference="node2", force=True), None)
    await asyncio.sleep(10)
    assert await backups_after(VolumeTransfer.KIND_RESTORE) == 4

    await harness.cluster.store.update(lambda each: _set_pause(each, each.now_unix_ms), reason="restore")
    assert await backups_after(VolumeTransfer.KIND_RESTORE) == 4
    await harness.control.ResumeBackups(ResumeBackupsRequest(force=True), None)
    await asyncio.sleep(10)
    assert harness.count(SAVE) == 5


@with_target
async def test_removing_the_target_ends_recovery_mode(harness: Harness) -> None:
    """Otherwise scheduled jobs would stay paused."""
    await harness.set_target()
    await harness.cluster.store.update(lambda each: _set_pause(each, each.now_unix_ms), reason="restore")
    await harness.control.SetBackupTarget(SetBackupTargetRequest(), None)
    assert not (await harness.control.ResumeBackups(ResumeBackupsRequest(), None)).was_paused


@with_target
async def test_a_backup_that_is_still_running_does_not_stop_the_schedule(harness: Harness) -> None:
    """A volume on another node is still saved every minute."""
    other = database("logs", volume="shop_logs", on="node1")
    harness.endless = {DATA: 1}
    await harness.protect(database(volume="shop_data", on="node2"), other, cron="* * * * *")
    harness.calls.clear()
    await asyncio.sleep(120)
    assert (harness.count(SAVE), harness.count(SAVE, "volumes/shop_logs")) == (0, 2)


@with_target
async def test_a_cluster_stops_writing_once_its_replacement_has_resumed_backups(harness: Harness) -> None:
    """This is an old manager that was switched on again. Only a forced resume takes the target back."""
    await harness.protect()
    states = harness.repositories["state"]
    theirs = states[-1].generation + 3_600_000  # Its clock is ahead.
    states.append(SavedBackup(id="restored", time_unix_ms=states[-1].time_unix_ms + 1, generation=theirs))
    await asyncio.sleep(60)
    harness.calls.clear()
    with pytest.raises(FailedPrecondition, match="taken over"):
        await harness.run()
    with pytest.raises(FailedPrecondition, match="--force"):
        await harness.control.ResumeBackups(ResumeBackupsRequest(), None)
    await asyncio.sleep(120)
    assert {call.step for _, call in harness.calls} == {BackupCall.STEP_LIST}
    assert harness.record().failure.code == harness.record("state").failure.code == "TAKEN_OVER"
    await harness.control.ResumeBackups(ResumeBackupsRequest(force=True), None)
    await asyncio.sleep(10)
    assert states[-1].generation == harness.repositories[DATA][-1].generation > theirs
    assert not await harness.troubled()


@with_target
async def test_slow_backups_delay_the_others_on_their_node_only_for_a_while(harness: Harness) -> None:
    """Two of them take all the permits of the node."""
    await harness.protect(*(database(name, volume=f"shop_{name}", on="node2") for name in ("data", "logs", "mail")))
    harness.endless = {DATA: 1, "volumes/shop_logs": 1}
    with patch.object(defaults, "BACKUP_PERMIT_MS", 10_000):
        slow = asyncio.create_task(harness.run("shop_data", "shop_logs"))
        await asyncio.sleep(1)
        assert "volumes/shop_mail" in await asyncio.wait_for(harness.run("shop_mail"), 30)
    harness.endless = {}
    await slow


@with_target
async def test_a_failed_retention_is_not_a_failed_backup(harness: Harness) -> None:
    """The status tells them apart by the code."""
    await harness.protect()
    harness.faults = {FORGET: "FAILED_PRECONDITION"}
    assert DATA in await harness.run()
    assert harness.record().failure.code == "RETENTION"
