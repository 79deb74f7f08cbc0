"""A volume gets a backup only if that can work, and never loses it in silence."""

import asyncio
from functools import partial

import pytest

from orch_manager.state.volumes.backups import policy_of
from orch_manager.state.volumes.copy_changes import record_created
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_proto.backups_pb2 import BackupPolicy, BackupSettings, SetBackupTargetRequest
from orch_proto.control_pb2 import CallNodesRequest
from orch_proto.objects_pb2 import Volume
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError, PermissionDenied
from support.simulation.cluster import SimulatedCluster, stack
from support.simulation.team_harness import TEAM_MEMBER, TeamCluster, call_as, with_teams
from support.simulation.volume_harness import database, simulated

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("volumes are backed up")]
ADMIN = Caller(CallerKind.USER, "alice", user_role=UserRole.ADMIN)
SLOTS = "shop_data-{{.Task.Slot}}"


def shop(cron: str = "@daily", volume: str = "shop_data", replicas: int = 1) -> StackSpec:
    spec = stack(database(volume=volume, replicas=replicas))
    if cron or volume != SLOTS:
        spec.volumes.add(annotations={"name": volume}, backup={"cron": cron} if cron else None)
    return spec


def labelled(text: str, volume: str = "shop_data") -> ServiceSpec:
    spec = database(volume=volume)
    spec.task.ClearField("networks")
    spec.task.container.mounts[0].volume.labels["orch.backup"] = text
    return spec


def cron_of(cluster: TeamCluster, volume: str = "shop_data") -> str:
    return (policy_of(cluster.store, volume) or BackupPolicy()).cron


async def set_target(cluster: SimulatedCluster) -> None:
    """Backups are paused, because these nodes have no restic."""

    def write(transaction: Transaction) -> None:
        transaction.create(BackupSettings(id="settings", target={"url": "/backups"}, recovery_key="key"))
        paused = copy_of(cluster_of(transaction))
        paused.recovery_mode_since_unix_ms = 1
        transaction.update(paused)

    await cluster.store.update(write, reason="set the target")


async def deploy(cluster: TeamCluster, spec: StackSpec, **fields: object) -> str:
    response = await cluster.deploy(TEAM_MEMBER, spec, **fields)
    await asyncio.sleep(15)
    return " ".join(response.warnings)


@with_teams
async def test_a_backup_needs_a_target_and_one_local_copy(cluster: TeamCluster) -> None:
    """The order in which the policy and the services that mount the volume arrive does not matter."""
    with pytest.raises(FailedPrecondition, match="no backup target"):
        await deploy(cluster, shop())
    with pytest.raises(FailedPrecondition, match="no backup target"):
        await cluster.create(TEAM_MEMBER, service=labelled("@daily"))
    with pytest.raises(FailedPrecondition, match="no backup target"):
        await cluster.create(TEAM_MEMBER, volume=shop().volumes[0])
    assert not cluster.store.all(Volume)
    await set_target(cluster)
    roaming = shop("")
    roaming.services[0].task.placement.ignore_volume_location = True
    await deploy(cluster, roaming)
    roaming.volumes[0].backup.cron = "@daily"
    with pytest.raises(FailedPrecondition, match="volume: any"):
        await deploy(cluster, roaming)
    await deploy(cluster, shop(""))
    await deploy(cluster, shop())
    everywhere = database("agent", volume="shop_data")
    getattr(everywhere.mode, "global").SetInParent()
    with pytest.raises(FailedPrecondition, match="shop_agent is global"):
        await cluster.create(TEAM_MEMBER, service=everywhere)


@simulated
async def test_separate_copies_get_no_backup(cluster: SimulatedCluster) -> None:
    """It would contain only one of them."""
    await set_target(cluster)
    second = {"name": "data", "has_data": True, "labels": {"orch.backup": "@daily"}}
    with pytest.raises(FailedPrecondition, match="one current copy"):
        await call_as(cluster, ADMIN, "CallNodes", CallNodesRequest(node="node1", call={"volume_create": second}))
    await cluster.store.update(partial(record_created, volume="data", node_id="node1", has_data=True), reason="copy")
    with pytest.raises(FailedPrecondition, match="separate copies"):
        await cluster.apply(shop(volume="data"))


@with_teams
async def test_only_a_deploy_ends_a_backup_and_it_warns(cluster: TeamCluster) -> None:
    """A rollback keeps the policy, and no change of it restarts a task."""
    await set_target(cluster)
    await deploy(cluster, shop(""))
    task_id = cluster.task("shop_db").id
    await deploy(cluster, shop())
    assert "keeps its present" in await deploy(cluster, StackSpec(name="shop"), rollback={"to_release": 1})
    assert cron_of(cluster) == "@daily"
    assert "no longer backed up" in await deploy(cluster, shop(""))
    assert (cron_of(cluster), cluster.task("shop_db").id) == ("", task_id)


@with_teams
async def test_each_slot_has_the_policy_until_its_volumes_are_gone(cluster: TeamCluster) -> None:
    """The data of a removed stack keeps its backups."""
    await set_target(cluster)
    await deploy(cluster, shop(volume=SLOTS, replicas=2))
    assert [cron_of(cluster, f"shop_data-{end}") for end in ("1", "12", "x", "1-old")] == ["@daily", "@daily", "", ""]
    assert "no longer backed up" in await deploy(cluster, shop("", SLOTS, 2))
    assert not cron_of(cluster, "shop_data-1")
    await deploy(cluster, shop(volume=SLOTS, replicas=2))
    await cluster.remove("shop")
    await asyncio.sleep(30)
    for name in ("shop_data-1", "shop_data-2"):
        assert cron_of(cluster, name) == "@daily"
        await cluster.call(ADMIN, "CallNodes", CallNodesRequest(call={"volume_remove": {"name": name}}))
    assert not cluster.store.all(Volume)


@with_teams
async def test_the_label_sets_the_policy_without_a_restart(cluster: TeamCluster) -> None:
    """An update that sends the stored spec back keeps it."""
    await set_target(cluster)
    await cluster.create(TEAM_MEMBER, service=labelled("@daily"))
    stored = cluster.stored("shop_db")
    for spec, cron in ((stored, "@daily"), (labelled("@hourly"), "@hourly"), (labelled("off"), "")):
        await cluster.update(TEAM_MEMBER, "shop_db", spec={"service": spec})
        assert (cron_of(cluster), cluster.stored("shop_db")) == (cron, stored)
    for wrong in (labelled("often"), labelled("@daily,kep=1"), labelled("@daily", "")):
        with pytest.raises(InvalidArgument):
            await cluster.update(TEAM_MEMBER, "shop_db", spec={"service": wrong})


@with_teams
async def test_a_team_cannot_end_the_backups_of_another(cluster: TeamCluster) -> None:
    """Neither a mount nor `volume create` does that."""

    def creation(text: str) -> CallNodesRequest:
        return CallNodesRequest(call={"volume_create": {"name": "blog_data", "labels": {"orch.backup": text}}})

    await set_target(cluster)
    await cluster.call(ADMIN, "CallNodes", creation("@daily"))
    with pytest.raises(PermissionDenied):
        await cluster.call(TEAM_MEMBER, "CallNodes", creation("off"))
    with pytest.raises(OrchError, match="volume blog_data"):
        await cluster.create(TEAM_MEMBER, service=labelled("off", "blog_data"))
    assert cron_of(cluster, "blog_data") == "@daily"


@with_teams
async def test_a_volume_that_is_gone_does_not_need_the_target(cluster: TeamCluster) -> None:
    """Its record stays with the stack, where no command reaches it."""
    await set_target(cluster)
    await deploy(cluster, shop())
    await deploy(cluster, shop("", "shop_other"))
    with pytest.raises(FailedPrecondition, match="shop_data"):
        await cluster.call(ADMIN, "SetBackupTarget", SetBackupTargetRequest())
    await cluster.call(ADMIN, "CallNodes", CallNodesRequest(call={"volume_remove": {"name": "shop_data"}}))
    await cluster.call(ADMIN, "SetBackupTarget", SetBackupTargetRequest())
    with pytest.raises(FailedPrecondition, match="no backup target"):
        await deploy(cluster, shop())
