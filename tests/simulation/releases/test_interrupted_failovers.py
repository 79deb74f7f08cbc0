"""What a failover does about other operations and about old tasks, and what happens when it is cancelled."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.volumes.copies import CURRENT, DIVERGED, copies_of
from orch_manager.volumes.operations import locks
from orch_manager.volumes.operations.execution import Execution
from orch_manager.volumes.operations.planning import Plan
from orch_model.volumes.operations import is_open
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.objects_pb2 import Operation
from orch_rpc.errors import Cancelled, FailedPrecondition
from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.operation_harness import manual_operation, transfer_outputs
from support.simulation.releases import operations as ops
from support.simulation.releases.nodes import ProgramNode
from support.simulation.releases.stacks import Shape
from support.simulation.releases.world import World
from support.simulation.virtual_time import run

DATA = "shop_data"
MANUAL = Shape(replicas=1, order="stop-first", volume=True, standby=True)
AUTOMATIC = replace(MANUAL, failover=True)


@asynccontextmanager
async def deployed(shape: Shape) -> AsyncIterator[tuple[World, ProgramNode, ProgramNode]]:
    """Yields a cluster, the node with the data, and that of its standby."""
    world = World(shape)
    await world.start()
    try:
        await ops.Deploy().run(world)
        await asyncio.sleep(90)
        (copy,) = copies_of(world.store, DATA)
        by_id = {node.node_id: node for node in world.nodes}
        yield world, by_id[copy.node_id], by_id[copy.standby.node_id]
    finally:
        await world.finish()


def states(world: World) -> dict[str, int]:
    return {copy.node_id: copy.state for copy in copies_of(world.store, DATA)}


async def fail_pool(world: World, node: ProgramNode) -> None:
    node.description.pool_failure = "the btrfs pool /pool hangs"
    registry = world.manager.registry
    await registry.describe(registry.sessions[node.node_id], node.description)


@contextmanager
def faulty_transfers(world: World, node: ProgramNode, *, hangs: bool) -> Iterator[None]:
    """Makes each transfer on a node hang or fail."""

    def open_end(streams: TransferStreams, what: str, node_id: str, call: Any) -> Any:
        if node_id != node.node_id:
            return world.relays.open(what, node_id, call)
        if hangs:
            return AsyncMock(__aenter__=lambda _: asyncio.Future())
        streams.failed_node = node_id
        raise FailedPrecondition(what, "Input/output error")

    with patch.object(TransferStreams, "open", open_end):
        yield


def test_a_failover_cancels_an_import_that_hangs_on_the_failed_disk() -> None:
    """The import's client learns why."""

    async def scenario() -> None:
        async with deployed(AUTOMATIC) as (world, old, new):
            with faulty_transfers(world, old, hangs=True):
                request = VolumeTransfer(kind=VolumeTransfer.KIND_IMPORT, name=DATA, force=True)
                importing = asyncio.create_task(world.transfer(request))
                await asyncio.sleep(60)
                await fail_pool(world, old)
                await asyncio.sleep(35)
            assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}
            assert new.processes
            with pytest.raises(Cancelled, match="failing over"):
                await importing

    run(scenario())


@pytest.mark.parametrize("is_switching", [False, True])
def test_a_failover_cancels_a_restore_that_has_stopped_the_tasks(*, is_switching: bool) -> None:
    """Whatever the restore has left on the failed disk stays there as a diverged copy."""

    async def scenario() -> None:
        async with deployed(AUTOMATIC) as (world, old, new), manual_operation(world, DATA) as operation:
            plan = Plan("cannot restore", (DATA,), old.node_id, old.node_id, kind=Operation.KIND_RESTORE, force=True)
            await operation.take(plan)
            if is_switching:
                await operation.write(locks.prepare_switch, plan)
            await asyncio.sleep(20)
            with faulty_transfers(world, old, hangs=True):
                await fail_pool(world, old)
                await asyncio.sleep(35)
            assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}
            assert new.processes

    run(scenario())


def test_a_failover_that_keeps_failing_leaves_a_later_operation_alone() -> None:
    """A restore on another node is then the only way out, and takes longer than the pause between two attempts."""

    async def scenario() -> None:
        async with deployed(AUTOMATIC) as (world, old, new):
            with faulty_transfers(world, new, hangs=False):
                old.lose_power()
                await asyncio.sleep(45)
                assert states(world) == {old.node_id: CURRENT}
                async with manual_operation(world, DATA):
                    await asyncio.sleep(60)
                    assert [each.kind for each in world.store.all(Operation) if is_open(each)] == [Operation.KIND_MOVE]

    run(scenario())


def test_an_automatic_failover_uses_the_snapshot_after_its_move_has_failed() -> None:
    """The node has lost its lease and still lists the volume, but cannot read it."""

    async def scenario() -> None:
        async with deployed(AUTOMATIC) as (world, old, new):
            leases = world.manager.registry.leases
            with faulty_transfers(world, old, hangs=False), patch.object(leases, "_note_expiry"):
                await asyncio.sleep(35)
            ended = sorted((each.kind, each.phase) for each in world.store.all(Operation))
            assert ended == [
                (Operation.KIND_MOVE, Operation.PHASE_FAILED),
                (Operation.KIND_FAILOVER, Operation.PHASE_SUCCEEDED),
            ]
            assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}

    run(scenario())


@pytest.mark.parametrize("after_s", [10, 25.5, 26.5, 39])
def test_a_cancelled_failover_gives_the_lease_back(after_s: float) -> None:
    """The lease has run out only because the failover withheld it, so no automatic failover follows."""

    async def scenario() -> None:
        async with deployed(AUTOMATIC) as (world, old, _):
            request = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=DATA, skip_move=True, force=True)
            with patch.object(Execution, "stage_snapshot", lambda *_: asyncio.Future()):
                failing_over = asyncio.create_task(world.transfer(request))
                await asyncio.sleep(after_s)
                (operation,) = world.store.all(Operation)
                await world.api.operations.cancel(operation.id)
            with pytest.raises(Cancelled):
                await failing_over
            await asyncio.sleep(60)
            assert states(world) == {old.node_id: CURRENT}
            assert len(world.store.all(Operation)) == 1

    run(scenario())


@pytest.mark.parametrize("stop_s", [8, 1000])
def test_a_failover_without_a_lease_waits_for_the_tasks_on_a_failed_disk(stop_s: int) -> None:
    """Nothing fences them. If they do not stop in time, the failover goes ahead and says that they may still answer."""

    async def scenario() -> None:
        async with deployed(MANUAL) as (world, old, new):
            await fail_pool(world, old)
            old.behaviour = replace(old.behaviour, stop_s=stop_s)
            plan = await world.api.volumes.plan_failover(DATA)
            request = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=DATA, snapshot_id=plan.snapshot_id)
            failing_over = asyncio.create_task(transfer_outputs(world, request))
            await asyncio.sleep(6)
            assert (bool(old.processes), states(world)) == (True, {old.node_id: CURRENT})
            outputs = await asyncio.wait_for(failing_over, 120)
            assert states(world) == {old.node_id: DIVERGED, new.node_id: CURRENT}
            assert "in a diverged copy" in plan.summary
            assert "may still be serving" in plan.summary
            is_warned = any(f"switch {old.node_id} off" in output.warning for output in outputs)
            assert is_warned == bool(old.processes) == (stop_s == 1000)

    run(scenario())
