"""``snapshots`` and ``standby``: their rules, what the plan and the status say, and the conversion of a copy."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from orch_manager.admission.volume_policies import write_policy_labels
from orch_manager.clock import IdSource
from orch_manager.observability.object_metrics import ObjectCollector
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.census import Census
from orch_manager.state.volumes.copies import CURRENT, copies_of
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.listing import describe
from orch_manager.volumes.node_data import check_node_removal
from orch_manager.volumes.placement import suitable_targets
from orch_model.status.problems import ClusterProblem, find_problems
from orch_proto.control_pb2 import ApplyStackRequest, ClusterInfoRequest, TransferVolumeRequest, VolumeTransfer
from orch_proto.node_pb2 import LocalVolume, RelayCall, VolumeReport
from orch_proto.objects_pb2 import Task, VolumeCopy
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, TASK_STATE_FAILED
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from support.simulation.cluster import SimulatedCluster, stack
from support.simulation.node_harness import DOWN_S, node, running_cluster
from support.simulation.operation_harness import transfer_outputs
from support.simulation.reports import snapshot
from support.simulation.team_harness import TEAM_MEMBER, call_as
from support.simulation.virtual_time import run
from support.simulation.volume_harness import database, places, set_node2, tasks

pytestmark = pytest.mark.slow

ADMIN = Caller(CallerKind.USER, "alice", user_role=UserRole.ADMIN)
BTRFS = {"snapshots": "SNAPSHOT_METHOD_BTRFS"}
STANDBY = {"standby_ms": 60_000}


def shop(*services: ServiceSpec, **volumes: dict[str, Any]) -> StackSpec:
    spec = stack(*services or [database()])
    for name, policies in volumes.items():
        spec.volumes.add(annotations={"name": name}, **policies)
    return spec


class Harness:
    """Three nodes whose transfers are a model. The volume `data` of shop_db is on node2."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.disk = cluster.agents[2].volumes.volumes.add(name="data")
        self.is_full = False
        self.damages = False

    @asynccontextmanager
    async def open(self, what: str, _node_id: str, call: RelayCall) -> AsyncIterator[tuple[Any, VolumeReport]]:
        is_write = call.HasField("volume_write")
        if is_write and self.is_full:
            raise ResourceExhausted(what, "the disk is full", "free some space")

        async def step(*, end_of_data: bool = False) -> VolumeReport:
            if is_write and not end_of_data:
                self.disk.is_subvolume = call.volume_write.as_subvolume
            return VolumeReport(fingerprint="other" if self.damages else "same")

        end = AsyncMock(step=step)
        end.reports.get.return_value = VolumeReport(fingerprint="same")
        yield end, VolumeReport()

    async def deploy(self, spec: StackSpec, wait_s: float = 20, **fields: Any) -> list[str]:
        response = await self.cluster.manager.control.stacks.apply(ApplyStackRequest(spec=spec, prune=True, **fields))
        await asyncio.sleep(wait_s)
        return list(response.warnings)

    async def problems(self, caller: Caller = ADMIN) -> dict[str, ClusterProblem]:
        info = await call_as(self.cluster, caller, "ClusterInfo", ClusterInfoRequest())
        return {each.name: each for each in find_problems(replace(snapshot(self.cluster), info=info))}

    def copy(self) -> VolumeCopy:
        (copy,) = (each for each in copies_of(self.cluster.store, "data") if each.state == CURRENT)
        return copy

    def task_id(self) -> str:
        (task,) = tasks(self.cluster)
        assert task.id in self.cluster.agents[2].running()
        return task.id

    def gauges(self) -> dict[str, float]:
        store, clock = self.cluster.store, self.cluster.manager.registry.clock
        samples = (each for family in ObjectCollector(store, Census(store), clock).collect() for each in family.samples)
        return {each.name: each.value for each in samples if each.labels.get("volume") == "data"}

    async def record_standby(self) -> None:
        def write(transaction: Transaction) -> None:
            copy = transaction.edit(VolumeCopy, self.copy().id)
            copy.standby.node_id, copy.standby.snapshot_id = "node1", "first"
            copy.standby.taken_at_unix_ms = transaction.now_unix_ms
            transaction.update(copy)

        await self.cluster.store.update(write, reason="standby")

    async def without_btrfs(self, *indices: int) -> None:
        for index in indices:
            self.cluster.agents[index].description.btrfs_problem = "btrfs-progs is missing"
        await self.elect()

    async def elect(self) -> None:
        await self.cluster.stop()
        await self.cluster.start()
        await asyncio.sleep(20)


def with_harness(scenario: Callable[[Harness], Awaitable[None]]) -> Callable[[], None]:
    async def whole() -> None:
        with patch("orch_manager.server.process.keep_standbys", lambda _: asyncio.Future()):
            harness = Harness(await running_cluster(1, stack(database(on="node2")), nodes=3))
            await harness.deploy(shop(data={}))
            with patch.object(TransferStreams, "open", harness.open):
                await scenario(harness)
            await harness.cluster.finish()

    def test() -> None:
        run(whole())

    return test


@with_harness
async def test_a_copy_follows_its_policy_in_both_directions(harness: Harness) -> None:
    """The deploy says so first. A rollback and the removal of the stack convert nothing."""
    first, second, third = await harness.deploy(shop(data=STANDBY))
    assert ("asynchronous" in first, "35 to 60 %" in second, "tasks are stopped" in third) == (True, True, True)
    assert harness.copy().is_subvolume
    task_id = harness.task_id()
    assert not await harness.deploy(shop(data=STANDBY))
    await harness.deploy(StackSpec(name="shop"), rollback={"to_release": 2})
    assert (policies_of(harness.cluster.store, "data").standby_ms, harness.task_id()) == (60_000, task_id)
    assert "to a plain directory" in (await harness.deploy(shop(data={})))[-1]
    assert not harness.copy().is_subvolume
    assert not await harness.problems()
    await harness.deploy(shop(data=BTRFS))
    await harness.cluster.remove("shop")
    await asyncio.sleep(30)
    assert harness.copy().is_subvolume


@with_harness
async def test_a_failure_stops_the_tasks_at_most_once(harness: Harness) -> None:
    """A lack of room stops nobody, and is retried. After a stop, not even a new leader tries again, but a user can."""
    task_id = harness.task_id()
    harness.is_full = harness.damages = True
    await harness.deploy(shop(data=BTRFS))
    assert "the disk is full" in (await harness.problems())["data"].cause
    assert harness.task_id() == task_id
    harness.is_full = False
    await asyncio.sleep(60)
    assert harness.task_id() != task_id
    task_id = harness.task_id()
    harness.damages = False
    await harness.elect()
    problem = (await harness.problems())["data"]
    assert "differs from the original" in problem.cause
    assert "orch volume move data node2" in problem.advice
    assert (harness.task_id(), harness.copy().is_subvolume) == (task_id, False)
    request = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="data", target="node2")
    assert await transfer_outputs(harness.cluster, request)
    assert harness.copy().is_subvolume
    assert not await harness.problems()


@pytest.mark.long
@with_harness
async def test_a_conversion_waits_for_a_release_and_for_its_node(harness: Harness) -> None:
    """The stop could fail another service's release, and a paused node would not start the tasks again."""
    task_id = harness.task_id()
    await harness.deploy(shop(database(), web := database("web", volume="files"), data={}))
    web.task.container.image, web.update.monitor_ms = "web:2", 60_000
    await harness.deploy(shop(database(), web, data=BTRFS), 40)
    assert "release" in (await harness.problems())["data"].cause
    await set_node2(harness.cluster, "PAUSE")
    await asyncio.sleep(60)
    assert "could not start again" in (await harness.problems())["data"].cause
    assert harness.task_id() == task_id
    await set_node2(harness.cluster, "ACTIVE")
    await asyncio.sleep(100)
    assert harness.copy().is_subvolume


@with_harness
async def test_a_standby_needs_all_volumes_of_a_task_in_one_place(harness: Harness) -> None:
    """Removing it from only one of them is refused too."""
    both = database()
    both.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="wal", target="/wal")
    with pytest.raises(FailedPrecondition, match="give wal a standby too"):
        await harness.deploy(shop(both, data=STANDBY, wal={}))
    everywhere = database("agent")
    getattr(everywhere.mode, "global").SetInParent()
    with pytest.raises(FailedPrecondition, match="has a standby, but service shop_agent is global"):
        await harness.deploy(shop(database(), everywhere, data=STANDBY))
    await harness.deploy(shop(both, data=STANDBY, wal=STANDBY), 0)
    with pytest.raises(FailedPrecondition, match="give data a standby too"):
        await harness.deploy(shop(both, data={}, wal=STANDBY))


@pytest.mark.long
@with_harness
async def test_nodes_without_btrfs(harness: Harness) -> None:
    """The plan names them. An existing volume keeps running there, and a new one goes elsewhere or waits."""
    await harness.without_btrfs(0, 2)
    task_id = harness.task_id()
    services = database(), database("new", 2, volume="fresh-{{.Task.Slot}}")
    warnings = " ".join(await harness.deploy(shop(*services, data=BTRFS, **{"fresh-{{.Task.Slot}}": STANDBY})))
    assert "data is on node2, which has no btrfs (btrfs-progs is missing)" in warnings
    assert "no second node has btrfs" in warnings
    assert (harness.task_id(), places(harness.cluster, "new")) == (task_id, ["node1", "node1"])
    pinned = database("pinned", volume="third", on="node0")
    assert "will wait" in " ".join(await harness.deploy(shop(database(), pinned, data={}, third=BTRFS)))
    assert "no btrfs for volume third" in tasks(harness.cluster, "pinned")[0].status.message


@with_harness
async def test_the_label_of_failover_needs_a_standby(harness: Harness) -> None:
    """It is refused also for a volume that has no record yet."""
    write = partial(write_policy_labels, labels={"new": {"orch.failover": "5m"}}, ids=IdSource(), what="no")
    with pytest.raises(InvalidArgument, match="it needs a standby"):
        await harness.cluster.store.update(write, reason="labels")


@with_harness
async def test_a_node_that_is_down_comes_before_other_constraints(harness: Harness) -> None:
    """The volume has no standby because of that node, and not because the others were never meant to have it."""
    service = database()
    service.task.placement.constraints.append("node.hostname!=node0")
    await harness.deploy(shop(service, data=STANDBY))
    harness.cluster.agents[1].connected = False
    await asyncio.sleep(120)
    with pytest.raises(FailedPrecondition, match=r"take it: node1 is not ready.*activate node1 or bring it back"):
        suitable_targets(harness.cluster.store, "no", ["data"], "node2", for_standby=True)


@with_harness
async def test_a_task_waits_for_a_failed_pool_and_starts_once_it_works(harness: Harness) -> None:
    """It builds up no restart delay meanwhile, and the status names the disk."""
    await harness.deploy(shop(data=STANDBY))
    agent = harness.cluster.agents[2]
    agent.description.pool_failure = "the btrfs pool /pool is missing"
    await harness.elect()
    agent.end_programs(TASK_STATE_FAILED)
    await asyncio.sleep(60)
    (waiting,) = tasks(harness.cluster)
    assert (waiting.node_id, waiting.restart_count) == ("", 1)
    assert "/pool is missing" in waiting.status.message
    assert (await harness.problems())["node2"].cause == agent.description.pool_failure
    agent.description.pool_failure = ""
    await harness.elect()
    assert harness.task_id() == waiting.id


@with_harness
async def test_the_advice_for_a_failover_is_possible(harness: Harness) -> None:
    """It is to wait while the lease runs, and a failover only if the standby is within reach."""
    await harness.deploy(shop(data=STANDBY))
    await harness.record_standby()
    harness.cluster.agents[2].connected = False
    await asyncio.sleep(120)
    info = await call_as(harness.cluster, ADMIN, "ClusterInfo", ClusterInfoRequest())
    info.troubled_volumes[0].copy.is_leased = True
    waiting = {each.name: each for each in find_problems(replace(snapshot(harness.cluster), info=info))}
    advice = "The volume fails over automatically when its lease has expired, unless node2 returns."
    assert advice in waiting["shop_db"].advice
    assert not any("volume failover" in each.advice + each.command for each in waiting.values())
    info.troubled_volumes[0].copy.standby.node_id = "node2"  # which is down
    stranded = find_problems(replace(snapshot(harness.cluster), info=info))
    assert not any("fail" in each.advice + each.command for each in stranded)
    trouble = info.failover_troubles.add(volume="data", node_id="node2", why="why", is_due=True)
    for node_id, command in (("", "backup ls data"), ("node2", "node ls"), ("node1", "volume ls")):
        trouble.standby_node_id = node_id
        problems = {each.key: each for each in find_problems(replace(snapshot(harness.cluster), info=info))}
        assert problems["volume/data/failover"].command == f"orch {command}"
        assert ("orch volume failover data" in problems["volume/data/failover"].advice) == (node_id == "node1")


@with_harness
async def test_a_standby_that_has_outlasted_its_key_is_offered(harness: Harness) -> None:
    """It is all that is left of the data, so the advice must not be to start empty."""
    await harness.deploy(shop(data=STANDBY))
    await harness.record_standby()
    harness.cluster.agents[2].connected = False
    await asyncio.sleep(120)
    await harness.deploy(shop(data={}))
    assert "orch volume failover data" in (await harness.problems())["shop_db"].advice


@with_harness
async def test_the_status_tells_the_truth_about_a_standby(harness: Harness) -> None:
    """When its volume's node is down, nothing starts empty, the advice is a failover, and the standby's node stays."""
    cluster = harness.cluster
    await harness.deploy(shop(data=STANDBY))
    assert (await harness.problems())["data"].summary == "has no standby"
    assert harness.gauges()["orch_standby_overdue"]
    await cluster.set_team("blog")
    assert "data" not in await harness.problems(replace(TEAM_MEMBER, team="blog"))
    await harness.record_standby()
    assert not await harness.problems()
    assert not harness.gauges()["orch_standby_overdue"]
    describe(cluster.store, "node2", listed := LocalVolume(name="data"))
    assert (listed.standby_node, listed.standby_unix_ms) == ("node1", harness.copy().standby.taken_at_unix_ms)
    assert not check_node_removal(cluster.store, node(cluster, "node1"), "", force=False, rejoin=False)
    await asyncio.sleep(121)
    assert "standby on node1 that is 2 minutes old" in (await harness.problems())["data"].summary
    cluster.agents[2].connected = False
    await asyncio.sleep(120)
    problems = await harness.problems()
    assert problems["data"].command == "orch volume ls", "the command never loses data"
    assert "orch volume failover data" in problems["data"].advice
    assert "orch volume failover data" in problems["shop_db"].advice
    assert "orch volume failover data" in tasks(cluster)[0].status.message
    assert "never starts empty" in " ".join(await set_node2(cluster, "DRAIN", force=True))
    assert not any(task.node_id in ("node0", "node1") for task in cluster.store.all(Task))
    with pytest.raises(FailedPrecondition, match="it has the standby of data"):
        check_node_removal(cluster.store, node(cluster, "node1"), "", force=False, rejoin=False)
    warnings = check_node_removal(cluster.store, node(cluster, "node1"), "", force=True, rejoin=False)
    assert "the standby of data is lost with node1" in warnings
    cluster.agents[2].connected = True
    await set_node2(cluster, "ACTIVE")


@with_harness
async def test_a_new_volume_is_created_on_btrfs(harness: Harness) -> None:
    """The node is told with the task, also for a name with a slot. The first record has the form that it reports."""
    other = database("other")
    other.task.container.mounts[0].source = "new-{{.Task.Slot}}"
    await harness.deploy(shop(database(on="node2"), other, data={}, **{"new-{{.Task.Slot}}": BTRFS}))
    (copy,) = copies_of(harness.cluster.store, "new-1")
    assert (copy.is_subvolume, copy.generation, harness.copy().is_subvolume) == (True, 0, False)


@with_harness
async def test_an_import_warns_that_it_gives_up_the_standby_of_a_dead_node(harness: Harness) -> None:
    """The standby may have newer data than the archive, so the warning offers a failover instead."""
    await harness.deploy(shop(data=STANDBY))
    await harness.record_standby()
    harness.cluster.agents[2].connected = False
    await asyncio.sleep(DOWN_S + 10)
    start = VolumeTransfer(kind=VolumeTransfer.KIND_IMPORT, name="data", target="node0", force=True)
    messages = [TransferVolumeRequest(start=start), TransferVolumeRequest(input={"end_of_data": True})]
    outputs = harness.cluster.manager.control.transfers.serve(AsyncMock(read=AsyncMock(side_effect=messages)))
    warnings = [output.warning async for output in outputs]
    assert any("orch volume failover data" in warning for warning in warnings)
