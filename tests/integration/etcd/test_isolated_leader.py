"""A leader that reaches etcd but not the other managers gives way, as it would with the embedded datastore."""

import asyncio
import socket
from collections.abc import Iterator
from dataclasses import replace

import pytest

from orch_consensus.datastore import MembershipAction, MembershipChange
from orch_etcd import isolation
from support.consensus.clusters import TIMEOUT_S, member, running
from support.etcd.etcd_cluster import EtcdCluster
from support.polling import until

pytestmark = pytest.mark.slow


@pytest.fixture
def black_hole() -> Iterator[str]:
    """An address that never answers, because its backlog is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        yield f"127.0.0.1:{server.getsockname()[1]}"


@running
async def test_only_a_leader_that_is_cut_off_from_the_majority_transfers_its_leadership(
    cluster: EtcdCluster, black_hole: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One silent follower changes nothing, and neither does one that refuses connections. Two silent ones do."""
    monkeypatch.setattr(isolation, "_INTERVAL_S", 0.02)
    monkeypatch.setattr(isolation, "_CONNECT_TIMEOUT_S", 0.05)
    leader = await cluster.grow(3)
    term = leader.status().term

    async def silence(raft_id: int) -> None:
        change = MembershipChange(MembershipAction.UPDATE_ADDRESS, replace(member(raft_id), address=black_hole))
        await leader.change_membership(change, timeout_s=TIMEOUT_S)

    await silence(2)
    await asyncio.sleep(0.5)  # nothing is to happen
    assert leader.status().term == term
    await silence(3)
    await until(lambda: leader.status().leader_id in {2, 3})
