"""The leader's part of moves and imports: checks, stopping and restarting tasks, and abandoned locks."""

import asyncio

import pytest

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import CURRENT, STALE, copies_of
from orch_manager.state.volumes.copy_changes import forget, record_created, record_found
from orch_manager.volumes import mounts, placement
from orch_manager.volumes.operations import locks, planning
from orch_manager.volumes.operations.planning import Plan
from orch_proto.control_pb2 import CreateRequest, Spec, VolumeTransfer
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Operation, Service, Task
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, RESTART_CONDITION_NONE
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, PermissionDenied
from support.simulation.cluster import MIB, SimulatedCluster
from support.simulation.operation_harness import manual_operation
from support.simulation.volume_harness import database, deploy, places, simulated, tasks

MOVE = Plan("cannot move", ("data",), "node2", "node1", kind=Operation.KIND_MOVE)


def import_on(node: str, volume: str = "data") -> Plan:
    return Plan("cannot import", (volume,), node, node, kind=Operation.KIND_IMPORT, force=True)


def states(cluster: SimulatedCluster, volume: str = "data") -> dict[str, int]:
    return {copy.node_id: copy.state for copy in copies_of(cluster.store, volume)}


def running(cluster: SimulatedCluster) -> list[tuple[str, str]]:
    found = (task for task in cluster.store.all(Task) if task.status.state == task_states.RUNNING)
    return sorted((task.service_name, task.node_id) for task in found)


async def move(cluster: SimulatedCluster) -> None:
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        await asyncio.sleep(5)
        for step in (locks.prepare_switch, locks.switch):
            await operation.write(step, MOVE)
            await asyncio.sleep(5)


@simulated
async def test_every_kind_of_task_stops_and_follows_the_data(cluster: SimulatedCluster) -> None:
    """That needs no restart policy, uses no attempt and creates no revision."""
    job = database("job")
    job.mode.replicated_job.total_completions = job.mode.replicated_job.max_concurrent = 1
    for spec in (job, service := database("once")):
        spec.ClearField("update")
        spec.task.restart.condition = RESTART_CONDITION_NONE
        await cluster.manager.control.objects.create(CreateRequest(spec=Spec(service=spec)))
    await asyncio.sleep(5)
    names = sorted(["shop_db", *(spec.annotations.name for spec in (job, service))])
    assert running(cluster) == [(name, "node2") for name in names]
    versions = [each.spec_version for each in cluster.store.all(Service)]
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        await asyncio.sleep(600)
        assert not running(cluster)
        assert "is being moved" in tasks(cluster)[0].status.message
        await operation.write(locks.prepare_switch, MOVE)
        await operation.write(locks.switch, MOVE)
    await asyncio.sleep(5)
    assert running(cluster) == [(name, "node1") for name in names]
    assert states(cluster) == {"node1": CURRENT, "node2": STALE}
    assert versions == [each.spec_version for each in cluster.store.all(Service)]
    assert not any(task.restart_count for task in cluster.store.all(Task))


@simulated
async def test_a_failed_move_gives_the_copy_back(cluster: SimulatedCluster) -> None:
    """What the target may have received by then is stale, and a second move has to wait for the first."""
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        with pytest.raises(FailedPrecondition, match="is moving data"):
            await manual_operation(cluster, "data").__aenter__()
        await operation.write(locks.prepare_switch, MOVE)
    await cluster.converge(within_s=5)
    assert places(cluster) == ["node2"]
    assert states(cluster) == {"node1": STALE, "node2": CURRENT}


@simulated
async def test_a_new_leader_releases_the_locks_of_the_old_one(cluster: SimulatedCluster) -> None:
    """The tasks start again without a command, an unfinished import leaves no record, and a late switch fails."""
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        await operation.take(import_on("node0", "new"))
        await cluster.stop()
        await cluster.start()
        await cluster.converge(within_s=10)
        with pytest.raises(FailedPrecondition, match="the leader has changed"):
            await operation.write(locks.switch, MOVE)
    assert places(cluster) == ["node2"]
    assert not states(cluster, "new")


@simulated
async def test_an_import_is_refused_if_the_data_has_left_during_the_upload(cluster: SimulatedCluster) -> None:
    """It would otherwise succeed with a copy that nothing uses. The same holds if the volume was new."""
    await move(cluster)
    for node in ("node2", "node0"):
        async with manual_operation(cluster, "data") as operation:
            with pytest.raises(FailedPrecondition, match="repeat the command"):
                await operation.take(import_on(node))


@simulated
async def test_the_disk_of_a_current_copy_does_not_call_it_stale(cluster: SimulatedCluster) -> None:
    """Such a note would cost the tasks their data when the host joins again as a new node."""
    old, new = (cluster.agents[number].volumes.volumes.add(name="data") for number in (2, 1))
    await move(cluster)
    assert (old.stale_below, new.stale_below) == (1, 0)
    await cluster.store.update(lambda tx: forget(tx, "node1", ["data"]), reason="remove")
    await cluster.store.update(lambda tx: record_created(tx, "data", "node2", has_data=True), reason="create")
    await asyncio.sleep(5)
    assert not old.stale_below


@simulated
async def test_a_task_that_may_run_anywhere_follows_a_move(cluster: SimulatedCluster) -> None:
    """`x-orch.volume: any` does not undo what the user has asked for, whether the move succeeds or fails."""
    spec = database()
    spec.task.placement.ignore_volume_location = True
    await deploy(cluster, spec)
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        await asyncio.sleep(5)
    await asyncio.sleep(5)
    assert running(cluster) == [("shop_db", "node2")]
    await move(cluster)
    assert running(cluster) == [("shop_db", "node1")]


@simulated
async def test_a_move_lets_a_polling_proxy_notice(cluster: SimulatedCluster) -> None:
    """As in an update, the task keeps serving only if the proxy has another one to turn to."""
    spec = database(replicas=2)
    spec.annotations.labels["traefik.enable"] = "true"
    await deploy(cluster, spec)
    assert places(cluster) == ["node2", "node0"]
    async with manual_operation(cluster, "data") as operation:
        for node, awaits_proxy in (("node2", True), ("node0", False)):
            ((old, _),) = await operation.take(import_on(node))
            assert (cluster.store.get(Task, old.id) or old).awaits_proxy == awaits_proxy


@simulated
async def test_the_tasks_must_fit_on_the_target(cluster: SimulatedCluster) -> None:
    """Constraints count even while the service is scaled to 0, and reservations while it runs."""
    await deploy(cluster, database(replicas=0, on="node2"))
    with pytest.raises(FailedPrecondition, match=r"shop_db cannot run on node1.*node.id==node2"):
        planning.check_target(cluster.store, MOVE)
    large, other = database(), database("other", volume="other", on="node1")
    for spec in (large, other):
        spec.task.resources.reservations.memory_bytes = 600 * MIB
    await deploy(cluster, large, other)
    with pytest.raises(FailedPrecondition, match="insufficient memory"):
        planning.check_target(cluster.store, MOVE)
    assert placement.suitable_targets(cluster.store, "cannot move", ["data"], "node2") == ["node0"]


@simulated
async def test_advice_quotes_a_constraint_for_the_shell(cluster: SimulatedCluster) -> None:
    """A team writes the constraint, and an administrator pastes the command."""
    spec = database(replicas=0)
    spec.task.placement.constraints.append("node.labels.disk==$(id)")
    await deploy(cluster, spec)
    with pytest.raises(FailedPrecondition) as refusal:
        planning.check_target(cluster.store, MOVE)
    assert "--label-add 'disk=$(id)' node1" in refusal.value.advice


@simulated
async def test_the_volumes_of_one_task_move_together(cluster: SimulatedCluster) -> None:
    """That includes those of the other services that mount these volumes, but not the copies of a global service."""
    both, archiver, agent = database(), database("archiver", volume="wal"), database("agent", volume="state")
    both.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="wal", target="/wal")
    archiver.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="old", target="/old")
    getattr(agent.mode, "global").SetInParent()
    await deploy(cluster, both)
    await deploy(cluster, both, archiver, agent)
    assert mounts.volumes_to_move(cluster.store, "data", "node2") == ("data", "old", "wal")
    assert mounts.movable_volumes(cluster.store, "node2") == ["data", "old", "wal"]


@simulated
async def test_a_team_member_reaches_only_the_teams_volumes(cluster: SimulatedCluster) -> None:
    """Nor does a transfer of one stop an administrator's task that uses it."""
    await cluster.set_team("data")
    team_member = Caller(CallerKind.USER, "dave", "cluster", UserRole.DEPLOY, "data")
    planning.check_access(cluster.store, team_member, VolumeTransfer.KIND_EXPORT, ["data"], "node2")
    for verb, volume in (("import", "data"), ("move", "data"), ("import", "other"), ("export", "other")):
        with pytest.raises(PermissionDenied, match="does not belong to team data"):
            planning.check_access(
                cluster.store, team_member, VolumeTransfer.Kind.Value(f"KIND_{verb.upper()}"), [volume], "node2"
            )


@simulated
async def test_a_node_cannot_attract_the_backup_of_a_service_that_excludes_it(cluster: SimulatedCluster) -> None:
    """It only has to report a copy. An import goes there only if the user names the node."""
    await cluster.store.update(lambda write: record_found(write, "node1", LocalVolume(name="vault")), reason="test")
    await deploy(cluster, database(replicas=0), database("vault", volume="vault", replicas=0, on="node0"))
    request = VolumeTransfer(kind=VolumeTransfer.KIND_IMPORT, name="vault")
    with pytest.raises(FailedPrecondition, match="where shop_vault may not run"):
        await cluster.manager.control.transfers.preview(request)
    request.target = "node1"
    assert (await cluster.manager.control.transfers.preview(request)).volumes[0].target == "node1"


@simulated
async def test_the_search_for_companions_ends_at_what_a_node_can_move(cluster: SimulatedCluster) -> None:
    """Its cost would otherwise grow with the square of the mounts, in a thread that nobody can cancel."""
    many = database()
    for number in range(20):
        many.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=f"part{number}", target=f"/part{number}")
    await deploy(cluster, many)
    with pytest.raises(FailedPrecondition, match="more than 16 volumes"):
        mounts.volumes_to_move(cluster.store, "data", "node2")
