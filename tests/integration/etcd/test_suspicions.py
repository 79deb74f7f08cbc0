"""Followers that the leader refuses replace it only if it does not answer, and quickly only if they are a majority."""

import asyncio
from collections.abc import Callable

import pytest

from orch_etcd import coordinator
from orch_etcd.coordinator import Coordinator
from support.consensus.clusters import running
from support.etcd.etcd_cluster import EtcdCluster
from support.polling import until


@pytest.fixture
def refuse_one(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """A function that makes the follower which has watched longest find that the leader refuses connections."""
    refusals: asyncio.Queue[None] = asyncio.Queue()
    monkeypatch.setattr(coordinator, "wait_for_exit", lambda _host, _port: refusals.get())
    return lambda: refusals.put_nowait(None)


@running
async def test_only_a_majority_replaces_a_stalled_leader_at_once(
    cluster: EtcdCluster, refuse_one: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that is slow to answer one follower stays. It is replaced as soon as the second is refused too."""
    results: list[bool] = []
    is_suspected = Coordinator._is_suspected_by_majority

    def record(self: Coordinator) -> bool:
        results.append(is_suspected(self))
        return results[-1]

    monkeypatch.setattr(Coordinator, "_is_suspected_by_majority", record)
    monkeypatch.setattr(coordinator, "_MINORITY_PROBE_S", 600)
    term = (await cluster.grow(3)).status().term
    await cluster.agree()
    cluster.cut(1)
    refuse_one()
    await until(lambda: len(results) >= 3)
    assert not any(results)
    assert cluster.datastores[2].status().term == term
    refuse_one()
    assert (await cluster.leader()).status().term == term + 1


@running
async def test_a_sole_follower_replaces_a_silent_leader_before_its_lease_ends(
    cluster: EtcdCluster, refuse_one: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With two managers there is never a majority of followers."""
    monkeypatch.setattr(coordinator, "_MINORITY_PROBE_S", 0.1)
    await cluster.grow(2)
    await cluster.agree()  # the follower must know that it is a voter
    cluster.cut(1)
    refuse_one()
    assert await cluster.leader() is cluster.datastores[2]


@running
async def test_a_running_leader_answers_the_probes_of_all_followers(cluster: EtcdCluster) -> None:
    """No probe is left that could later count towards a majority."""
    await cluster.grow(1)
    async with cluster.direct() as state:
        leader = (await state.view()).leader
        for raft_id in (2, 3):
            await state.probe(leader, raft_id)
        while (await state.view()).prober_ids:  # noqa: ASYNC110  # `running` limits the time
            await asyncio.sleep(0.01)
        assert (await state.view()).leader == leader
