"""No task gets an empty or outdated copy of a volume while the one that it means exists."""

import asyncio
from dataclasses import replace

import pytest

from orch_cli.output.plan import change_lines
from orch_manager.state import task_states
from orch_manager.state.queries import kind_of
from orch_manager.state.volumes.copies import CURRENT, DIVERGED, LOST, ORPHANED, UNUSED
from orch_manager.state.volumes.copy_changes import record_created, record_restored
from orch_manager.volumes.listing import describe
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import LocalVolume, NodeCall, VolumeListCall
from orch_proto.objects_pb2 import Task, VolumeCopy
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, OBJECT_KIND_NODE, OBJECT_KIND_SERVICE, OBJECT_KIND_VOLUME_COPY
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import DOWN_S
from support.simulation.volume_harness import copies, database, deploy, places, set_node2, simulated, tasks


def job(name: str = "backup", *, volume: str = "data", on: str = "") -> ServiceSpec:
    spec = database(name, volume=volume, on=on)
    spec.ClearField("update")
    spec.mode.replicated_job.total_completions = spec.mode.replicated_job.max_concurrent = 1
    return spec


def also_mounting(spec: ServiceSpec, volume: str) -> ServiceSpec:
    spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=volume, target=f"/{volume}")
    return spec


async def apply(cluster: SimulatedCluster, *services: ServiceSpec) -> None:
    await cluster.apply(stack(*services))
    await asyncio.sleep(5)


async def run_container(cluster: SimulatedCluster, name: str, *, volume: str = "data", on: str = "") -> Task:
    """Runs and removes a standalone container, and returns its task."""
    spec, objects = database(name, volume=volume, on=on), cluster.manager.control.objects
    spec.task.ClearField("networks")
    spec.task.standalone.SetInParent()
    spec.standalone_state = task_states.RUNNING
    await objects.create(control.CreateRequest(spec=control.Spec(service=spec)))
    await asyncio.sleep(2)
    (task,) = tasks(cluster, name)
    await objects.remove(control.RemoveRequest(kind=OBJECT_KIND_SERVICE, reference=task.service_id))
    await asyncio.sleep(15)
    return task


async def create(cluster: SimulatedCluster, volume: str, node: str, *, has_data: bool) -> None:
    await cluster.store.update(lambda tx: record_created(tx, volume, node, has_data=has_data), reason="create")


async def reattach(cluster: SimulatedCluster) -> None:
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(5)


@simulated
async def test_containers_and_jobs_run_where_the_data_is_and_leave_no_record(cluster: SimulatedCluster) -> None:
    """On another node they are refused. However many there are, the record is not written."""
    before = cluster.store.all(VolumeCopy)
    assert (await run_container(cluster, "anywhere")).node_id == "node2"
    refused = await run_container(cluster, "pinned", on="node0")
    assert refused.status.unschedulable
    assert "orch run --node node2" in refused.status.message
    await apply(cluster, database(), job())
    assert places(cluster, "backup") == ["node2"]
    assert cluster.store.all(VolumeCopy) == before


@simulated
async def test_a_stray_copy_never_wins(cluster: SimulatedCluster) -> None:
    """Neither an unused copy, nor a container's, nor that of a global task displaces the copy of a replica."""
    await create(cluster, "data", "node0", has_data=False)
    assert not (await run_container(cluster, "first", on="node0")).node_id
    await create(cluster, "data", "node0", has_data=True)
    assert (await run_container(cluster, "second", on="node0")).node_id == "node0"
    assert (await run_container(cluster, "third")).node_id == "node2"
    everywhere = database("agent")
    getattr(everywhere.mode, "global").SetInParent()
    plan = await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=stack(database(), everywhere)))
    assert any("is empty on other nodes" in warning for warning in plan.warnings)
    await deploy(cluster, database(), everywhere)
    await apply(cluster, database("renamed"), everywhere, job())
    assert places(cluster, "renamed") == places(cluster, "backup") == ["node2"]


@simulated
async def test_a_container_must_choose_among_several_copies(cluster: SimulatedCluster) -> None:
    """Each replica has other data, so no choice is right by default."""
    await deploy(cluster, database(replicas=3))
    assert "separate copies on node0, node1, node2" in (await run_container(cluster, "any")).status.message
    assert (await run_container(cluster, "chosen", on="node1")).node_id == "node1"


@simulated
async def test_a_service_uses_the_volume_that_a_container_has_filled(cluster: SimulatedCluster) -> None:
    """All replicas share it, unless they exclude each other."""
    await run_container(cluster, "seed", volume="site", on="node2")
    spec = database("web", 2, volume="site")
    await deploy(cluster, spec)
    assert places(cluster, "web") == ["node2", "node2"]
    await run_container(cluster, "seed", volume="solo", on="node2")
    spec = database("solo", 3, volume="solo")
    spec.task.placement.max_replicas_per_node = 1
    await deploy(cluster, spec)
    assert places(cluster, "solo")[0] == "node2"


@simulated
async def test_a_created_volume_attracts_its_first_task_without_binding_it(cluster: SimulatedCluster) -> None:
    """`docker volume create` on a manager does not block a service that must run on a worker."""
    for name in ("near", "far"):
        cluster.agents[2].volumes.volumes.add(name=name, is_empty=True)
        await create(cluster, name, "node2", has_data=False)
    await deploy(cluster, database(), database("near", volume="near"), database("far", volume="far", on="node1"))
    assert places(cluster, "near") == ["node2"]
    assert copies(cluster, "far") == {"node1": (CURRENT, ["shop_far.1"]), "node2": (UNUSED, [])}


@simulated
async def test_renamed_replicas_keep_their_copies(cluster: SimulatedCluster) -> None:
    """Each slot finds the copy of the slot with its number, and removed services do not pile up in the record."""
    await deploy(cluster, database(replicas=3))
    before = places(cluster)
    for name in ("a", "b", "c"):
        await deploy(cluster, database(name, 3))
        assert places(cluster, name) == before
    assert all(len(copy.replicas) <= 2 for copy in cluster.store.all(VolumeCopy))


@simulated
async def test_volumes_on_different_nodes_are_reported(cluster: SimulatedCluster) -> None:
    """The plan and the waiting task say the same, and an external volume that nothing knows gets a warning."""
    specs = [database(), database("files", volume="files", on="node0")]
    await deploy(cluster, *specs)
    specs += [also_mounting(job(), "files"), database("typo", volume="fil3s")]
    plan = await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=stack(*specs)))
    (explanation,) = (item.explanation for item in plan.placements if item.explanation)
    assert "(data on node2, files on node0); bring them together: orch volume move data node0" in explanation
    (warning,) = (warning for warning in plan.warnings if "external" in warning)
    assert "fil3s does not exist" in warning
    assert "did you mean" in warning
    await apply(cluster, *specs)
    assert tasks(cluster, "backup")[0].status.message == explanation


@simulated
async def test_new_volumes_go_where_their_later_tasks_can_follow(cluster: SimulatedCluster) -> None:
    """A service that starts late does not find its volumes apart, or on a node that it must not use."""
    early = [database("a", volume="a"), database("b", volume="b"), database("c", volume="c")]
    for replicas in (0, 1):
        both, pinned = (
            also_mounting(database("ab", replicas, volume="a"), "b"),
            database("cc", replicas, volume="c", on="node2"),
        )
        await deploy(cluster, database(), *early, both, pinned)


@simulated
async def test_an_orphaned_copy_is_not_used_silently(cluster: SimulatedCluster) -> None:
    """After a forced drain, new replicas and jobs avoid the old copy until the user asks for it."""
    await set_node2(cluster, "DRAIN", force=True)
    await set_node2(cluster, "ACTIVE")
    await apply(cluster, database(replicas=3), job())
    assert "node2" not in places(cluster) + places(cluster, "backup")
    await create(cluster, "data", "node2", has_data=True)
    assert (await run_container(cluster, "rescue", on="node2")).node_id == "node2"


@simulated
async def test_a_task_tells_its_node_which_data_to_expect(cluster: SimulatedCluster) -> None:
    """A new volume is not expected, and a restore gives the copy a new generation."""
    await cluster.store.update(lambda tx: record_restored(tx, "data", "node1", replaces=["node2"]), reason="import")
    await deploy(cluster, also_mounting(database(), "new"))
    assert (places(cluster), dict(tasks(cluster)[0].expected_volumes)) == (["node1"], {"data": 1})
    assert copies(cluster)["node2"] == (DIVERGED, [])


@simulated
async def test_a_returning_node_does_not_keep_a_task_on_a_diverged_copy(cluster: SimulatedCluster) -> None:
    """That holds even if the task that should use the restored copy cannot start yet."""
    await deploy(cluster, database(on="node2"))
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    await cluster.store.update(lambda tx: record_restored(tx, "data", "node1", replaces=["node2"]), reason="import")
    cluster.agents[2].connected = True
    await asyncio.sleep(30)
    assert not cluster.agents[2].running()


@simulated
async def test_the_record_follows_the_disks(cluster: SimulatedCluster) -> None:
    """Unknown data is recorded without displacing any. A copy is forgotten only if it was removed on purpose."""
    for name in ("lost", "removed"):
        await create(cluster, name, "node1", has_data=True)
    disk = cluster.agents[1].volumes
    disk.removed.append("removed")
    for name in ("data", "found", "anon-1"):
        disk.volumes.add(name=name)
    disk.volumes.add(name="empty", is_empty=True)
    await reattach(cluster)
    states = {copy.volume: copy.state for copy in cluster.store.find(VolumeCopy, node_id="node1")}
    assert states == {"lost": CURRENT, "data": ORPHANED, "found": CURRENT}


@simulated
async def test_the_files_of_a_forgotten_container_are_reported(cluster: SimulatedCluster) -> None:
    """The node makes their volume only after it has attached and stopped the container."""
    await reattach(cluster)
    cluster.agents[1].volumes.volumes.add(name="orphan-db-1")
    await asyncio.sleep(70)
    info = await cluster.manager.control.cluster.leader_view()
    assert [(copy.volume, copy.node_id) for copy in info.unusable_copies] == [("orphan-db-1", "node1")]


@simulated
async def test_a_listing_shows_the_copies_of_an_unreachable_node(cluster: SimulatedCluster) -> None:
    """They are lost once the node is removed."""
    cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    request = control.CallNodesRequest(call=NodeCall(volume_list=VolumeListCall()))
    answers = (await cluster.manager.control.CallNodes(request, None)).answers
    (volume,) = (volume for answer in answers for volume in answer.result.volume_list.volumes)
    assert (volume.is_unseen, volume.state, volume.needed_by) == (True, CURRENT, ["shop_db.1"])
    await cluster.manager.control.objects.remove(
        control.RemoveRequest(kind=OBJECT_KIND_NODE, reference="node2", force=True)
    )
    await asyncio.sleep(5)
    assert copies(cluster) == {"node2": (LOST, ["shop_db.1"])}


@simulated
async def test_a_new_leader_waits_for_the_nodes_before_it_calls_them(cluster: SimulatedCluster) -> None:
    """A call to all nodes just after an election leaves none out."""
    await cluster.stop()
    cluster.agents[1].connected = False
    await cluster.start()
    await asyncio.sleep(0.01)
    asyncio.get_running_loop().call_later(1, lambda: setattr(cluster.agents[1], "connected", True))
    request = control.CallNodesRequest(call=NodeCall(volume_prune={}))
    assert len((await cluster.manager.control.CallNodes(request, None)).answers) == 3


def test_clients_cannot_read_the_records() -> None:
    """They would bypass the names of a team."""
    with pytest.raises(InvalidArgument):
        kind_of(OBJECT_KIND_VOLUME_COPY)


@simulated
async def test_a_new_service_may_share_a_volume_with_one_in_an_inactive_profile(cluster: SimulatedCluster) -> None:
    """Both are in the file, so neither is the other's new name, and --prune would remove nothing."""
    request = control.ApplyStackRequest(spec=stack(database("tool")), inactive_services=["shop_db"])
    plan = await cluster.manager.control.stacks.plan(request)
    assert [item.placed for item in plan.placements] == [1]


@simulated
async def test_a_renamed_service_waits_until_the_old_one_has_stopped(cluster: SimulatedCluster) -> None:
    """Two databases must not write to one directory, so a deploy that would leave the old one running is refused."""
    renamed = stack(database("renamed"))
    with pytest.raises(FailedPrecondition, match="shop_db and shop_renamed would both write to volume data"):
        await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=renamed))
    plan = await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=renamed, prune=True))
    assert [item.placed for item in plan.placements] == [1]
    cluster.agents[2].behaviour.stop_s = 8
    await apply(cluster, database("renamed"))
    (task,) = tasks(cluster, "renamed")
    assert (task.node_id, task.status.unschedulable) == ("", False)
    assert task.status.message.endswith("the previous task is still stopping")
    await cluster.converge()
    assert places(cluster, "renamed") == ["node2"]


@simulated
async def test_a_renamed_stack_is_told_about_its_old_volumes(cluster: SimulatedCluster) -> None:
    """A second stack from the same file is not, while the first one exists."""

    async def warnings() -> list[str]:
        spec = stack(service("db", 1, stack="store"), name="store")
        also_mounting(spec.services[0], "store_rows")
        spec.volumes.add().annotations.name = "store_rows"
        return [*(await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=spec))).warnings]

    await deploy(cluster, database(volume="shop_rows"))
    assert not any("shop_rows" in warning for warning in await warnings())
    await cluster.remove("shop")
    await asyncio.sleep(30)
    assert any("store_rows starts empty" in warning and "name: shop_rows" in warning for warning in await warnings())


@simulated
async def test_a_volume_with_data_is_reused_not_created(cluster: SimulatedCluster) -> None:
    """That holds after an import, and after the stack was removed."""
    spec = stack(database())
    spec.volumes.add().annotations.name = "data"
    for _ in range(2):
        response = await cluster.manager.control.stacks.apply(control.ApplyStackRequest(spec=spec))
        assert "Reusing volume data" in change_lines(response.changes)
        await cluster.remove("shop")
        await asyncio.sleep(30)


@simulated
async def test_a_renamed_global_service_waits_on_each_node(cluster: SimulatedCluster) -> None:
    """Only the node whose old task is slow to stop is held up."""

    def everywhere(name: str) -> ServiceSpec:
        spec = database(name, volume="logs")
        getattr(spec.mode, "global").SetInParent()
        return spec

    await apply(cluster, everywhere("old"))
    await cluster.converge()
    cluster.agents[2].behaviour = replace(cluster.agents[2].behaviour, stop_s=8)
    await apply(cluster, everywhere("new"))
    (task,) = (task for task in tasks(cluster, "new") if task.status.state == task_states.PENDING)
    assert (task.node_id, task.status.unschedulable) == ("node2", False)
    assert task.status.message.endswith("the previous task is still stopping")
    await cluster.converge()


@simulated
async def test_a_listing_shows_a_replaced_volume_as_unused(cluster: SimulatedCluster) -> None:
    """The volume keeps its data for a rollback, after which the other volume is the unused one."""
    for volume in ("new", "data"):
        await deploy(cluster, database(volume=volume, on="node2"))
        await asyncio.sleep(60)
        listed = [LocalVolume(name="data"), LocalVolume(name="new")]
        for each in listed:
            describe(cluster.store, "node2", each)
        assert {each.name: each.needed_by for each in listed if each.needed_by} == {volume: ["shop_db.1"]}
