"""The replicas of a deployed stack keep their anonymous volumes (decision 123)."""

import asyncio
import io
import json
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest

import orch
from orch_manager.authorization.scope import TeamScope
from orch_manager.objects.checks import has_same_settings
from orch_manager.stacks.volume_removal import stack_volumes
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import LOST, UNUSED
from orch_manager.store.schema import copy_of
from orch_manager.volumes.mounts import is_bound_to_node, movable_volumes
from orch_manager.volumes.operations.planning import check_access
from orch_model.labels import DIRECTORY_LABEL, NAMESPACE_LABEL
from orch_model.services.modes import slot_of
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STOP_REASON_SHUTDOWN, NodeDescription, Task, VolumeCopy
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_NODE, OBJECT_KIND_SERVICE
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, NotFound, PermissionDenied
from support.simulation.backup_harness import willing_nodes
from support.simulation.node_harness import DOWN_S
from support.simulation.operation_harness import transfer_outputs
from support.simulation.shop_harness import Cluster, History, deployed, roll_back
from support.simulation.standby_harness import Pools, with_pools
from support.simulation.team_harness import call_as
from support.simulation.virtual_time import run
from support.simulation.volume_harness import database

Transfer = control.VolumeTransfer
START_FIRST = {"update_config": {"order": "start-first"}, "rollback_config": {"order": "start-first"}}


def shop(version: int = 1, others: dict[str, Any] | None = None, **web: Any) -> StackSpec:
    """Loads a stack file whose service ``web`` has the given keys, and an image with ``VOLUME /data``."""
    services = {"web": {"image": "redis", "environment": [f"V={version}"], **web}, **(others or {})}
    document = {"services": services, "volumes": {"data": {}}}
    return orch.load_stack(io.BytesIO(json.dumps(document).encode()), name="shop").spec


def simulate(scenario: Callable[[Cluster], Awaitable[None]], first: StackSpec) -> None:
    async def main() -> None:
        async with deployed() as cluster:
            cluster.behaviour.image_volumes["redis"] = ("/data",)
            cluster.behaviour.broken_env = "V=0"
            await cluster.deploy(first)
            await scenario(cluster)

    run(main())


def live(cluster: Cluster) -> list[Task]:
    return list(filter(task_states.should_run, cluster.store.all(Task)))


def mounted(cluster: Cluster) -> dict[tuple[str, object], tuple[str, str]]:
    """Returns the node and the volume at /data of each running replica that has one."""
    running = (task for task in live(cluster) if task_states.is_serving(task) and task.anonymous_volumes)
    return {(task.service_name, slot_of(task)): (task.node_id, task.anonymous_volumes["/data"]) for task in running}


def owned(cluster: Cluster) -> set[tuple[str, str]]:
    return {(copy.node_id, copy.volume) for copy in cluster.store.all(VolumeCopy) if copy.anonymous_path}


async def spared_by_prune(cluster: Cluster) -> list[str]:
    """Returns the volumes that the leader tells the nodes to keep in a prune."""
    request = control.CallNodesRequest(call={"volume_prune": {}})
    await cluster.manager.control.CallNodes(request, None)
    return list(request.call.volume_prune.keep)


def member_of(team: str) -> Caller:
    return Caller(CallerKind.USER, "ci", user_role=UserRole.DEPLOY, team=team)


async def disconnect(cluster: Cluster, node_id: str) -> None:
    next(agent for agent in cluster.agents if agent.node_id == node_id).connected = False
    await asyncio.sleep(DOWN_S + 60)


async def set_availability(cluster: Cluster, node_id: str, availability: str, *, force: bool = False) -> None:
    spec = control.Spec(node={"availability": f"NODE_AVAILABILITY_{availability}"})
    request = control.UpdateRequest(kind=OBJECT_KIND_NODE, id=node_id, spec=spec, force=force)
    await cluster.manager.control.objects.update(request)
    await asyncio.sleep(15)


BOX = {"image": "box"}
SIDECAR = {"side": {"image": "redis", "network_mode": "service:web"}}
SHAPES: dict[str, tuple[dict[str, Any], int]] = {
    "one replica": ({}, 1),
    "declared in the file": ({"image": "box", "volumes": ["/data"]}, 1),
    "start-first": ({"deploy": {"replicas": 3, **START_FIRST}}, 3),
    "global": ({"deploy": {"mode": "global", **START_FIRST}}, 3),
    "any node": ({"x-orch": {"volume": "any"}}, 1),
    "sidecar": ({"image": "box", "deploy": START_FIRST, "others": SIDECAR}, 1),
}


@pytest.mark.parametrize(("keys", "count"), SHAPES.values(), ids=SHAPES)
def test_volumes_outlast_updates_crashes_and_rollbacks(keys: dict[str, Any], count: int) -> None:
    """Each replica keeps its own volume, and never has two tasks at once."""

    async def scenario(cluster: Cluster) -> None:
        first, history = mounted(cluster), History(cluster)
        assert len(set(first.values())) == count
        await cluster.deploy(shop(2, **keys))
        await asyncio.sleep(60)
        assert {task.spec.container.env[0] for task in live(cluster) if task.service_name == "shop_web"} == {"V=2"}
        assert mounted(cluster) == first
        for agent in cluster.agents:
            agent.end_programs(task_states.FAILED)
        await asyncio.sleep(30)
        assert mounted(cluster) == first
        await roll_back(cluster)
        await asyncio.sleep(60)
        assert mounted(cluster) == first
        assert owned(cluster) == set(first.values())
        assert history.most_in_slot == 1

    simulate(scenario, shop(**keys))


def test_a_canary_takes_the_place_of_a_single_replica() -> None:
    """An additional canary would share the volume."""
    keys: dict[str, Any] = {"x-orch": {"canary": {"replicas": 1}}}

    async def scenario(cluster: Cluster) -> None:
        first, history = mounted(cluster), History(cluster)
        await cluster.deploy(shop(2, **keys))
        assert [task.spec.container.env[0] for task in live(cluster)] == ["V=2"]
        assert (mounted(cluster), history.most_in_slot) == (first, 1)

    simulate(scenario, shop(**keys))


def test_a_restart_without_a_leader_keeps_the_volume() -> None:
    """The node hands the volume over itself."""

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        await cluster.stop()
        for agent in cluster.agents:
            agent.end_programs(task_states.FAILED)
        await asyncio.sleep(60)
        await cluster.start()
        await asyncio.sleep(15)
        assert all(task.replaces for task in live(cluster))
        assert mounted(cluster) == first

    simulate(scenario, shop())


@pytest.mark.parametrize("way_out", ["drain", "renew", "remove", "remove as a member"])
def test_a_single_replica_waits_for_its_node(way_out: str) -> None:
    """It starts elsewhere only when the user gives the data up."""

    async def scenario(cluster: Cluster) -> None:
        ((node_id, volume),) = mounted(cluster).values()
        await disconnect(cluster, node_id)
        (waiting,) = live(cluster)
        assert f"waiting for volume {volume}" in waiting.status.message
        assert f"orch node drain --force {node_id}" in waiting.status.message
        if way_out == "drain":
            await set_availability(cluster, node_id, "DRAIN", force=True)
        elif way_out == "renew":
            await cluster.manager.control.stacks.apply(
                control.ApplyStackRequest(spec=shop(), renew_anonymous_volumes=True)
            )
        else:
            removal = control.RemoveRequest(kind=OBJECT_KIND_NODE, reference=node_id, force=True)
            await cluster.manager.control.objects.remove(removal)
            await asyncio.sleep(15)
            assert [copy.state for copy in cluster.store.all(VolumeCopy)] == [LOST]
            assert f"orch volume rm {volume}" in live(cluster)[0].status.message
            assert "orch volume restore" not in live(cluster)[0].status.message
            call = control.CallNodesRequest(node=node_id, call={"volume_remove": {"name": volume}})
            if way_out == "remove":
                await cluster.manager.control.CallNodes(call, None)
            else:
                await cluster.set_team("shop")
                await cluster.set_team("blog")
                with pytest.raises(NotFound):
                    await call_as(cluster, member_of("blog"), "CallNodes", call)
                await call_as(cluster, member_of("shop"), "CallNodes", call)
        await asyncio.sleep(120)
        ((new_node_id, new_volume),) = mounted(cluster).values()
        assert new_node_id != node_id
        assert new_volume != volume
        assert owned(cluster) == {(new_node_id, new_volume)}

    simulate(scenario, shop())


@pytest.mark.parametrize("keys", [{"deploy": {"replicas": 3}}, {"x-orch": {"volume": "any"}}])
def test_a_replaceable_replica_leaves_a_lost_node(keys: dict[str, Any]) -> None:
    """It gets a new volume, and the old one is left with a warning."""

    async def scenario(cluster: Cluster) -> None:
        before = mounted(cluster)
        node_id, volume = before["shop_web", 1]
        await disconnect(cluster, node_id)
        after = mounted(cluster)
        assert after.keys() == before.keys()
        assert [key for key in after if after[key] != before[key]] == [("shop_web", 1)]
        assert owned(cluster) == set(after.values())
        (left,) = cluster.store.find(VolumeCopy, volume=volume)
        assert (left.state, left.left_by.stack) == (UNUSED, "shop")
        events = cluster.manager.control.events.events(control.EventsRequest(min_level=control.EVENT_LEVEL_WARNING))
        (warning,) = [event.reason async for event in events if event.action == "left behind"]
        assert f"without its data in /data, which stays on {node_id}" in warning

    simulate(scenario, shop(**keys))


@pytest.mark.parametrize("returns", [True, False])
def test_one_of_several_replicas_waits_for_a_reboot(*, returns: bool) -> None:
    """A node that has announced its shutdown counts as lost only if it stays away for longer than a reboot takes."""

    async def scenario(cluster: Cluster) -> None:
        before = mounted(cluster)
        node_id, _ = before["shop_web", 1]
        agent = next(agent for agent in cluster.agents if agent.node_id == node_id)
        registry = cluster.manager.registry
        description = NodeDescription(stop_reason=NODE_STOP_REASON_SHUTDOWN)
        description.MergeFrom(agent.description)
        await registry.describe(registry.sessions[node_id], description)
        await asyncio.sleep(15)
        await disconnect(cluster, node_id)
        agent.connected = returns
        await asyncio.sleep(defaults.REBOOT_WAIT_MS / 1000)
        after = mounted(cluster)
        assert after.keys() == before.keys()
        assert (after == before) == returns

    simulate(scenario, shop(deploy={"replicas": 3}))


def test_scaling_down_keeps_volumes_but_blocks_no_drain() -> None:
    """A drain is refused only for the data of a replica that runs."""

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        await cluster.deploy(shop(deploy={"replicas": 1}))
        with pytest.raises(FailedPrecondition, match="it has the data of shop_web"):
            await set_availability(cluster, first["shop_web", 1][0], "DRAIN")
        await set_availability(cluster, first["shop_web", 3][0], "DRAIN")
        await set_availability(cluster, first["shop_web", 3][0], "ACTIVE")
        await cluster.deploy(shop(deploy={"replicas": 3}))
        assert mounted(cluster) == first

    simulate(scenario, shop(deploy={"replicas": 3}))


def test_a_service_is_untied_only_when_the_update_succeeds() -> None:
    """A failed release with a tmpfs returns to the data. A successful one unties the service."""
    rolls_back = {"update_config": {"failure_action": "rollback"}}

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        await cluster.deploy(shop(0, tmpfs=["/data"], deploy=rolls_back))
        await asyncio.sleep(120)
        assert mounted(cluster) == first
        await cluster.deploy(shop(2, tmpfs=["/data"], deploy=rolls_back))
        await asyncio.sleep(60)
        assert not mounted(cluster)
        assert not cluster.web.has_anonymous_volumes

    simulate(scenario, shop(deploy=rolls_back))


DROPS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "image": ({}, {"image": "box"}),
    "tmpfs": ({}, {"tmpfs": ["/data"]}),
    "file": ({"image": "box", "volumes": ["/data"]}, {"image": "box"}),
    "replicas": ({"deploy": {"replicas": 3}}, {"image": "box", "deploy": {"replicas": 3}}),
    "global": ({"deploy": {"mode": "global"}}, {"image": "box", "deploy": {"mode": "global"}}),
    "sidecar": ({"image": "box", "others": SIDECAR}, {"image": "box", "others": {"side": SIDECAR["side"] | BOX}}),
}


@pytest.mark.parametrize(("before", "after"), DROPS.values(), ids=DROPS)
def test_a_rollback_gets_back_a_volume_that_an_update_has_dropped(
    before: dict[str, Any], after: dict[str, Any]
) -> None:
    """A prune spares the volume meanwhile, also after further updates."""

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        for version in (2, 3):
            await cluster.deploy(shop(version, **after))
            await asyncio.sleep(90)
            assert not mounted(cluster)
        assert {volume for _, volume in first.values()} <= set(await spared_by_prune(cluster))
        response = await roll_back(cluster, to=1)
        await asyncio.sleep(90)
        assert mounted(cluster) == first
        assert "gets back the data" in " ".join(response.warnings)
        assert cluster.web.has_anonymous_volumes

    simulate(scenario, shop(**before))


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_volume_that_is_kept_for_a_rollback_does_not_tie_its_replica(*, is_moved: bool) -> None:
    """The replica leaves the volume's node when that is down, but a rollback waits for the data."""

    async def scenario(cluster: Cluster) -> None:
        ((node_id, volume),) = mounted(cluster).values()
        await cluster.deploy(shop(2, image="box"))
        await asyncio.sleep(60)
        if is_moved:
            next(agent for agent in cluster.agents if agent.node_id == node_id).volumes.volumes.add(name=volume)
            node_id = min({"node0", "node1", "node2"} - {node_id})
            with willing_nodes():
                await transfer_outputs(cluster, Transfer(kind=Transfer.KIND_MOVE, name=volume, target=node_id))
        await disconnect(cluster, node_id)
        await cluster.deploy(shop(3, image="box"))
        await asyncio.sleep(60)
        assert [task.status.state for task in live(cluster)] == [task_states.RUNNING]
        await roll_back(cluster, to=1)
        assert not mounted(cluster)
        next(agent for agent in cluster.agents if agent.node_id == node_id).connected = True
        await asyncio.sleep(120)
        assert list(mounted(cluster).values()) == [(node_id, volume)]

    simulate(scenario, shop())


def test_a_dropped_volume_is_given_up_with_the_last_release_that_mounts_it() -> None:
    """A prune may then delete it."""

    async def scenario(cluster: Cluster) -> None:
        ((_, volume),) = mounted(cluster).values()
        for version in range(2, 15):
            await cluster.deploy(shop(version, image="box"))
            await asyncio.sleep(30)
        assert not owned(cluster)
        assert volume not in await spared_by_prune(cluster)

    simulate(scenario, shop())


def test_a_deploy_warns_if_a_new_image_starts_without_the_volume_that_is_kept_for_a_rollback() -> None:
    """A replica has only one volume at each path."""

    async def scenario(cluster: Cluster) -> None:
        ((_, volume),) = mounted(cluster).values()
        await cluster.deploy(shop(2, image="box"))
        await asyncio.sleep(60)
        cluster.behaviour.image_volumes["newer"] = ("/data",)
        response = await cluster.manager.control.stacks.apply(control.ApplyStackRequest(spec=shop(image="newer")))
        assert f"orch volume export {volume} " in " ".join(response.warnings)
        await asyncio.sleep(60)
        assert owned(cluster) == set(mounted(cluster).values())

    simulate(scenario, shop())


def without_web(version: int = 1) -> StackSpec:
    """Loads a stack file that has only the service ``other``, which has no volume."""
    spec = shop(others={"other": {"image": "box", "environment": [f"V={version}"]}})
    spec.services.remove(next(each for each in spec.services if each.annotations.name == "shop_web"))
    return spec


async def apply(cluster: Cluster, spec: StackSpec, **options: Any) -> str:
    """Deploys a stack, waits for its rollout, and returns the warnings."""
    response = await cluster.manager.control.stacks.apply(control.ApplyStackRequest(spec=spec, **options))
    await asyncio.sleep(90)
    return " ".join(response.warnings)


async def prune_web(cluster: Cluster) -> None:
    await asyncio.sleep(60)
    await apply(cluster, without_web(), prune=True)
    assert {task.service_name for task in live(cluster)} == {"shop_other"}


@pytest.mark.parametrize("keys", [keys for keys, _ in SHAPES.values()], ids=SHAPES)
def test_a_rollback_gets_back_the_volumes_of_a_pruned_service(keys: dict[str, Any]) -> None:
    """A prune spares them meanwhile, also after further deploys."""

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        await prune_web(cluster)
        await apply(cluster, without_web(2))
        assert {volume for _, volume in first.values()} <= set(await spared_by_prune(cluster))
        response = await roll_back(cluster, to=1)
        await asyncio.sleep(90)
        assert mounted(cluster) == first
        assert "gets back the data" in " ".join(response.warnings)
        await apply(cluster, shop(2, **keys))
        assert mounted(cluster) == first

    simulate(scenario, shop(**keys))


def test_an_atomic_deploy_gets_back_the_volume_of_a_service_that_had_to_stop_first() -> None:
    """The failing service takes over a named volume, so the pruned one is removed before the release has succeeded."""

    async def scenario(cluster: Cluster) -> None:
        first, service_id = mounted(cluster), cluster.web.id
        await asyncio.sleep(60)
        renamed = shop(0, image="box", volumes=["data:/named"])
        renamed.services[0].annotations.name = "shop_renamed"
        await apply(cluster, renamed, prune=True, atomic_timeout_ms=30_000)
        assert cluster.web.id != service_id
        assert mounted(cluster) == first

    simulate(scenario, shop(volumes=["data:/named"]))


@pytest.mark.parametrize("is_redeployed", [False, True])
def test_only_a_rollback_gets_back_the_volume_of_a_removed_service(*, is_redeployed: bool) -> None:
    """A deploy starts with an empty volume, as in Compose, and says how to save the old one."""

    async def scenario(cluster: Cluster) -> None:
        ((node_id, volume),) = mounted(cluster).values()
        await asyncio.sleep(60)
        removal = control.RemoveRequest(kind=OBJECT_KIND_SERVICE, reference="shop_web")
        await cluster.manager.control.objects.remove(removal)
        await asyncio.sleep(30)
        if is_redeployed:
            assert f"orch volume export {volume} " in await apply(cluster, shop())
        else:
            await roll_back(cluster, to=1)
        assert (mounted(cluster)["shop_web", 1] != (node_id, volume)) == is_redeployed
        assert owned(cluster) == set(mounted(cluster).values())

    simulate(scenario, shop())


def test_a_rollback_gets_back_a_volume_after_its_service_was_deployed_again_without_one() -> None:
    """The old volume is given up only when the replica gets a new one."""

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        await prune_web(cluster)
        await apply(cluster, shop(image="box"))
        await roll_back(cluster, to=1)
        assert mounted(cluster) == first

    simulate(scenario, shop())


def test_another_stack_does_not_get_the_volume_of_a_removed_service_with_the_same_name() -> None:
    """Nor does it make the first stack give the volume up."""

    async def scenario(cluster: Cluster) -> None:
        (first,) = mounted(cluster).values()
        await prune_web(cluster)
        document = io.BytesIO(json.dumps({"services": {"db": {"image": "redis"}}}).encode())
        assert first[1] not in await apply(cluster, orch.load_stack(document, name="shop_x").spec)
        assert mounted(cluster)["shop_x_db", 1] != first
        await cluster.manager.control.stacks.remove(control.RemoveStackRequest(name="shop_x"))
        await asyncio.sleep(30)
        await roll_back(cluster, to=1)
        assert mounted(cluster) == {("shop_x_db", 1): first}

    simulate(scenario, shop(image="box", others={"x_db": {"image": "redis"}}))


@pytest.mark.parametrize("end", ["history", "stack rm", "volume rm"])
def test_the_volume_of_a_pruned_service_is_not_kept_for_ever(end: str) -> None:
    """It goes with the last release that has the service, with its stack, or when the user removes it."""

    async def scenario(cluster: Cluster) -> None:
        ((node_id, volume),) = mounted(cluster).values()
        listing = control.NodeResponse(node_id=node_id)
        listing.result.volume_list.volumes.add(name=volume)

        def deleted_with_stack() -> list[str]:
            return [each.name for each in stack_volumes(cluster.store, "shop", [listing]) if not each.keep_reason]

        await prune_web(cluster)
        assert owned(cluster) == {(node_id, volume)}
        assert deleted_with_stack() == [volume]
        if end == "history":
            for version in range(2, 2 + defaults.STACK_HISTORY):
                await apply(cluster, without_web(version))
        elif end == "stack rm":
            await cluster.manager.control.stacks.remove(control.RemoveStackRequest(name="shop"))
            await asyncio.sleep(30)
            assert deleted_with_stack() == [volume]
        else:
            next(agent for agent in cluster.agents if agent.node_id == node_id).volumes.volumes.add(name=volume)
            call = control.CallNodesRequest(node=node_id, call={"volume_remove": {"name": volume}})
            await cluster.manager.control.CallNodes(call, None)
        assert not owned(cluster)
        assert volume not in await spared_by_prune(cluster)
        assert volume not in await apply(cluster, shop())
        assert mounted(cluster)["shop_web", 1][1] != volume

    simulate(scenario, shop())


def test_the_volume_of_a_pruned_service_can_be_moved() -> None:
    """It still belongs to its stack, and a rollback finds it on the new node."""

    async def scenario(cluster: Cluster) -> None:
        ((source, volume),) = mounted(cluster).values()
        await prune_web(cluster)
        next(agent for agent in cluster.agents if agent.node_id == source).volumes.volumes.add(name=volume)
        target = min({"node0", "node1", "node2"} - {source})
        with willing_nodes():
            await transfer_outputs(cluster, Transfer(kind=Transfer.KIND_MOVE, name=volume, target=target))
        await apply(cluster, without_web(2))
        await roll_back(cluster, to=1)
        assert mounted(cluster) == {("shop_web", 1): (target, volume)}

    simulate(scenario, shop())


def test_the_volumes_of_a_pruned_global_service_stay_on_their_nodes() -> None:
    """Every node has its own, so a rollback could not mount one that a drain has moved."""

    async def scenario(cluster: Cluster) -> None:
        node_id, volume = min(owned(cluster))
        await prune_web(cluster)
        assert (node_id, volume) in owned(cluster)
        assert is_bound_to_node(cluster.store, volume, node_id)
        assert not movable_volumes(cluster.store, node_id)

    simulate(scenario, shop(deploy={"mode": "global"}))


@pytest.mark.parametrize("after", [without_web(), shop(image="box")], ids=["pruned", "dropped"])
def test_a_rollback_does_not_start_empty_after_the_node_of_a_kept_volume_was_removed(after: StackSpec) -> None:
    """The replica waits until the user gives the lost volume up."""

    async def scenario(cluster: Cluster) -> None:
        ((node_id, volume),) = mounted(cluster).values()
        await apply(cluster, after, prune=True)
        await disconnect(cluster, node_id)
        removal = control.RemoveRequest(kind=OBJECT_KIND_NODE, reference=node_id, force=True)
        await cluster.manager.control.objects.remove(removal)
        await asyncio.sleep(15)
        response = await roll_back(cluster, to=1)
        assert not mounted(cluster)
        assert f"orch volume rm {volume}" in " ".join(response.warnings)
        assert "gets back" not in " ".join(response.warnings)

    simulate(scenario, shop())


def test_deploys_of_other_services_release_a_dropped_volume() -> None:
    """They push the last release that mounts it out of the history."""

    async def scenario(cluster: Cluster) -> None:
        await apply(cluster, shop(2, image="box"))
        for version in range(1, 1 + defaults.STACK_HISTORY):
            assert owned(cluster) or version > 2
            await apply(cluster, shop(3, {"other": BOX | {"environment": [f"V={version}"]}}, image="box"))
        assert not owned(cluster)

    simulate(scenario, shop())


def test_renewing_leaves_a_volume_alone_that_only_a_rollback_would_mount() -> None:
    """The service is not restarted for it. A deploy that would mount the volume again does renew it."""

    async def scenario(cluster: Cluster) -> None:
        first = owned(cluster)
        await apply(cluster, shop(image="box"))
        running = cluster.running()
        await apply(cluster, shop(image="box"), renew_anonymous_volumes=True)
        assert (owned(cluster), cluster.running()) == (first, running)
        assert "gets back" not in await apply(cluster, shop(), renew_anonymous_volumes=True)
        assert owned(cluster) == set(mounted(cluster).values()) != first

    simulate(scenario, shop())


def test_the_kept_volume_of_a_replica_that_was_scaled_away_causes_no_warning() -> None:
    """The other replica has its data back, so later deploys have nothing to say."""

    async def scenario(cluster: Cluster) -> None:
        await apply(cluster, shop(image="box"))
        assert "gets back" in await apply(cluster, shop())
        assert "earlier release" not in await apply(cluster, shop(2))

    simulate(scenario, shop(deploy={"replicas": 2}))


def test_renewing_replaces_only_the_tasks_with_volumes_and_only_once() -> None:
    """A retry of the request keeps the new volumes."""
    spec = shop(others={"plain": {"image": "box"}})

    async def scenario(cluster: Cluster) -> None:
        first, running = owned(cluster), cluster.running().keys()
        request = control.ApplyStackRequest(spec=spec, renew_anonymous_volumes=True, request_id="once")
        renewed = []
        for _ in range(2):
            await cluster.manager.control.stacks.apply(request)
            await asyncio.sleep(30)
            renewed.append(owned(cluster))
        assert renewed[0] == renewed[1] == set(mounted(cluster).values()) != first
        assert len(running & cluster.running().keys()) == 1

    simulate(scenario, spec)


def test_a_new_constraint_does_not_cut_a_replica_off_from_its_data() -> None:
    """The old task keeps running, and the deploy says how to move the volume."""

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        ((node_id, volume),) = first.values()
        spec = shop(deploy={"placement": {"constraints": [f"node.id!={node_id}"]}})
        response = await cluster.manager.control.stacks.apply(control.ApplyStackRequest(spec=spec))
        assert f"orch volume move {volume}" in " ".join(response.warnings)
        await asyncio.sleep(30)
        assert mounted(cluster) == first

    simulate(scenario, shop())


def test_the_plan_names_the_data_and_the_remedies() -> None:
    """It does so for new and for unchanged services, but not for jobs."""

    async def scenario(cluster: Cluster) -> None:
        async def plan(spec: StackSpec) -> control.PlanStackResponse:
            return await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=spec))

        others = {"new": {"image": "redis"}, "job": {"image": "redis", "deploy": {"mode": "replicated-job"}}}
        changes = (await plan(shop(others=others))).changes
        noted = {change.name for change in changes if "data in /data" in " ".join(change.compose_differences)}
        assert noted == {"shop_web", "shop_new"}
        assert "for start-first, mount a tmpfs" in " ".join((await plan(shop(deploy=START_FIRST))).warnings)
        ((node_id, volume),) = mounted(cluster).values()
        assert f"orch volume export {volume} " in " ".join((await plan(shop(volumes=["data:/data"]))).warnings)
        (placement,) = (await plan(shop(2))).placements
        assert node_id in str(placement)

    simulate(scenario, shop())


def test_the_volumes_of_a_built_image_are_named_before_and_after_its_first_build() -> None:
    """The plan gets them from the client, and the deploy reads them from the image."""

    async def scenario(cluster: Cluster) -> None:
        stacks, spec = cluster.manager.control.stacks, shop(others={"app": {"image": "app"}})
        preview = control.ApplyStackRequest(spec=spec, images_to_build=["app"])
        preview.volumes_to_build.add(image="app", paths=["/uploads"])
        planned = await stacks.plan(preview)
        cluster.behaviour.image_volumes["app"] = ("/uploads",)
        applied = await stacks.apply(control.ApplyStackRequest(spec=spec))
        for changes in (planned.changes, applied.changes):
            (app,) = [change for change in changes if change.name == "shop_app"]
            assert "The data in /uploads is in an anonymous volume" in " ".join(app.compose_differences)

    simulate(scenario, shop())


@pytest.mark.parametrize("kind", [Transfer.KIND_MOVE, Transfer.KIND_EVACUATE])
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_move_takes_the_volumes_of_a_pod_along(kind: Any, replicas: int) -> None:
    """They keep their names and their replicas."""
    keys: dict[str, Any] = {"others": SIDECAR, "deploy": {"replicas": replicas}}

    async def scenario(cluster: Cluster) -> None:
        before = mounted(cluster)
        source, volume = before["shop_web", 1]
        request = Transfer(kind=kind, source=source)
        if kind == Transfer.KIND_MOVE:
            request.name = volume
            request.target = min({"node0", "node1", "node2"} - {node_id for node_id, _ in before.values()})
            request.confirmed_volumes.extend([volume, before["shop_side", 1][1]])
        for agent in cluster.agents:
            for node_id, name in before.values():
                if node_id == agent.node_id:
                    agent.volumes.volumes.add(name=name)
        with willing_nodes():
            await transfer_outputs(cluster, request)
        await asyncio.sleep(30)
        after = mounted(cluster)
        assert {key: name for key, (_, name) in after.items()} == {key: name for key, (_, name) in before.items()}
        assert source not in {node_id for node_id, _ in after.values()}
        assert owned(cluster) == set(after.values())

    simulate(scenario, shop(**keys))


@with_pools
async def test_a_failover_leaves_the_volume_behind(pools: Pools) -> None:
    """The anonymous volume neither keeps the named one from having a standby, nor the replica from following it."""
    cluster, spec = pools.cluster, database()
    spec.task.container.env.append("V=2")
    cluster.behaviour.image_volumes[spec.task.container.image] = ("/cache",)
    await pools.deploy(spec, wait_s=30)
    ((source, volume),) = owned(cluster)
    target = pools.standby().node_id
    await disconnect(cluster, source)
    with willing_nodes(source):
        await transfer_outputs(cluster, Transfer(kind=Transfer.KIND_FAILOVER, name="data", force=True))
    await asyncio.sleep(120)
    (task,) = live(cluster)
    assert (task.node_id, task.status.state) == (target, task_states.RUNNING)
    assert owned(cluster) == {(target, task.anonymous_volumes["/cache"])}
    (left,) = cluster.store.find(VolumeCopy, volume=volume)
    assert left.left_because == "shop_db.1 has left its node without its data in /cache"


def test_a_stack_that_docker_has_deployed_keeps_its_volumes_after_a_deploy() -> None:
    """The running task is not replaced for that."""

    async def scenario(cluster: Cluster) -> None:
        spec = shop().services[0]
        spec.annotations.name = "shop_late"
        spec.annotations.labels[NAMESPACE_LABEL] = "shop"
        spec.task.ClearField("networks")
        await cluster.manager.control.objects.create(control.CreateRequest(spec=control.Spec(service=spec)))
        await asyncio.sleep(15)
        running = cluster.running()
        assert (len(running), len(owned(cluster))) == (2, 1)
        both = shop()
        both.services.append(spec)
        await cluster.deploy(both)
        assert cluster.running() == running
        assert all(task.keeps_anonymous_volumes for task in live(cluster))

    simulate(scenario, shop())


@pytest.mark.parametrize("is_named", [True, False])
def test_an_import_ends_the_wait_for_a_removed_node(*, is_named: bool) -> None:
    """An import of a replica's named volume gives its anonymous one up. That of the anonymous one brings it back."""

    async def scenario(cluster: Cluster) -> None:
        ((node_id, volume),) = mounted(cluster).values()
        await disconnect(cluster, node_id)
        removal = control.RemoveRequest(kind=OBJECT_KIND_NODE, reference=node_id, force=True)
        await cluster.manager.control.objects.remove(removal)
        await asyncio.sleep(15)
        with willing_nodes():
            request = Transfer(kind=Transfer.KIND_IMPORT, name="shop_data" if is_named else volume)
            await transfer_outputs(cluster, request, AsyncMock())
        await asyncio.sleep(120)
        ((new_node_id, new_volume),) = mounted(cluster).values()
        assert (new_volume != volume) == is_named
        assert owned(cluster) == {(new_node_id, new_volume)}
        assert not cluster.store.find(VolumeCopy, node_id=node_id)

    simulate(scenario, shop(volumes=["data:/named"] if is_named else []))


def test_a_pod_returns_to_the_volume_of_a_sidecar_that_starts_later() -> None:
    """The main task is placed before the sidecar has a task."""
    others = {"side": SIDECAR["side"] | {"depends_on": {"web": {"condition": "service_started"}}}}

    async def scenario(cluster: Cluster) -> None:
        first = mounted(cluster)
        ((node_id, _),) = first.values()
        beside = {"replicas": 3, "placement": {"constraints": [f"node.id=={node_id}"]}}
        busy = {"busy": {"image": "box", "deploy": beside}}
        await cluster.deploy(shop(2, others | busy, image="box"))
        for stop in (True, False):
            request = control.SetStackStoppedRequest(name="shop", services=["web"], stop=stop)
            await cluster.manager.control.stacks.set_stopped(request)
            await asyncio.sleep(30)
        assert mounted(cluster) == first

    simulate(scenario, shop(1, others, image="box"))


def test_finding_an_anonymous_volume_is_no_update_of_its_service() -> None:
    """The leader notes it when the first task starts, which must not fail a user's update as out of date."""

    async def scenario(cluster: Cluster) -> None:
        before = copy_of(cluster.web)
        before.has_anonymous_volumes = False
        assert cluster.web.has_anonymous_volumes
        assert has_same_settings(before, cluster.web)

    simulate(scenario, shop())


@pytest.mark.parametrize("is_given_up", [False, True])
def test_only_the_team_of_the_stack_may_export_a_volume(*, is_given_up: bool) -> None:
    """A deploy that mounts a named volume in its place advises the member to export it."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.set_team("shop")
        await cluster.set_team("blog")
        node_id, volume = mounted(cluster)["shop_web", 1]
        next(agent for agent in cluster.agents if agent.node_id == node_id).volumes.volumes.add(name=volume)
        if is_given_up:
            request = control.ApplyStackRequest(spec=shop(volumes=["data:/data"]), renew_anonymous_volumes=True)
            await cluster.manager.control.stacks.apply(request)
            await asyncio.sleep(60)
            assert not owned(cluster)

        def export_as(team: str) -> None:
            caller = member_of(team)
            request = control.TransferVolumeRequest(start=Transfer(kind=Transfer.KIND_EXPORT, name=volume))
            TeamScope(cluster.store)(caller, "Control/TransferVolume", request)
            check_access(cluster.store, caller, Transfer.KIND_EXPORT, [volume])

        export_as("shop")
        with pytest.raises(PermissionDenied):
            export_as("blog")

    simulate(scenario, shop())


@pytest.mark.parametrize("change", ["image", "directory"])
def test_a_deploy_warns_before_it_leaves_data_behind(change: str) -> None:
    """A new image may have its VOLUME elsewhere. A directory's volume is filled before the deploy, so it exists."""

    async def scenario(cluster: Cluster) -> None:
        async def warnings(spec: StackSpec) -> str:
            return " ".join((await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=spec))).warnings)

        _, volume = mounted(cluster)["shop_web", 1]
        assert volume not in await warnings(shop(2, others))
        if change == "image":
            cluster.behaviour.image_volumes["newer"] = ("/var/data",)
            spec = shop(others=others, image="newer")
        else:
            spec = shop(others=others, volumes=["data:/data"])
            web = next(each for each in spec.services if each.annotations.name == "shop_web")
            web.task.container.mounts[0].volume.labels[DIRECTORY_LABEL] = "./data"
        assert f"orch volume export {volume} " in await warnings(spec)
        await cluster.deploy(spec)
        assert volume not in await warnings(spec)

    others = {"other": {"image": "box", "volumes": ["data:/data"]}}
    simulate(scenario, shop(others=others))


@pytest.mark.parametrize(
    ("mounts", "is_warned"),
    [
        (["data:/data/db"], True),
        (["data:/var/data"], True),
        (["data:/data/"], False),
        (["data:/data/db", "/data"], False),
    ],
)
def test_a_deploy_warns_if_a_backup_misses_the_data_of_an_image(mounts: list[str], *, is_warned: bool) -> None:
    """The volume is mounted at the wrong path. It may get its backup in the first deploy or in a later one."""

    async def scenario(cluster: Cluster) -> None:
        cluster.behaviour.image_volumes["mongo"] = ("/data", "/config")
        spec = shop(image="mongo", volumes=mounts)
        protected = copy_of(spec)
        protected.volumes[0].standby_ms = 60_000
        for _ in range(2):
            plan = await cluster.manager.control.stacks.plan(control.ApplyStackRequest(spec=protected))
            assert ("its image keeps data in /config, /data" in " ".join(plan.warnings)) == is_warned
            assert "its image keeps data" not in await apply(cluster, spec)

    simulate(scenario, shop(image="box"))
