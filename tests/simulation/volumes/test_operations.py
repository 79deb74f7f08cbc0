"""Operations outlive their clients, lock their volumes, and do only what has been confirmed."""

import asyncio
from contextlib import aclosing
from unittest.mock import patch

import pytest

from orch_manager.relay.image_copies import ImageCopies
from orch_manager.state.volumes.copies import locked_copies
from orch_manager.volumes.operations import locks
from orch_manager.volumes.operations.planning import Plan
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest, ListOperationsRequest, OperationRequest, VolumeTransfer
from orch_proto.objects_pb2 import Operation
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from orch_rpc.errors import Cancelled, FailedPrecondition, NotFound, Unavailable
from support.simulation.backup_harness import Harness, willing_nodes, with_target
from support.simulation.client_harness import client
from support.simulation.cluster import SimulatedCluster
from support.simulation.operation_harness import manual_operation, transfer_outputs
from support.simulation.team_harness import TEAM_MEMBER, call_as
from support.simulation.volume_harness import database, deploy, places, simulated

MOVE = Plan("cannot move", ("data",), "node2", "node1", kind=Operation.KIND_MOVE)


def move(*confirmed: str) -> VolumeTransfer:
    return VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name="data", target="node1", confirmed_volumes=confirmed)


def phases(cluster: SimulatedCluster) -> list[int]:
    return [operation.phase for operation in cluster.store.all(Operation)]


@simulated
async def test_a_move_finishes_after_its_client_has_left(cluster: SimulatedCluster) -> None:
    """Meanwhile, the volume is listed as moving and no other operation gets it. Another client can follow it."""
    user = client(cluster)
    calling_as(LOCAL, "Control/TransferVolume")
    with willing_nodes():
        async with aclosing(cluster.manager.control.transfers.transfer(move())) as outputs:
            operation_id = (await anext(outputs)).operation_id
        with pytest.raises(FailedPrecondition, match=f"operation {operation_id} is moving data"):
            await user.volumes.plan_move("data", "node0")
        messages: list[str] = []
        await user.operations.wait(operation_id, on_progress=lambda report: messages.append(report.message))
    assert "Stopping shop_db.1" in messages
    assert places(cluster) == ["node1"]
    assert phases(cluster) == [Operation.PHASE_SUCCEEDED]


@simulated
async def test_a_move_fetches_the_images_while_the_tasks_run(cluster: SimulatedCluster) -> None:
    """A new node has no images, and fetching them would prolong the downtime. A failed fetch does not stop the move."""
    fetched = []

    async def bring(node_id: str, _image_id: str, name: str, _login: object) -> None:
        await asyncio.sleep(300)
        fetched.append((node_id, name, places(cluster), bool(locked_copies(cluster.store))))
        raise NotFound("cannot copy it", "no node has it")

    calling_as(LOCAL, "Control/TransferVolume")
    with willing_nodes(), patch.object(ImageCopies, "bring", side_effect=bring):
        outputs = [output async for output in cluster.manager.control.transfers.transfer(move())]
    assert fetched == [("node1", "db:1", ["node2"], False)]
    assert "node1 could not fetch the image db:1 in advance: no node has it" in [each.warning for each in outputs]
    assert places(cluster) == ["node1"]


@simulated
async def test_a_cancelled_operation_gives_its_volumes_back(cluster: SimulatedCluster) -> None:
    """Its tasks start again where they were, and its followers learn why it has ended."""
    user = client(cluster)
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        assert [volume.activity for volume in await user.volumes.list()] == ["moving"]
        (listed,) = await user.operations.list()
        assert (await user.operations.cancel(listed.id)).phase == Operation.PHASE_CANCELLED
        assert not locked_copies(cluster.store)
    with pytest.raises(Cancelled):
        await user.operations.wait(listed.id)
    await cluster.converge(within_s=5)
    assert places(cluster) == ["node2"]


@simulated
async def test_the_switch_cannot_be_cancelled(cluster: SimulatedCluster) -> None:
    """The node may have replaced the data already, so the record would be wrong."""
    async with manual_operation(cluster, "data") as operation:
        await operation.take(MOVE)
        await operation.write(locks.prepare_switch, MOVE)
        with pytest.raises(FailedPrecondition, match="already switching"):
            await client(cluster).operations.cancel(cluster.store.all(Operation)[0].id)


@simulated
async def test_a_new_leader_records_open_operations_as_failed(cluster: SimulatedCluster) -> None:
    async with manual_operation(cluster, "data"):
        await cluster.stop()
        await cluster.start()
        await asyncio.sleep(5)
        assert phases(cluster) == [Operation.PHASE_FAILED]
    with pytest.raises(Unavailable, match="the leader has changed"):
        await client(cluster).operations.wait(cluster.store.all(Operation)[0].id)


@simulated
async def test_only_the_newest_finished_operations_are_kept(cluster: SimulatedCluster) -> None:
    """One that still runs is kept however old it is."""
    async with manual_operation(cluster, "other"):
        for _ in range(defaults.FINISHED_OPERATIONS + 5):
            async with manual_operation(cluster, "data"):
                pass
        assert phases(cluster).count(Operation.PHASE_CANCELLED) == defaults.FINISHED_OPERATIONS
        assert phases(cluster).count(Operation.PHASE_RUNNING) == 1
        assert len(cluster.manager.control.transfers.runner._runs) == defaults.FINISHED_OPERATIONS + 1


@simulated
async def test_a_team_sees_and_cancels_only_its_own_operations(cluster: SimulatedCluster) -> None:
    stranger = Caller(CallerKind.USER, "eve", user_role=UserRole.DEPLOY, team="blog")
    calling_as(TEAM_MEMBER, "Control/TransferVolume")
    async with manual_operation(cluster, "data"):
        (own,) = (await call_as(cluster, TEAM_MEMBER, "ListOperations", ListOperationsRequest())).operations
        assert own.author == "dave"
        request = OperationRequest(id=own.id)
        assert not (await call_as(cluster, stranger, "ListOperations", ListOperationsRequest())).operations
        with pytest.raises(NotFound):
            await call_as(cluster, stranger, "CancelOperation", request)
        calling_as(stranger, "Control/FollowOperation")
        with pytest.raises(NotFound):
            await anext(cluster.manager.control.FollowOperation(request, None))
        assert (await call_as(cluster, LOCAL, "ListOperations", ListOperationsRequest())).operations
        await call_as(cluster, TEAM_MEMBER, "CancelOperation", request)


@simulated
async def test_a_move_changes_only_the_volumes_that_were_confirmed(cluster: SimulatedCluster) -> None:
    """A deploy can add a volume to the group while the user reads the plan. Planning itself writes nothing."""
    both = database()
    both.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="wal", target="/wal")
    await deploy(cluster, both)
    with cluster.store.watch() as watch:
        plan = await client(cluster).volumes.plan_move("data", "node1")
        assert not watch.drain()
    assert [volume.name for volume in plan.volumes] == ["data", "wal"]
    with willing_nodes():
        with pytest.raises(FailedPrecondition, match="would also change wal"):
            await transfer_outputs(cluster, move("data"))
        assert not phases(cluster)
        await transfer_outputs(cluster, move("data", "wal"))
    assert places(cluster) == ["node1"]


@with_target
async def test_only_a_backup_that_a_person_asks_for_is_an_operation(harness: Harness) -> None:
    """It can be cancelled, and the next backup is not held up by it."""
    await harness.protect()
    assert not phases(harness.cluster)
    harness.endless = {"volumes/shop_data": 1}
    command = asyncio.create_task(harness.run("shop_data"))
    await asyncio.sleep(10)
    (operation,) = harness.cluster.store.all(Operation)
    assert operation.kind == Operation.KIND_BACKUP
    await client(harness.cluster).operations.cancel(operation.id)
    with pytest.raises(Cancelled):
        await command
    harness.endless = {}
    assert "volumes/shop_data" in await harness.run("shop_data")


@simulated
async def test_no_client_removes_the_volume_of_a_running_operation(cluster: SimulatedCluster) -> None:
    """The leader refuses that even while the operation only copies data, and has not locked the copy yet."""
    request = CallNodesRequest(call={"volume_remove": {"name": "data"}})
    async with manual_operation(cluster, "data"):
        with pytest.raises(FailedPrecondition, match="being moved or restored"):
            await cluster.manager.control.CallNodes(request, None)


@simulated
async def test_a_failure_is_on_record_before_its_follower_learns_of_it(cluster: SimulatedCluster) -> None:
    """Otherwise, the leader would refuse the next command of a script, such as the removal of the volume."""

    async def fail(_run: object) -> None:
        raise FailedPrecondition("cannot move", "the disk is full")

    record = Operation(kind=Operation.KIND_MOVE, volumes=["data"])
    run = await cluster.manager.control.transfers.runner.start("cannot move", record, fail)
    with pytest.raises(FailedPrecondition, match="the disk is full"):
        await run.wait()
    assert phases(cluster) == [Operation.PHASE_FAILED]
