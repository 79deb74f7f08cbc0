"""Disaster recovery with running datastores: forcing a new cluster and restoring a backup."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from orch_consensus.datastore import Member
from orch_consensus.errors import DirectoryInUse, Removed
from orch_raft.driver import EmbeddedDatastore
from orch_raft.recovery import force_new_cluster
from orch_raft.storage import bootstrap_cluster
from support.consensus.clusters import TIMEOUT_S
from support.raft.counting_machine import CountingMachine
from support.raft.raft_cluster import RaftCluster

pytestmark = pytest.mark.usefixtures("steady_leader")

MEMBER = Member(5, "node-5", "192.0.2.5:2377")


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(50):
            await body()

    asyncio.run(bounded())


def test_survivor_forms_new_cluster(tmp_path: Path) -> None:
    """A survivor keeps its state, becomes the leader and notifies old members of their removal."""

    async def body() -> None:
        cluster = RaftCluster(tmp_path)
        cluster.configure(snapshot_every_entries=200, keep_entries=20)
        cluster.detect_failures_quickly()
        await cluster.grow(3)
        leader = await cluster.leader()
        for number in range(300):
            await leader.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        await cluster.agree()
        with pytest.raises(DirectoryInUse):
            force_new_cluster(cluster.path(2))
        await cluster.stop()
        removed = await asyncio.to_thread(force_new_cluster, cluster.path(2), options=cluster.options)
        assert {member.raft_id for member in removed} == {1, 3}
        cluster.datastores.clear()
        survivor = cluster.create(2)
        await survivor.start()
        assert cluster.machines[2].commands == [b"%d" % number for number in range(300)]
        assert [member.raft_id for member in survivor.status().members] == [2]
        assert survivor.status().removed_ids == {1, 3}
        await survivor.propose(b"alone", timeout_s=TIMEOUT_S)
        back = cluster.create(3)
        await back.start()
        with pytest.raises(Removed):
            await asyncio.wait_for(back.wait_stopped(), TIMEOUT_S)
        await cluster.join(4)
        await cluster.agree(2, 4)
        await cluster.stop()

    run(body)


def test_bootstrap_from_backup(tmp_path: Path) -> None:
    """A cluster bootstrapped from a backup has its state and continues its indexes and terms."""

    async def body() -> None:
        directory = tmp_path / "raft"
        bootstrap_cluster(directory, MEMBER, write_state=lambda stream: stream.write(b"one\ntwo\n"), index=700, term=12)
        for number in range(2):
            machine = CountingMachine()
            datastore = EmbeddedDatastore(directory, machine)
            await datastore.start()
            assert machine.commands[:2] == [b"one", b"two"]
            applied = await datastore.propose(b"%d" % number, timeout_s=TIMEOUT_S)
            assert applied.index > 700
            assert applied.term > 12
            await datastore.stop()

    run(body)
