"""A failover loses only what it has said, and a move, a drain and a shutdown lose nothing."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.volumes.copies import CURRENT, DIVERGED, copies_of, locked_copies
from orch_manager.store.changes import Event
from orch_manager.volumes.operations.planner import Planner
from orch_model.backups.times import backup_time
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.objects_pb2 import NODE_STOP_REASON_NONE, NODE_STOP_REASON_SHUTDOWN, VolumeCopy
from orch_proto.types_pb2 import TASK_STATE_FAILED
from orch_rpc.errors import FailedPrecondition, OrchError, SourceUnreadable, Unavailable
from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases import operations as ops
from support.simulation.releases.nodes import ProgramNode
from support.simulation.releases.player import play
from support.simulation.releases.stacks import Shape
from support.simulation.releases.world import World
from support.simulation.virtual_time import run

DATA, LOGS = "shop_data", "shop_logs"
SINGLE = Shape(replicas=1, order="stop-first", volume=True, standby=True)
#: Its two volumes are a group.
POD = replace(SINGLE, pod=True)
OUTAGE = ops.FailOver(outage=True)


def in_world(scenario: Callable[[World], Awaitable[None]]) -> Callable[[], None]:
    """Runs a test on a pod whose volumes have a standby. No promise about copies may be broken."""

    async def whole() -> None:
        world = World(POD)
        await world.start()
        try:
            await ops.Deploy().run(world)
            await asyncio.sleep(90)
            await scenario(world)
            assert not world.facts.broken
            assert not world.facts.stale_starts
        finally:
            await world.finish()

    def test() -> None:
        run(whole())

    return test


def current(world: World, volume: str = DATA) -> VolumeCopy:
    (copy,) = (each for each in copies_of(world.store, volume) if each.state == CURRENT)
    return copy


def nodes(world: World) -> tuple[ProgramNode, ProgramNode]:
    """Returns the node with the data, and that of its standby."""
    by_id = {node.node_id: node for node in world.nodes}
    return by_id[current(world).node_id], by_id[current(world).standby.node_id]


def states(world: World, volume: str = DATA) -> dict[str, int]:
    return {copy.node_id: copy.state for copy in copies_of(world.store, volume)}


def serves(node: ProgramNode) -> bool:
    return {each.role for each in node.processes.values()} == {"site", "sidecar"}


def failover(**options: Any) -> VolumeTransfer:
    return VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=DATA, **options)


async def lose_writes(world: World) -> tuple[ProgramNode, ProgramNode]:
    """Fails over after a write that the standby lacks, and lets the old node return. Returns both nodes."""
    old, new = nodes(world)
    old.commit_row(DATA)
    old.lose_power()
    await world.fail_over(DATA)
    old.connected = True
    await asyncio.sleep(30)
    assert serves(new)
    assert old.diverged == {DATA}
    return old, new


@in_world
async def test_a_failover_needs_consent_to_its_snapshot(world: World) -> None:
    """The group switches together, and the status states the time of the data."""
    old, new = nodes(world)
    moment = backup_time(current(world).standby.taken_at_unix_ms)
    old.lose_power()
    plan = await world.api.volumes.plan_failover(LOGS)
    assert f"The standby on {new.node_id} is from {moment}. {old.node_id} was last heard at" in plan.summary
    assert "may still be serving" in plan.summary
    for request in (failover(), failover(snapshot_id="another")):
        with pytest.raises(FailedPrecondition, match="not been confirmed"):
            await world.transfer(request)
    await world.transfer(failover(snapshot_id=plan.snapshot_id))
    await asyncio.sleep(20)
    assert states(world) == states(world, LOGS) == {old.node_id: DIVERGED, new.node_id: CURRENT}
    assert serves(new)
    assert any(f"with the data as of {moment}" in each.summary for each in await world.api.cluster.status("shop"))


@pytest.mark.long
@in_world
async def test_a_new_leader_does_not_claim_to_have_heard_the_node(world: World) -> None:
    """It knows only since when the node is down."""
    nodes(world)[0].lose_power()
    await ops.ChangeLeader().run(world)
    assert "has been down since" in await world.fail_over(DATA)


@pytest.mark.long
@in_world
async def test_a_failover_brings_back_missing_and_lost_data(world: World) -> None:
    """One missing volume takes its group along. A removed node leaves no record."""
    old, new = nodes(world)
    old.remove(LOGS)
    assert "does not find the data" in await world.fail_over(DATA)
    await asyncio.sleep(120)
    assert serves(new)
    assert not old.processes
    _, third = nodes(world)
    await ops.RemoveNode(world.nodes.index(new)).run(world)
    await asyncio.sleep(5)
    assert "has been removed" in await world.fail_over(DATA)
    await asyncio.sleep(20)
    assert serves(third)
    assert new.node_id not in states(world)


@pytest.mark.slow
@in_world
async def test_a_failover_is_a_move_if_the_node_answers(world: World) -> None:
    """The old node becomes the standby, and its stale copy goes."""
    old, new = nodes(world)
    old.commit_row(DATA)
    assert "this is a move to the standby" in await world.fail_over(DATA)
    assert nodes(world) == (new, old)
    await asyncio.sleep(120)
    assert serves(new)
    assert states(world) == {new.node_id: CURRENT}
    assert not old.disk


@in_world
async def test_the_plan_of_a_failover_makes_the_checks_of_its_move(world: World) -> None:
    """It does not promise a move that is then refused."""
    _, new = nodes(world)
    await world.api.nodes.drain(new.node_id, force=True)
    with pytest.raises(FailedPrecondition, match=f"cannot run on {new.node_id}"):
        await world.api.volumes.plan_failover(DATA)


@in_world
async def test_a_failover_whose_move_fails_offers_the_snapshot(world: World) -> None:
    """The node answers, but cannot read its disk. The loss still needs the user's consent."""
    old, new = nodes(world)
    old.commit_row(DATA)

    def open_end(streams: TransferStreams, what: str, node_id: str, call: Any) -> Any:
        if node_id == old.node_id:
            streams.failed_node = node_id
            raise FailedPrecondition(what, "Input/output error")
        return world.relays.open(what, node_id, call)

    with patch.object(TransferStreams, "open", open_end):
        with pytest.raises(SourceUnreadable, match="Input/output error"):
            await world.transfer(failover(force=True))
        plan = await world.api.volumes.plan_failover(DATA, skip_move=True)
        assert "after the snapshot will be missing" in plan.summary
        with pytest.raises(FailedPrecondition, match="not been confirmed"):
            await world.transfer(failover(skip_move=True))
        world.facts.may_lose = {each.name: each.backup_time_unix_ms for each in plan.volumes}
        await world.transfer(failover(skip_move=True, snapshot_id=plan.snapshot_id))
    assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}
    assert serves(new)


@pytest.mark.guarantee("a volume can have a standby")
@pytest.mark.slow
@in_world
async def test_nothing_deletes_a_diverged_copy(world: World) -> None:
    """Nothing fails back either. A failover onto its node keeps it under another name."""
    old, new = await lose_writes(world)
    (third,) = (node for node in world.nodes if node not in (old, new))
    with pytest.raises(FailedPrecondition, match="has diverged"):
        await world.transfer(VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=DATA, target=old.node_id, force=True))
    await world.transfer(VolumeTransfer(kind=VolumeTransfer.KIND_EVACUATE, source=new.node_id))
    assert current(world).node_id == third.node_id
    await ops.RemoveNode(world.nodes.index(new)).run(world)
    await asyncio.sleep(600)
    assert nodes(world) == (third, old)
    await lose_writes(world)
    (kept,) = (name for name in old.diverged if name.startswith(DATA))
    assert kept.startswith(f"{DATA}-before-restore-")
    assert states(world, kept) == {old.node_id: DIVERGED}


@pytest.mark.long
@in_world
async def test_a_drain_prefers_the_standby_and_needs_a_pool(world: World) -> None:
    """A node without one is refused with its reason."""
    old, new = nodes(world)
    (third,) = (node for node in world.nodes if node not in (old, new))
    for source, target in ((old, new), (new, old)):
        await world.transfer(VolumeTransfer(kind=VolumeTransfer.KIND_EVACUATE, source=source.node_id))
        assert nodes(world) == (target, source)
    third.description.btrfs_problem = "its kernel has no btrfs"
    await ops.ChangeLeader().run(world)
    await asyncio.sleep(10)
    with pytest.raises(FailedPrecondition, match="its kernel has no btrfs"):
        await world.move_volume(DATA, third.node_id)


async def describe(world: World, node: ProgramNode, *, is_stopping: bool) -> None:
    node.description.stop_reason = NODE_STOP_REASON_SHUTDOWN if is_stopping else NODE_STOP_REASON_NONE
    registry = world.manager.registry
    await registry.describe(registry.sessions[node.node_id], node.description)
    await asyncio.sleep(10)


@in_world
async def test_a_shutdown_loses_nothing_until_the_node_returns(world: World) -> None:
    """Only a node that has announced it gets a last snapshot."""
    old, new = nodes(world)
    send_last_snapshots = world.manager.control.transfers.send_last_snapshots
    with pytest.raises(FailedPrecondition):
        await send_last_snapshots(old.node_id)
    for returns in (True, False):
        old.commit_row(DATA)
        await describe(world, old, is_stopping=True)
        assert not await send_last_snapshots(old.node_id)
        assert current(world).standby.is_final
        if returns:
            await describe(world, old, is_stopping=False)
            assert not current(world).standby.is_final
    old.lose_power()
    assert "Nothing is lost" in await world.fail_over(DATA)
    await asyncio.sleep(20)
    assert serves(new)


@pytest.mark.long
@pytest.mark.parametrize(
    ("victim", "is_move"), [("leader", True), ("source", True), ("target", True), ("leader", False), ("target", False)]
)
def test_an_interruption_leaves_the_data_where_it_was(victim: str, *, is_move: bool) -> None:
    """That holds at every step, and the target's diverged copy stays."""

    async def interrupt(world: World, at: int) -> bool:
        source, target = nodes(world)
        steps = 0
        elections: list[asyncio.Task[Any]] = []

        async def before_step() -> None:
            nonlocal steps
            if current(world).node_id == source.node_id:
                steps += 1
                if steps == at and victim == "leader":
                    task.cancel()  # The call ends with the manager that serves it.
                    elections.append(asyncio.create_task(ops.ChangeLeader().run(world)))
                    await asyncio.sleep(1)
                elif steps == at:
                    (source if victim == "source" else target).lose_power()

        if not is_move:
            source.lose_power()
        world.relays.before_step = before_step
        task = asyncio.create_task(world.transfer(failover(force=True)))
        await asyncio.wait([task])
        world.relays.before_step = lambda: asyncio.sleep(0)
        has_failed = task.cancelled() or task.exception() is not None
        with suppress(OrchError, asyncio.CancelledError):
            task.result()
        await asyncio.gather(*elections)
        source.connected = target.connected = True
        await asyncio.sleep(90)
        assert not locked_copies(world.store)
        data_node = source if has_failed else target
        assert current(world).node_id == current(world, LOGS).node_id == data_node.node_id
        assert serves(data_node)
        return has_failed

    async def scenario(world: World) -> None:
        old, new = await lose_writes(world)
        (third,) = (node for node in world.nodes if node not in (old, new))
        await ops.RemoveNode(world.nodes.index(third)).run(world)
        await asyncio.sleep(300)
        for at in range(1, 100):
            if not await interrupt(world, at):
                break
        assert at > 1
        assert any(name.startswith(DATA) for name in old.diverged)

    in_world(scenario)()


@pytest.mark.long
@pytest.mark.parametrize(
    ("shape", "before"),
    [
        (SINGLE, ops.Deploy("crashes")),
        (SINGLE, ops.Deploy("unplaceable")),
        (replace(SINGLE, order="start-first"), ops.Deploy(hurry=True)),
        (replace(SINGLE, route=True, idle=True), ops.FallAsleep()),
        (replace(POD, schedule=True), ops.RunJob()),
        (POD, ops.Maintain(OUTAGE)),
    ],
    ids=["paused", "waiting", "updating", "idle", "pod", "stopped"],
)
def test_the_tasks_follow_the_data(shape: Shape, before: ops.Operation) -> None:
    """A good release serves afterwards, whatever the service was doing."""
    after = [] if isinstance(before, ops.Maintain) else [OUTAGE]
    story = play(shape, ops.Deploy(), ops.Wait(90), before, *after)
    assert story.did(ops.FailOver)
    assert story.now.good_sites or story.last.file.program == "crashes"


@pytest.mark.long
@in_world
async def test_an_outdated_record_gives_way_to_the_snapshot_that_is_there(world: World) -> None:
    """Managers that come from a backup know only a snapshot that has been replaced since."""
    outdated = current(world).standby
    await asyncio.sleep(150)
    old, new = nodes(world)
    moment = backup_time(current(world).standby.taken_at_unix_ms)
    old.lose_power()

    def forget(transaction: Any) -> None:
        for volume in (DATA, LOGS):
            copy = transaction.edit(VolumeCopy, current(world, volume).id)
            copy.standby.CopyFrom(outdated)
            transaction.update(copy)

    await world.store.update(forget, reason="test")
    assert f"is from {moment}" in await world.fail_over(DATA)
    await asyncio.sleep(20)
    assert serves(new)


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", [None, ops.ChangeLeader(), ops.FailOver(), ops.Deploy(hurry=True)], ids=str)
def test_a_partition_ends_with_one_side_serving(meanwhile: ops.Operation | None) -> None:
    """The pod fails over once its lease has ended, and the rows of the old side stay in diverged copies."""
    story = play(replace(POD, failover=True), ops.Deploy(), ops.Wait(90), ops.Partition(120, meanwhile))
    assert story.now.good_sites
    assert [node.diverged for node in story.world.nodes if node.diverged] == [{DATA, LOGS}]


def test_a_short_partition_changes_nothing() -> None:
    """The volume stays where it is, with the rows that were written meanwhile."""
    story = play(replace(SINGLE, failover=True), ops.Deploy(), ops.Wait(90), ops.Partition(20))
    assert story.now.good_sites
    assert not any(node.diverged for node in story.world.nodes)
    assert story.world.facts.writes[DATA] > 20


@pytest.mark.long
@in_world
async def test_the_standby_stays_fresh_during_a_long_move(world: World) -> None:
    """The first pass to a third node may take hours, in which the volume's own node can die."""
    old, standby = nodes(world)
    (third,) = (node for node in world.nodes if node not in (old, standby))
    world.relays.full_copy_s = 600
    moving = asyncio.create_task(world.move_volume(DATA, third.node_id))
    for _ in range(55):
        await asyncio.sleep(10)
        for volume in (DATA, LOGS):
            assert world.manager.registry.clock.unix_ms() - current(world, volume).standby.taken_at_unix_ms < 75_000
        assert max(len(old.snapshots), len(standby.snapshots)) <= 2 * 4
    await moving
    await asyncio.sleep(90)
    assert serves(third)
    assert sum(len(node.snapshots) for node in world.nodes) == 4


def test_the_stacks_status_lists_a_diverged_copy_that_was_renamed() -> None:
    """The third failover returns to the first node, whose copy gets another name."""
    story = play(SINGLE, ops.Deploy(), *[ops.Wait(90), OUTAGE, ops.RestoreNodes()] * 3)
    assert any(each.name.startswith(f"{DATA}-before-restore") for each in story.now.problems)


@in_world
async def test_a_node_that_counts_as_up_but_does_not_answer_may_still_be_serving(world: World) -> None:
    """That is the first seconds of a partition. Nobody knows what is on its disk."""
    with patch.object(Planner, "listed", side_effect=[Unavailable("no answer")] * 2 + [[]] * 20):
        plan = await world.api.volumes.plan_failover(DATA)
    assert "may still be serving" in plan.summary


@in_world
async def test_the_plan_of_a_failover_says_when_the_node_fell_silent(world: World) -> None:
    """The user compares that time with the snapshot's to estimate how many writes will be lost."""
    old, _ = nodes(world)
    old.lose_power()
    lost_ms = world.manager.registry.clock.unix_ms()
    await asyncio.sleep(60)
    plan = await world.api.volumes.plan_failover(DATA)
    assert any(f"heard at {backup_time(lost_ms - 1000 * seconds)}" in plan.summary for seconds in range(10))


@in_world
async def test_a_moved_volume_is_never_without_a_standby(world: World) -> None:
    """The old node has the last snapshot, so it becomes the standby in the write that completes the move."""
    old, new = nodes(world)
    with world.store.watch(VolumeCopy) as watch:
        await world.move_volume(DATA, new.node_id)
        written = [event.new for event in watch.drain() if isinstance(event, Event) and event.new]
    moved = [copy for copy in written if (copy.node_id, copy.state) == (new.node_id, CURRENT)]
    assert {copy.standby.node_id for copy in moved} == {old.node_id}


def test_a_failover_restarts_the_stable_task_with_its_own_port() -> None:
    """The port of the update that is under way belongs to the new revision, so the stable task must not wait for it."""
    shape = Shape(replicas=1, one_per_node=True, failure_action="rollback", health_check=False, long_monitor=False)
    shape = replace(shape, route=True, protected=True, idle=True, secret=True, migration="one-shot")
    shape = replace(shape, volume=True, standby=True, failover=True)
    play(
        shape, ops.Deploy(), ops.RemoveNode(node=2), ops.Deploy(), ops.Deploy(hurry=True, new_port=True), ops.FailOver()
    )


@pytest.mark.parametrize("phase", ["the tasks run", "the tasks have stopped"])
def test_a_move_that_hangs_on_a_failed_disk_gives_way_to_the_failover(phase: str) -> None:
    """Moving the volume away is the natural reaction to a disk that has begun to hang."""

    async def scenario() -> None:
        world = World(replace(POD, failover=True))
        await world.start()
        try:
            await ops.Deploy().run(world)
            await asyncio.sleep(90)
            old, new = nodes(world)

            def open_end(streams: TransferStreams, what: str, node_id: str, call: Any) -> Any:
                if node_id == old.node_id and (phase == "the tasks run" or locked_copies(world.store)):
                    return AsyncMock(__aenter__=lambda _: asyncio.Future())
                return world.relays.open(what, node_id, call)

            with patch.object(TransferStreams, "open", open_end):
                moving = asyncio.create_task(world.move_volume(DATA, new.node_id))
                await asyncio.sleep(60)
                old.description.pool_failure = "the btrfs pool /pool hangs"
                registry = world.manager.registry
                await registry.describe(registry.sessions[old.node_id], old.description)
                await asyncio.sleep(35)
                assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}
                assert serves(new)
                with pytest.raises(SourceUnreadable, match="/pool hangs"):
                    await moving
        finally:
            await world.finish()

    run(scenario())


@pytest.mark.parametrize("effect", ["the tasks crash", "the tasks cannot stop"])
def test_a_failed_disk_fails_over_without_waiting_for_its_tasks(effect: str) -> None:
    """The node stays up. Neither a restart delay nor a task that is stuck on the disk holds up the standby."""

    async def scenario() -> None:
        world = World(replace(POD, failover=True))
        await world.start()
        try:
            await ops.Deploy().run(world)
            await asyncio.sleep(90)
            old, new = nodes(world)
            old.description.pool_failure = "the btrfs pool /pool is missing"
            registry = world.manager.registry
            await registry.describe(registry.sessions[old.node_id], old.description)
            if effect == "the tasks crash":
                old.end_programs(TASK_STATE_FAILED)
            else:
                old.behaviour = replace(old.behaviour, stop_s=100)
            await asyncio.sleep(35)
            assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}
            assert serves(new)
        finally:
            await world.finish()

    with patch("orch_model.services.restart.backoff_ms", return_value=300_000):
        run(scenario())
