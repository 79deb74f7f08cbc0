"""A copy that may have the newest data is deleted only by a command that names it."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from orch_manager.state.volumes.copies import CURRENT, DIVERGED, ORPHANED, STALE
from orch_manager.state.volumes.copy_changes import forget
from orch_manager.volumes import placement
from orch_model.events import describe_event
from orch_proto import control_pb2 as control
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import NodeCall
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OBJECT_KIND_NODE, OBJECT_KIND_VOLUME
from orch_rpc.errors import FailedPrecondition
from support.simulation.backup_harness import willing_nodes
from support.simulation.client_harness import client
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import DOWN_S
from support.simulation.operation_harness import transfer_outputs
from support.simulation.volume_harness import copies, database, deploy, places, set_node2, simulated, tasks

pytestmark = pytest.mark.slow

IMPORT, MOVE = VolumeTransfer.KIND_IMPORT, VolumeTransfer.KIND_MOVE
REMOVAL = "orch volume rm --node node2 data"


async def transfer(
    cluster: SimulatedCluster, kind: Any, target: str, *, name: str = "data", source: str = "", force: bool = True
) -> str:
    """Runs a move or an import, by default with --force. Returns everything that the client is told."""
    request = VolumeTransfer(kind=kind, name=name, source=source, target=target, force=force)
    with willing_nodes(is_empty=False):  # so that only the leader protects a copy
        return "".join(map(str, await transfer_outputs(cluster, request, AsyncMock())))


async def call_node2(cluster: SimulatedCluster, **call: Any) -> NodeCall:
    """Returns the call as the node has got it."""
    request = control.CallNodesRequest(node="node2", call=NodeCall(**call))
    await cluster.manager.control.CallNodes(request, None)
    return request.call


def state(cluster: SimulatedCluster, node: str = "node2", volume: str = "data") -> int:
    return copies(cluster, volume)[node][0]


def global_service() -> ServiceSpec:
    spec = database("agent")
    getattr(spec.mode, "global").SetInParent()
    return spec


async def diverge(cluster: SimulatedCluster) -> None:
    """Imports a backup on node1 while node2 is away."""
    cluster.agents[2].volumes.volumes.add(name="data")
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    await transfer(cluster, IMPORT, "node1")
    cluster.agents[2].connected = True
    await asyncio.sleep(70)


async def assert_kept(cluster: SimulatedCluster) -> None:
    """Removes the stack, and tries everything that could delete the copy on node2."""
    await cluster.manager.control.RemoveStack(control.RemoveStackRequest(name="shop"), None)
    await asyncio.sleep(30)
    for kind in (MOVE, IMPORT):
        with pytest.raises(FailedPrecondition, match=REMOVAL):
            await transfer(cluster, kind, "node2")
    with pytest.raises(FailedPrecondition, match=REMOVAL):
        await call_node2(cluster, volume_remove={"name": "data"})
    assert "data" in (await call_node2(cluster, volume_prune={"all": True})).volume_prune.keep


async def assert_removable(cluster: SimulatedCluster) -> None:
    await call_node2(cluster, volume_remove={"name": "data", "names_copy": True})
    assert "node2" not in copies(cluster)


@simulated
async def test_the_copy_of_a_returned_node_is_kept_and_reported(cluster: SimulatedCluster) -> None:
    """A drain does not choose its node either."""
    await diverge(cluster)
    await assert_kept(cluster)
    info = await cluster.manager.control.cluster.leader_view()
    assert [(copy.id, copy.state) for copy in info.unusable_copies] == [("node2/data", DIVERGED)]
    assert placement.suitable_targets(cluster.store, "cannot move", ["data"], "node1") == ["node0"]
    await assert_removable(cluster)


@simulated
async def test_nothing_uses_a_diverged_copy_while_another_is_current(cluster: SimulatedCluster) -> None:
    """That includes tasks that may run anywhere. Once the other is removed, the user can return to it."""
    await diverge(cluster)
    assert not cluster.agents[2].running()
    with pytest.raises(FailedPrecondition, match="no current copy"):
        await transfer(cluster, MOVE, "node0", source="node2")
    with pytest.raises(FailedPrecondition, match="diverged"):
        await call_node2(cluster, volume_create={"name": "data", "has_data": True})
    anywhere = database(replicas=3)
    anywhere.task.placement.ignore_volume_location = True
    await deploy(cluster, anywhere)
    assert "node2" not in places(cluster)
    await deploy(cluster, database(replicas=0))
    await cluster.store.update(lambda tx: forget(tx, "node0", ["data"]), reason="remove")
    await cluster.store.update(lambda tx: forget(tx, "node1", ["data"]), reason="remove")
    await call_node2(cluster, volume_create={"name": "data", "has_data": True})
    await deploy(cluster, database())
    (disk,) = cluster.agents[2].volumes.volumes
    assert (places(cluster), disk.stale_below, disk.is_kept) == (["node2"], 0, False)


@simulated
async def test_an_orphaned_copy_is_kept(cluster: SimulatedCluster) -> None:
    """Its node learns that too, because a worker removes volumes without a manager."""
    disk = cluster.agents[2].volumes.volumes.add(name="data")
    await set_node2(cluster, "DRAIN", force=True)
    await set_node2(cluster, "ACTIVE")
    await assert_kept(cluster)
    assert (state(cluster), disk.is_kept) == (ORPHANED, True)
    await assert_removable(cluster)


@simulated
async def test_no_task_takes_over_an_orphaned_copy(cluster: SimulatedCluster) -> None:
    """A backup agent on every node would otherwise end the warning and the protection. The user can release it."""
    await set_node2(cluster, "DRAIN", force=True)
    await set_node2(cluster, "ACTIVE")
    anywhere = database("cache", 3)
    anywhere.task.placement.ignore_volume_location = True
    await cluster.apply(stack(database(), global_service(), anywhere))
    await asyncio.sleep(10)
    assert (state(cluster), cluster.agents[2].running()) == (ORPHANED, [])
    (waiting,) = (task for task in tasks(cluster, "agent") if task.node_id == "node2")
    assert "orch volume create --node node2 data" in str(waiting.status)
    await call_node2(cluster, volume_create={"name": "data", "has_data": True})
    await cluster.converge()
    assert len(cluster.agents[2].running()) == 1


@simulated
async def test_a_global_task_continues_with_the_copy_of_a_host_that_joins_again(cluster: SimulatedCluster) -> None:
    """The copies of the service's other tasks have not taken its place."""
    spec = global_service()
    spec.task.container.mounts[0].source = "own"
    spec.task.placement.constraints.append("node.id!=node1")
    await cluster.apply(stack(spec))
    await asyncio.sleep(10)
    assert sorted(copies(cluster, "own")) == ["node0", "node2"]
    disk = cluster.agents[1].volumes.volumes.add(name="own", is_kept=True)
    await restart_leader(cluster)
    assert (state(cluster, "node1", "own"), disk.is_kept) == (CURRENT, False)
    spec.task.ClearField("placement")
    await deploy(cluster, spec)
    assert len(cluster.agents[1].running()) == 1


@pytest.mark.parametrize("is_imported", [True, False])
def test_a_host_joins_again_while_only_a_global_service_runs(*, is_imported: bool) -> None:
    """The service that is scaled to 0 would later start on any of the copies, without a warning."""

    async def scenario(cluster: SimulatedCluster) -> None:
        agent, idle = global_service(), database("idle", 0)
        agent.task.placement.constraints.append("node.id==node0")
        for spec in (agent, idle):
            spec.task.container.mounts[0].source = "own"
        await cluster.apply(stack(agent, idle))
        await asyncio.sleep(10)
        if is_imported:
            await transfer(cluster, IMPORT, "node0", name="own")
        cluster.agents[1].volumes.volumes.add(name="own", is_kept=True)
        await restart_leader(cluster)
        assert state(cluster, "node1", "own") == (DIVERGED if is_imported else ORPHANED)

    simulated(scenario)()


@pytest.mark.parametrize("is_global", [True, False])
def test_two_hosts_join_again_before_a_task_starts(*, is_global: bool) -> None:
    """Each task of a global service has its own data. For any other service, the user has to choose a copy."""

    async def scenario(cluster: SimulatedCluster) -> None:
        spec = global_service() if is_global else database("agent")
        spec.task.container.mounts[0].source = "own"
        spec.task.placement.constraints.append("node.labels.ready==yes")
        await cluster.apply(stack(spec))
        for agent in cluster.agents[:2]:
            agent.volumes.volumes.add(name="own", is_kept=True)
        await restart_leader(cluster)
        states = {state(cluster, node, "own") for node in ("node0", "node1")}
        assert states == ({CURRENT} if is_global else {CURRENT, ORPHANED})

    simulated(scenario)()


@pytest.mark.parametrize(("note", "expected"), [(1, DIVERGED), (0, ORPHANED)])
def test_a_copy_without_a_record_is_kept(note: int, expected: int) -> None:
    """That holds before the leader has recorded it, and whether or not the node knows that it was replaced."""

    async def scenario(cluster: SimulatedCluster) -> None:
        await diverge(cluster)
        cluster.agents[2].volumes.Clear()
        await cluster.store.update(lambda tx: forget(tx, "node2", ["data"]), reason="remove node")
        await asyncio.sleep(5)
        cluster.agents[2].volumes.volumes.add(name="data", stale_below=note)
        await assert_kept(cluster)
        await restart_leader(cluster)
        assert state(cluster) == expected
        await assert_removable(cluster)

    simulated(scenario)()


@simulated
async def test_a_copy_that_was_replaced_after_the_managers_backup_is_kept(cluster: SimulatedCluster) -> None:
    """The record calls it current. It must not be moved over its successor either."""
    cluster.agents[2].volumes.volumes.add(name="data", stale_below=1)
    with pytest.raises(FailedPrecondition, match="no current copy"):
        await transfer(cluster, MOVE, "node1")
    for attempt in (transfer(cluster, IMPORT, "node2"), call_node2(cluster, volume_remove={"name": "data"})):
        with pytest.raises(FailedPrecondition, match=REMOVAL):
            await attempt


@simulated
async def test_a_stale_copy_is_kept_once_its_successor_is_lost(cluster: SimulatedCluster) -> None:
    """It is then all that remains of the data."""
    await transfer(cluster, MOVE, "node1")
    assert state(cluster) == STALE
    cluster.agents[1].connected = False
    await cluster.manager.control.objects.remove(
        control.RemoveRequest(kind=OBJECT_KIND_NODE, reference="node1", force=True)
    )
    await asyncio.sleep(5)
    with pytest.raises(FailedPrecondition, match="lost with node1"):
        await transfer(cluster, MOVE, "node0")
    await client(cluster).volumes.remove("data")
    await asyncio.sleep(5)
    await assert_kept(cluster)
    await assert_removable(cluster)


@simulated
async def test_an_unused_copy_diverges_only_if_it_has_files(cluster: SimulatedCluster) -> None:
    """Somebody may have filled it on the host."""
    for name, expected in (("empty", STALE), ("filled", DIVERGED)):
        await call_node2(cluster, volume_create={"name": name})
        cluster.agents[2].volumes.volumes.add(name=name, is_empty=name == "empty")
        await transfer(cluster, IMPORT, "node1", name=name)
        assert (state(cluster, "node2", name), state(cluster, "node1", name)) == (expected, CURRENT)


@simulated
async def test_moves_and_imports_are_events(cluster: SimulatedCluster) -> None:
    """They are more than details."""
    for kind, target in ((MOVE, "node1"), (IMPORT, "node1"), (IMPORT, "node2")):
        await transfer(cluster, kind, target)
    events = cluster.manager.control.events.events(control.EventsRequest(min_level=control.EVENT_LEVEL_CHANGE))
    assert [describe_event(event) async for event in events if event.kind == OBJECT_KIND_VOLUME] == [
        "moved by local: from node2 to node1",
        "imported by local: to node1",
        "imported by local: to node2",
        "was marked as diverged by local: its copy on node1 may have data that no other has",
    ]


async def restart_leader(cluster: SimulatedCluster) -> None:
    """Makes the leader look at every disk."""
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(5)


@simulated
async def test_a_restored_manager_reports_both_copies(cluster: SimulatedCluster) -> None:
    """Its backup is older than the import. The user can choose either copy, including the replaced one."""
    disk = cluster.agents[2].volumes.volumes.add(name="data", stale_below=3)
    cluster.agents[1].volumes.volumes.add(name="data")
    await restart_leader(cluster)
    info = await cluster.manager.control.cluster.leader_view()
    assert {copy.node_id: copy.state for copy in info.unusable_copies} == {"node1": ORPHANED, "node2": DIVERGED}
    assert list(info.volumes_without_usable_copy) == ["data"]
    await call_node2(cluster, volume_create={"name": "data", "has_data": True})
    await asyncio.sleep(5)
    info = await cluster.manager.control.cluster.leader_view()
    assert [copy.node_id for copy in info.unusable_copies] == ["node1"]
    assert (disk.stale_below, disk.is_kept, list(info.volumes_without_usable_copy)) == (0, False, [])


@pytest.mark.parametrize("is_imported", [True, False])
def test_the_copy_of_a_host_that_joins_again_has_diverged_from_an_import(*, is_imported: bool) -> None:
    """Without an import, it is orphaned. A volume that no other node has is simply used."""

    async def scenario(cluster: SimulatedCluster) -> None:
        if is_imported:
            await transfer(cluster, IMPORT, "node2")
        cluster.agents[1].volumes.volumes.add(name="data", is_kept=True)
        sole = cluster.agents[1].volumes.volumes.add(name="sole", is_kept=True)
        await restart_leader(cluster)
        await cluster.apply(stack(database(), global_service()))
        await asyncio.sleep(10)
        assert state(cluster, "node1") == (DIVERGED if is_imported else ORPHANED)
        assert not cluster.agents[1].running()
        assert (state(cluster, "node1", "sole"), sole.is_kept) == (CURRENT, False)

    simulated(scenario)()


@pytest.mark.parametrize(("name", "replicas"), [("data", 1), ("side", 1), ("data", 0)])
def test_the_volumes_of_a_pod_move_together(name: str, replicas: int) -> None:
    """The target must be eligible for all members, also one without a volume."""

    async def scenario(cluster: SimulatedCluster) -> None:
        def pod(count: int) -> list[ServiceSpec]:
            members = [database(replicas=count), database("side", count, volume="side"), service("plain", count)]
            for sidecar in members[1:]:
                sidecar.task.container.namespaces.network = "service:shop_db"
                sidecar.task.ClearField("networks")
            members[2].task.placement.constraints.append("node.id!=node0")
            return members

        await deploy(cluster, *pod(1))
        await deploy(cluster, *pod(replicas))
        with pytest.raises(FailedPrecondition, match="shop_plain cannot run on node0"):
            await transfer(cluster, MOVE, "node0", name=name)
        await transfer(cluster, MOVE, "node1", name=name)
        await deploy(cluster, *pod(1))
        assert [places(cluster, each) for each in ("db", "side", "plain")] == [["node1"]] * 3

    simulated(scenario)()


@pytest.mark.parametrize("target", ["vpn", "proxy"])
def test_a_pod_follows_the_volume_of_its_sidecar(target: str) -> None:
    """The move does not stop the other members, which have no volume.

    It returns when the task that mounts the volume runs again.
    """

    async def scenario(cluster: SimulatedCluster) -> None:
        sidecars = [service("proxy", 1), database()]
        for sidecar, name in zip(sidecars, ("vpn", target), strict=True):
            sidecar.task.container.namespaces.network = f"service:shop_{name}"
            sidecar.task.ClearField("networks")
        await deploy(cluster, service("vpn", 1), *sidecars)
        await transfer(cluster, MOVE, "node1")
        assert {task.id for task in tasks(cluster)}.intersection(cluster.agents[1].running())
        await cluster.converge()
        assert len(cluster.agents[1].running()) == 3
        assert places(cluster) == places(cluster, "vpn") == ["node1"]

    simulated(scenario)()


@simulated
async def test_an_import_on_another_node_needs_force_to_replace_the_data(cluster: SimulatedCluster) -> None:
    """The error names the node whose data would go out of use."""
    with pytest.raises(FailedPrecondition, match=r"(?s)node2.*--force"):
        await transfer(cluster, IMPORT, "node1", force=False)
    assert set(copies(cluster)) == {"node2"}


@simulated
async def test_a_move_can_be_repeated_but_never_starts_from_a_stale_copy(cluster: SimulatedCluster) -> None:
    """A client repeats a move whose outcome it has not learned."""
    await transfer(cluster, MOVE, "node1", source="node2")
    assert "already on node1" in await transfer(cluster, MOVE, "node1", source="node2")
    with pytest.raises(FailedPrecondition, match="no current copy"):
        await transfer(cluster, MOVE, "node0", source="node2")
    assert (state(cluster, "node1"), state(cluster, "node2")) == (CURRENT, STALE)


@simulated
async def test_a_move_says_that_it_replaces_a_stale_copy(cluster: SimulatedCluster) -> None:
    """Moving a volume back needs no --force, although the node still has the old files."""
    await transfer(cluster, MOVE, "node1")
    cluster.agents[2].volumes.volumes.add(name="data", stale_below=1)
    assert "copy of data on node2 is replaced" in await transfer(cluster, MOVE, "node2", force=False)
