"""The leader keeps standbys within their period, replaces them, and never deletes the last one."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.state.volumes.copies import CURRENT, ORPHANED
from orch_manager.state.volumes.copy_changes import new_copy, pass_on, record_restored
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.standbys.cleaner import SnapshotCleaner
from orch_manager.volumes.standbys.groups import group_of, record_standby
from orch_manager.volumes.standbys.snapshots import Origin, new_snapshot_id
from orch_proto import defaults
from orch_proto.node_pb2 import NodeCall, NodeCallResult, SnapshotCall
from orch_proto.objects_pb2 import VolumeStandby
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_rpc.errors import FailedPrecondition, NotFound, Unavailable
from support.simulation.client_harness import client
from support.simulation.cluster import service as service_spec
from support.simulation.operation_harness import manual_operation
from support.simulation.standby_harness import PERIOD_S, Pools, with_pools
from support.simulation.volume_harness import database

TAKE, RECEIVE = SnapshotCall.STEP_TAKE, SnapshotCall.STEP_RECEIVE
REPLACE_S = defaults.STANDBY_REPLACE_MS / 1000
long = pytest.mark.long


def parents(pools: Pools) -> list[str]:
    return [call.snapshots[0].parent_id for _, call in pools.calls if call.step == RECEIVE]


async def restart_leader(pools: Pools) -> None:
    await pools.cluster.stop()
    await pools.cluster.start()


@long
@with_pools
async def test_it_stays_within_its_period(pools: Pools) -> None:
    """Nothing happens without the key. Then only the first copy is full, also after an election, and one is kept."""
    await asyncio.sleep(5)
    assert not pools.calls
    await pools.deploy(wait_s=5)
    assert pools.standby().node_id == "node0"
    await asyncio.sleep(PERIOD_S)
    await restart_leader(pools)
    for _ in range(PERIOD_S + 5):
        await asyncio.sleep(1)
        assert pools.age_s() < PERIOD_S + 3
    assert [bool(each) for each in parents(pools)] == [False, True, True]
    assert pools.nodes_with_snapshots() == {"node0": 1, "node2": 1}


@with_pools
async def test_replaced_data_has_no_standby(pools: Pools) -> None:
    """A snapshot of the earlier generation is never recorded. The old standby goes only once there is a new one."""
    store = pools.cluster.store
    await pools.deploy(wait_s=5)
    group = group_of(store, "data")
    pools.faults["node2", TAKE] = "FAILED_PRECONDITION"
    await store.update(partial(record_restored, volume="data", node_id="node2"), reason="import")
    with pytest.raises(FailedPrecondition):
        await store.update(partial(record_standby, group=group, standby=group.standby), reason="late")
    await asyncio.sleep(5)
    assert (pools.standby().snapshot_id, pools.standby().failure.advice) == ("", "mend it")
    assert group.standby.snapshot_id in pools.snapshots["node0", "data"]
    pools.faults.clear()
    await asyncio.sleep(15)
    assert pools.snapshots["node0", "data"] == {pools.standby().snapshot_id} != {group.standby.snapshot_id}


@with_pools
async def test_a_lost_copy_keeps_it(pools: Pools) -> None:
    """Neither the removal of its node nor that of its stack deletes the standby. Only `volume rm` does."""
    api = client(pools.cluster)
    await pools.deploy(wait_s=5)
    standby = pools.standby()
    pools.cluster.agents[2].connected = False
    await api.nodes.remove("node2", force=True)
    await pools.cluster.remove("shop")
    await asyncio.sleep(20)
    await restart_leader(pools)
    await asyncio.sleep(20)
    assert (pools.standby(), pools.snapshots["node0", "data"]) == (standby, {standby.snapshot_id})
    await api.volumes.remove("data", node="node2")
    await asyncio.sleep(5)
    assert not pools.snapshots["node0", "data"]


@long
@with_pools
async def test_a_node_that_is_down_for_long_is_replaced(pools: Pools) -> None:
    """A reboot costs no full copy. The old record stays until the new standby is complete, and nothing goes back."""
    await pools.deploy()
    agent = pools.cluster.agents[0]
    agent.connected = False
    await asyncio.sleep(REPLACE_S / 2)
    assert "node0 cannot take a snapshot now" in pools.standby().failure.why
    agent.connected = True
    await asyncio.sleep(10)
    assert (pools.standby().node_id, pools.standby().HasField("failure"), parents(pools).count("")) == (
        "node0",
        False,
        1,
    )
    pools.full_s = 200
    agent.connected = False
    await asyncio.sleep(REPLACE_S + 2 * PERIOD_S)
    assert (pools.sending, pools.standby().node_id) == (1, "node0")
    await asyncio.sleep(200)
    agent.connected = True
    await asyncio.sleep(PERIOD_S + 20)
    assert (pools.standby().node_id, set(pools.nodes_with_snapshots())) == ("node1", {"node1", "node2"})


@long
@with_pools
async def test_it_follows_the_placement(pools: Pools) -> None:
    """A change of the services or the nodes replaces it at once, whatever the period.

    If no node is eligible, it stays.
    """
    service = database()
    await pools.deploy(service, period_s=86_400)
    service.task.placement.constraints.append("node.id!=node0")
    await pools.deploy(service, period_s=86_400)
    assert (pools.standby().node_id, set(pools.nodes_with_snapshots())) == ("node1", {"node1", "node2"})
    await client(pools.cluster).nodes.drain("node1")
    await asyncio.sleep(REPLACE_S * 2)
    assert "node1 is drained" in pools.standby().failure.why
    assert (pools.standby().node_id, pools.nodes_with_snapshots()["node1"], pools.count(TAKE)) == ("node1", 1, 2)
    await pools.deploy(database(), period_s=86_400)
    assert (pools.standby().node_id, pools.standby().HasField("failure")) == ("node0", False)


@long
@with_pools
async def test_failures(pools: Pools) -> None:
    """A full node is passed over before any task is frozen. A failing source changes no node, and keeps two."""
    pools.faults["node0", RECEIVE] = "RESOURCE_EXHAUSTED"
    await pools.deploy()
    assert (pools.standby().node_id, pools.count(TAKE)) == ("node1", 1)
    pools.faults = {("node2", SnapshotCall.STEP_SEND): "FAILED_PRECONDITION"}
    await asyncio.sleep(REPLACE_S * 2)
    assert pools.standby().failure.why == "on node2: it went wrong"
    assert pools.nodes_with_snapshots() == {"node1": 1, "node2": 2}
    assert pools.count(TAKE) < 15
    pools.faults = {("node1", RECEIVE): "INVALID_ARGUMENT"}
    await asyncio.sleep(PERIOD_S + 5)
    pools.faults.clear()
    pools.calls.clear()
    await asyncio.sleep(2 * PERIOD_S + 10)
    assert [bool(each) for each in parents(pools)[:2]] == [False, True]
    assert (pools.standby().node_id, pools.standby().HasField("failure")) == ("node1", False)


@long
@with_pools
async def test_groups_and_limits(pools: Pools) -> None:
    """Volumes that a deploy joins get one snapshot at once. First copies take turns, and hold up no increment."""
    service = database(on="node2")
    service.task.placement.constraints[:] = ["node.id!=node1"]
    await pools.deploy(service)
    service.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="wal", target="/wal")
    await pools.deploy(service)
    assert pools.standby("wal") == pools.standby() != VolumeStandby()
    others = [database(f"db{number}", volume=f"data{number}", on="node2") for number in range(5)]
    await pools.deploy(service, *others)
    pools.full_s = 100
    await pools.deploy(service, *(database(f"db{number}", volume=f"data{number}") for number in range(5)))
    for _ in range(32):
        await asyncio.sleep(10)
        assert pools.age_s() < PERIOD_S + 5
    assert all(pools.standby(f"data{number}").snapshot_id for number in range(5))
    assert defaults.STANDBY_SENDS_PER_NODE < pools.most_sending <= 2 * defaults.STANDBY_SENDS_PER_NODE


@long
@with_pools
async def test_a_move_interrupts_a_copy(pools: Pools) -> None:
    """It does not wait for a first copy, and the leader starts none until it has ended."""
    pools.full_s = 3600
    await pools.deploy()
    assert pools.sending
    snapshots = pools.cluster.manager.control.transfers.snapshot_locks
    async with asyncio.timeout(100), manual_operation(pools.cluster, "data"), snapshots.take_over(["data"]):
        pools.full_s = 1
        await asyncio.sleep(90)
        assert (pools.sending, pools.count(TAKE)) == (0, 1)
    await asyncio.sleep(10)
    assert pools.nodes_with_snapshots() == {"node0": 1, "node2": 1}


@long
@with_pools
async def test_a_removed_key(pools: Pools) -> None:
    """The standby goes, but not while the volume's own node is down. Any leader cleans a node that was away."""
    await pools.deploy()
    standby_node, _, home = pools.cluster.agents
    home.volumes.volumes.add(name="data", is_subvolume=True)
    home.connected = False
    await asyncio.sleep(30)
    await pools.deploy(period_s=0, wait_s=60)
    assert pools.standby().snapshot_id in pools.snapshots["node0", "data"]
    standby_node.connected, home.connected = False, True
    await asyncio.sleep(30)
    assert (pools.standby(), pools.nodes_with_snapshots()) == (VolumeStandby(), {"node0": 1})
    await restart_leader(pools)
    standby_node.connected = True
    await asyncio.sleep(30)
    assert not pools.nodes_with_snapshots()


@long
@with_pools
async def test_a_restored_state_deletes_nothing_that_it_does_not_know(pools: Pools) -> None:
    """That is a snapshot from a failover to a node that is gone, and one of a volume without any record."""
    await pools.deploy()
    unknown = new_snapshot_id(Origin(pools.cluster.manager.registry.clock.unix_ms(), "gone"), "a")
    for node_id, volume in (("node0", "data"), ("node1", "data"), ("node1", "later")):
        pools.add(node_id, volume, unknown)
    await restart_leader(pools)
    await asyncio.sleep(3 * PERIOD_S)
    assert sum(unknown in ids for ids in pools.snapshots.values()) == 3
    assert pools.age_s() < PERIOD_S + 3


@pytest.mark.slow
@with_pools
async def test_images(pools: Pools) -> None:
    """The standby's node gets a new image at once. If it cannot, the snapshots continue, and the record says so."""
    service = database()
    with patch.object(ImageCopies, "bring") as bring:
        await pools.deploy(service, period_s=86_400)
        bring.side_effect = NotFound("cannot copy it", "no node has it")
        service.task.container.image = "db:2"
        await pools.deploy(service, period_s=86_400)
        assert [(call.args[0], call.args[2]) for call in bring.mock_calls] == [("node0", "db:1"), ("node0", "db:2")]
        await pools.deploy(service, wait_s=2 * PERIOD_S)
        assert pools.standby().failure.why == "node0 lacks the image db:2: no node has it"
        assert pools.age_s() < PERIOD_S + 10
        bring.side_effect = None
        await asyncio.sleep(4 * PERIOD_S)
    assert not pools.standby().HasField("failure")


@long
@with_pools
async def test_it_outlives_its_key_while_the_data_is_missing(pools: Pools) -> None:
    """The node is up, but has lost its pool. Removing the key then must not delete the last of the data."""
    await pools.deploy(wait_s=5)
    standby = pools.standby()
    disk = pools.cluster.agents[2].volumes.volumes
    del disk[:]
    disk.add(name="data", is_subvolume=True, is_missing=True)
    await pools.deploy(period_s=0, wait_s=2 * PERIOD_S)
    assert pools.snapshots["node0", "data"] == {standby.snapshot_id} == {pools.standby().snapshot_id}
    disk[0].is_missing = False
    await asyncio.sleep(2 * PERIOD_S)
    assert not pools.nodes_with_snapshots()


@long
@with_pools
async def test_a_slow_receiver_holds_up_no_other(pools: Pools) -> None:
    """Its volumes fall behind, but the source's standbys on other nodes do not."""

    def services(*, is_placed: bool) -> list[ServiceSpec]:
        found = [database(f"db{number}", volume=f"data{number}", on="node2") for number in range(4)]
        for service, avoided in zip(found, ("node1", "node1", "node1", "node0"), strict=True):
            if is_placed:
                service.task.placement.constraints[:] = [f"node.id!={avoided}"]
        return found

    await pools.deploy(*services(is_placed=False))
    await pools.deploy(*services(is_placed=True))
    pools.receive_s["node0"] = 3600
    await asyncio.sleep(5 * PERIOD_S)
    assert pools.age_s("data3") < PERIOD_S + 5 < pools.age_s("data0")
    pools.receive_s.clear()


@long
@with_pools
async def test_a_node_without_room_for_the_tasks_is_better_than_none(pools: Pools) -> None:
    """Room can be made after the loss of a node, but a standby cannot. The record says what is lacking."""
    service, filler = database(), service_spec("filler", 2)
    filler.task.placement.constraints.append("node.id!=node2")
    for each in (service, filler):
        each.task.resources.reservations.nano_cpus = 3_000_000_000
    await pools.deploy(service, filler, wait_s=3 * PERIOD_S)
    assert pools.age_s() < PERIOD_S + 5
    assert "shop_db cannot run on" in pools.standby().failure.why
    await pools.deploy(service, wait_s=2 * PERIOD_S)
    assert not pools.standby().HasField("failure")


@pytest.mark.parametrize(("is_unconfirmed", "chosen"), [(False, "node1"), (True, "node0")])
def test_only_a_confirmed_copy_attracts_the_standby(chosen: str, *, is_unconfirmed: bool) -> None:
    """A node must not get all the data by claiming that it has an old copy and its snapshots."""

    async def scenario(pools: Pools) -> None:
        copy = new_copy("data", "node1")
        copy.state, copy.is_unconfirmed = ORPHANED, is_unconfirmed
        await pools.cluster.store.update(lambda transaction: transaction.create(copy), reason="test")
        with patch.object(SnapshotCleaner, "nodes_with_snapshots", return_value={"node1"}):
            await pools.deploy(wait_s=5)
        assert pools.standby().node_id == chosen

    with_pools(scenario)()


@with_pools
async def test_a_standby_keeps_to_the_constraints_of_a_service_that_has_not_started(pools: Pools) -> None:
    """The data is imported before the first start, so no replica owns it. node0 would be the first choice."""
    spec = database(replicas=0, volume="imported")
    spec.task.placement.constraints.append("node.id!=node0")
    await pools.deploy(spec)
    await pools.cluster.store.update(
        lambda transaction: record_restored(transaction, "imported", "node2", is_subvolume=True), reason="test"
    )
    await asyncio.sleep(20)
    assert set(pools.nodes_with_snapshots("imported")) == {"node1", "node2"}


@long
@with_pools
async def test_a_node_that_is_silent_about_removed_keys_holds_up_no_standby(pools: Pools) -> None:
    """The leader asks it about each of those volumes, and each call takes until its timeout."""
    ask = NodeCallClient.ask

    async def ask_in_vain(calls: NodeCallClient, node_id: str, call: NodeCall) -> NodeCallResult:
        if node_id != "node1":
            return await ask(calls, node_id, call)
        await asyncio.sleep(defaults.NODE_CALL_TIMEOUT_MS / 1000)
        raise Unavailable("cannot query node1", "it does not answer")

    def add_copies(transaction: Transaction) -> None:
        for number in range(50):
            copy = new_copy(f"other{number}", "node1")
            copy.state, copy.is_subvolume, copy.standby.node_id = CURRENT, True, "node0"
            transaction.create(copy)

    await pools.deploy(wait_s=5)
    with patch.object(NodeCallClient, "ask", ask_in_vain):
        await pools.cluster.store.update(add_copies, reason="test")
        await asyncio.sleep(2 * PERIOD_S)
    assert pools.age_s() < PERIOD_S + 5


@with_pools
async def test_a_host_that_joins_again_keeps_only_its_own_standbys(pools: Pools) -> None:
    """The host gets a new node ID, and a failover must look for the snapshot under that ID."""
    await pools.deploy(wait_s=5)
    for old_id, standby_id in (("node1", "node0"), ("node0", "new-node0")):
        write = partial(pass_on, old_node_id=old_id, new_node_id=f"new-{old_id}")
        await pools.cluster.store.update(write, reason="join")
        assert pools.standby().node_id == standby_id


@with_pools
async def test_a_new_service_that_mounts_the_volume_moves_its_standby(pools: Pools) -> None:
    """After a failover, every service that mounts the volume must be able to run on the standby's node."""
    await pools.deploy(wait_s=5)
    assert pools.standby().node_id == "node0"
    dump = database("dump")
    dump.task.placement.constraints.append("node.id!=node0")
    await pools.deploy(database(), dump, wait_s=2 * PERIOD_S)
    assert pools.standby().node_id == "node1"
