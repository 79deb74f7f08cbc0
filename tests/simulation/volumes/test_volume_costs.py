"""Neither a worker's answers nor a team's volumes stall the leader."""

import asyncio
from collections import Counter
from collections.abc import Coroutine
from typing import Any
from unittest.mock import Mock, patch

import pytest

from orch_manager.state.volumes import copies as volume_copies
from orch_manager.state.volumes import copy_changes
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.volumes import groups
from orch_manager.volumes.backups.groups import backup_group
from orch_model.volumes.policies import SLOT
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Volume
from orch_proto.specs_pb2 import SNAPSHOT_METHOD_BTRFS, VolumeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from support.simulation.backup_harness import Harness, with_target
from support.simulation.cluster import SimulatedCluster
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.virtual_time import run
from support.simulation.volume_harness import database, simulated

pytestmark = pytest.mark.slow


async def most_calls_in_one_step(counted: Mock, work: Coroutine[Any, Any, None]) -> int:
    task = asyncio.create_task(work)
    most = 0
    for _ in range(2000):
        counted.reset_mock()
        await asyncio.sleep(0)
        most = max(most, counted.call_count)
    await task
    return most


@simulated
async def test_a_long_listing_shares_the_event_loop(cluster: SimulatedCluster) -> None:
    listed = cluster.agents[1].volumes
    listed.volumes.extend(LocalVolume(name=f"v{number}", is_kept=True, stale_below=1) for number in range(100))
    inventory = cluster.manager.control.volumes.inventory
    with patch.object(volume_copies, "actual_state", wraps=volume_copies.actual_state) as actual_state:
        assert 0 < await most_calls_in_one_step(actual_state, inventory._update_notes("node1", listed)) < 10
        volume_copies.require_deletable(cluster.store, "cannot remove it", "data", "node1", listed.volumes)
        assert not actual_state.called


@simulated
async def test_a_long_prune_shares_the_event_loop(cluster: SimulatedCluster) -> None:
    volumes = cluster.manager.control.volumes
    removals = volumes._record_removals({"node1": [f"v{number}" for number in range(100)]})
    with patch.object(volumes, "_unused_records", return_value=[]) as search:
        assert 0 < await most_calls_in_one_step(search, removals) < 10


@with_target
async def test_the_cost_of_a_group_is_linear_in_a_tasks_mounts(harness: Harness) -> None:
    spec = database(volume="shop_data", on="node2")
    for number in range(29):
        spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=f"shop_{number}", target=f"/{number}")
    await harness.protect(spec)
    with patch.object(groups, "volume_sources", wraps=volume_copies.volume_sources) as read_mounts:
        assert len(backup_group(harness.cluster.store, "cannot save it", "shop_data").volumes) == 30
    assert 0 < read_mounts.call_count < 5


@with_target
async def test_a_group_that_no_backup_can_describe_is_refused_with_advice(harness: Harness) -> None:
    spec = database(volume="shop_data", on="node2")
    for number in range(100):
        spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=f"shop_{number}", target=f"/{number}")
    await harness.protect(spec)
    assert "more than 100 volumes" in str(harness.record())


@with_target
async def test_groups_are_not_searched_in_the_reserved_threads(harness: Harness) -> None:
    """All of a team's volumes can be due at once, and writes and failovers need those threads."""
    await harness.set_target()
    with patch.object(Store, "read_in_thread", side_effect=LookupError) as read, pytest.raises(LookupError):
        await harness.control.backups.saver.find_group("shop_data")
    owner, _ = read.call_args.args
    assert owner


def test_the_numbers_in_a_volumes_name_add_nothing_to_the_cost_of_the_status() -> None:
    """A worker chooses the names that it lists, and any number in them might be a slot."""

    async def cost(name: str) -> Counter[str]:
        cluster = SimulatedCluster(1, nodes=1)
        await cluster.start()
        per_slot = VolumeSpec(annotations={"name": f"data-{SLOT}"}, snapshots=SNAPSHOT_METHOD_BTRFS)

        def fill(transaction: Transaction) -> None:
            transaction.create(Volume(id="per-slot", spec=per_slot))
            for number in range(20):
                found = LocalVolume(name=f"{name}-{number}", is_subvolume=True)
                copy_changes.record_found(transaction, "node0", found)
                copy_changes.record_created(transaction, found.name, "node0", has_data=True)

        await cluster.store.update(fill, reason="test")
        calling_as(LOCAL)
        with lines_run() as lines:
            await cluster.manager.control.cluster.info(stale=False)
        await cluster.finish()
        return lines

    assert_no_growth(run(cost("data" + "-1" * 5)), run(cost("data" + "-1" * 100)))


@simulated
async def test_a_slot_among_many_numbers_still_finds_its_policies(cluster: SimulatedCluster) -> None:
    spec = VolumeSpec(annotations={"name": f"v1.22.3-{SLOT}-40"}, snapshots=SNAPSHOT_METHOD_BTRFS)
    await cluster.store.update(lambda tx: tx.create(Volume(id="per-slot", spec=spec)), reason="test")
    assert policies_of(cluster.store, "v1.22.3-17-40") == spec
    assert policies_of(cluster.store, "v1.22.4-17-40") == VolumeSpec()
