"""Tasks stay with the data of their named local volumes: a whole manager in virtual time."""

import asyncio

import pytest

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import CURRENT, ORPHANED, STALE, stays_with_volumes
from orch_manager.state.volumes.copy_changes import lock, record_restored
from orch_manager.store.transaction import Transaction
from orch_model.services.vacancies import is_unplaced
from orch_proto.control_pb2 import ApplyStackRequest, RemoveRequest, Spec, UpdateRequest
from orch_proto.objects_pb2 import Cluster, Node, Task, VolumeLock
from orch_proto.specs_pb2 import NODE_ROLE_WORKER, NodeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, OBJECT_KIND_NODE, PUBLISH_MODE_HOST
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import SimulatedCluster, stack
from support.simulation.node_harness import DOWN_S
from support.simulation.volume_harness import copies, database, deploy, places, set_node2, simulated, tasks

pytestmark = pytest.mark.slow


@simulated
async def test_a_drain_needs_force(cluster: SimulatedCluster) -> None:
    """A drain names the service. After a forced drain, the slot stays with its new data."""
    with pytest.raises(FailedPrecondition, match=r"shop_db \(volume data\)"):
        await set_node2(cluster, "DRAIN")
    assert "leaves its data behind" in (await set_node2(cluster, "DRAIN", force=True))[0]
    await set_node2(cluster, "ACTIVE")
    assert places(cluster) == ["node0"]
    assert copies(cluster) == {"node0": (CURRENT, ["shop_db.1"]), "node2": (ORPHANED, [])}


@simulated
async def test_a_stopped_service_waits_for_its_drained_node(cluster: SimulatedCluster) -> None:
    """A service that is scaled to 0 does not block a drain, and keeps its copy."""
    await deploy(cluster, database(replicas=0))
    await set_node2(cluster, "DRAIN")
    await cluster.scale("shop_db", 1)
    await asyncio.sleep(1)
    assert "which is drained" in tasks(cluster)[0].status.message
    await set_node2(cluster, "ACTIVE")
    assert places(cluster) == ["node2"]


@simulated
async def test_a_task_waits_for_its_unhealthy_node(cluster: SimulatedCluster) -> None:
    """The task quotes what the node reports."""

    def fill_disk(transaction: Transaction) -> None:
        node = transaction.edit(Node, "node2")
        node.description.problems.append("/data is full")
        transaction.update(node)

    await deploy(cluster, database(replicas=0))
    await cluster.store.update(fill_disk, reason="test")
    await cluster.scale("shop_db", 1)
    await asyncio.sleep(1)
    assert "on node2, which is unhealthy (/data is full); to move" in tasks(cluster)[0].status.message


@simulated
async def test_a_task_waits_for_its_node(cluster: SimulatedCluster) -> None:
    """The task says why it waits, and a new revision is not assigned while the old one runs on the returning node."""
    old = tasks(cluster)[0].id
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    assert "volume data on node2, which is down" in tasks(cluster)[0].status.message
    spec = database()
    spec.task.container.env.append("VERSION=2")
    await cluster.apply(stack(spec))
    await asyncio.sleep(5)
    cluster.agents[2].connected = True
    async with asyncio.timeout(60):
        while places(cluster) != ["node2"]:  # noqa: ASYNC110 - polls in virtual time
            await asyncio.sleep(0.001)
    assert old not in cluster.agents[2].running()
    await cluster.converge()


async def remove_node2(cluster: SimulatedCluster, **options: bool) -> list[str]:
    demoted = Spec(node=NodeSpec(desired_role=NODE_ROLE_WORKER))
    await cluster.manager.control.objects.update(UpdateRequest(kind=OBJECT_KIND_NODE, id="node2", spec=demoted))
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    request = RemoveRequest(kind=OBJECT_KIND_NODE, reference="node2", **options)
    return (await cluster.manager.control.objects.remove(request))[2]


@simulated
async def test_a_stopped_service_blocks_the_removal_of_its_node(cluster: SimulatedCluster) -> None:
    """Its next task would have no data. Once no service mounts the volume, the removal only warns."""
    await deploy(cluster, database(replicas=0))
    with pytest.raises(FailedPrecondition, match=r"shop_db \(volume data\)"):
        await remove_node2(cluster)
    await cluster.remove("shop")
    (warning,) = await remove_node2(cluster)
    assert warning.startswith("volume data is lost with node2")


@simulated
async def test_a_task_waits_for_a_host_that_will_join_again(cluster: SimulatedCluster) -> None:
    """The removal needs no force, and the task does not start elsewhere. No earlier token can claim the place."""
    before = cluster.store.all(Cluster)[0].root_ca.join_tokens
    (warning,) = await remove_node2(cluster, rejoin=True)
    assert "orch cluster token worker" in warning
    after = cluster.store.all(Cluster)[0].root_ca.join_tokens
    assert (after.worker == before.worker, after.manager == before.manager) == (False, True)
    await asyncio.sleep(60)
    assert places(cluster) == [""]
    cluster.agents[2].connected = True  # the simulation has no certificates


@simulated
async def test_slots_return_to_their_data(cluster: SimulatedCluster) -> None:
    """Replicas spread, and keep their nodes through updates, scaling and the removal of the stack."""
    specs = [database(replicas=3), database("shard", 4, volume="shard-{{.Task.Slot}}")]
    await deploy(cluster, *specs)
    before = places(cluster), places(cluster, "shard")
    assert len(set(before[0])) == len(set(before[1])) == 3
    for spec in specs:
        spec.task.container.env.append("VERSION=2")
    await deploy(cluster, *specs)
    assert (places(cluster), places(cluster, "shard")) == before
    await deploy(cluster, database())
    assert places(cluster) == ["node2"]
    await cluster.remove("shop")
    await asyncio.sleep(20)
    assert not cluster.store.all(Task)
    await deploy(cluster, *specs)
    assert (places(cluster), places(cluster, "shard")) == before


@simulated
async def test_services_that_share_a_volume_share_a_node(cluster: SimulatedCluster) -> None:
    """That holds for old and new volumes. A service whose constraints exclude that node waits."""
    await deploy(cluster, database("renamed"), database("a", volume="new"), database("b", volume="new", on="node1"))
    assert (places(cluster, "renamed"), places(cluster, "a")) == (["node2"], ["node1"])
    await cluster.apply(stack(database("apart", on="node0")))
    await asyncio.sleep(5)
    assert "volume data on node2 (constraint node.id==node0 not met)" in tasks(cluster, "apart")[0].status.message


@simulated
async def test_a_new_constraint_does_not_abandon_data(cluster: SimulatedCluster) -> None:
    """The plan names the conflict, the old task serves, and `x-orch.volume: any` resolves it."""
    spec = database(on="node1")
    spec.task.container.env.append("VERSION=2")
    plan = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=stack(spec)))
    assert "volume data on node2 (constraint" in plan.placements[0].explanation
    await cluster.apply(stack(spec))
    await asyncio.sleep(10)
    assert plan.warnings[-1].endswith("orch volume move data node1")
    assert tasks(cluster)[0].id in cluster.agents[2].running()
    spec.task.placement.ignore_volume_location = True
    await deploy(cluster, spec)
    assert places(cluster) == ["node1"]


@simulated
async def test_what_is_not_pinned_does_not_block_a_drain(cluster: SimulatedCluster) -> None:
    """Network volumes, per-task volumes, global services and `x-orch.volume: any` drain as in Swarm."""
    anywhere, remote, everywhere = database(), database("nfs", 3, volume="nfs"), database("all", volume="all")
    anywhere.task.placement.ignore_volume_location = True
    remote.task.container.mounts[0].volume.driver.options.update(type="nfs", device=":/export")
    getattr(everywhere.mode, "global").SetInParent()
    await deploy(cluster, anywhere, remote, everywhere, database("scratch", 3, volume="v-{{.Task.ID}}"))
    assert await set_node2(cluster, "DRAIN") == []
    assert {*places(cluster), *places(cluster, "nfs"), *places(cluster, "scratch")} == {"node0", "node1"}


@simulated
async def test_a_deploy_recognizes_a_task_that_cannot_reach_its_data(cluster: SimulatedCluster) -> None:
    """The task counts as unplaced, so that the deploy fails without waiting for its timeout."""
    await cluster.apply(stack(database(), database("new", on="node0")))
    async with asyncio.timeout(10):
        while not any(map(is_unplaced, tasks(cluster, "new"))):  # noqa: ASYNC110 - polls in virtual time
            await asyncio.sleep(0.0005)
    assert "constraint node.id==node0 not met" in tasks(cluster, "new")[0].status.message


@simulated
async def test_a_deploy_waits_for_room_that_a_stopping_task_holds(cluster: SimulatedCluster) -> None:
    """With or without a volume, a task that needs its predecessor's host port does not count as unplaced."""
    for ignore_volume in (False, True):
        spec = database(on="node2")
        spec.task.placement.ignore_volume_location = ignore_volume
        spec.endpoint.ports.add(target_port=80, published_port=8080, mode=PUBLISH_MODE_HOST)
        await deploy(cluster, spec)
        spec.task.container.env.append("VERSION=2")
        await cluster.apply(stack(spec))
        async with asyncio.timeout(10):
            while not tasks(cluster)[0].status.HasField("unschedulable"):  # noqa: ASYNC110 - polls in virtual time
                await asyncio.sleep(0.0005)
        assert not is_unplaced(tasks(cluster)[0])
        await cluster.converge()


@pytest.mark.parametrize("name", ["d{{- .Task.ID }}", "d{{ (.Node.ID) }}", "d{{ if .Node.Hostname }}x{{ end }}"])
def test_names_per_task_or_node_do_not_tie_a_task(name: str) -> None:
    """The placeholder is recognized anywhere in a template action."""
    assert not stays_with_volumes(database(volume=name).task)


@simulated
async def test_a_job_owns_no_copy(cluster: SimulatedCluster) -> None:
    """Completions do not pile up on a shared volume. A volume per slot is always recorded."""
    count = 20
    job = database("job", volume="work", on="node0")
    job.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="part-{{.Task.Slot}}", target="/part")
    job.ClearField("update")
    job.mode.replicated_job.total_completions, job.mode.replicated_job.max_concurrent = count, count // 2
    await cluster.apply(stack(job))
    for _ in range(2):
        await asyncio.sleep(2)
        cluster.agents[0].end_programs(task_states.COMPLETE)
    assert copies(cluster, "work") == {"node0": (CURRENT, [])}
    assert all(copies(cluster, f"part-{slot + 1}") for slot in range(count))


@simulated
async def test_a_move_switches_in_one_write(cluster: SimulatedCluster) -> None:
    """Tasks wait for a locked copy and then follow it. Nothing is assigned to the stale one."""
    wanted = VolumeLock(operation_id="move", target_node_id="node1")
    await cluster.store.update(lambda tx: lock(tx, "data", "node2", wanted), reason="lock")
    with pytest.raises(FailedPrecondition, match="being moved"):
        await cluster.store.update(lambda tx: lock(tx, "data", "node1", VolumeLock(operation_id="other")), reason="")
    cluster.agents[2].end_programs(task_states.FAILED)
    await asyncio.sleep(10)
    assert tasks(cluster)[0].status.message == "waiting: volume data is being moved from node2 to node1"
    assert not is_unplaced(tasks(cluster)[0])
    await cluster.store.update(
        lambda tx: record_restored(tx, "data", "node1", replaces=["node2"], is_contained=True), reason="switch"
    )
    await cluster.converge()
    assert places(cluster) == ["node1"]
    assert copies(cluster) == {"node1": (CURRENT, ["shop_db.1"]), "node2": (STALE, [])}
    anywhere = database("cache", on="node2")
    anywhere.task.placement.ignore_volume_location = True
    await cluster.apply(stack(database(replicas=3), anywhere))
    await asyncio.sleep(10)
    assert "node2" not in places(cluster)
    assert "orch volume rm --node node2 data" in tasks(cluster, "cache")[0].status.message


@simulated
async def test_the_advice_uses_the_id_of_a_node_with_an_ambiguous_name(cluster: SimulatedCluster) -> None:
    """If two nodes have one name, only the id works in a command."""

    def rename(transaction: Transaction) -> None:
        for agent in cluster.agents[1:]:
            node = transaction.edit(Node, agent.node_id)
            node.description.hostname = "twin"
            transaction.update(node)

    await cluster.store.update(rename, reason="duplicate names")
    await asyncio.sleep(2)
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    assert tasks(cluster)[0].status.message.endswith("orch node drain --force node2")
