"""etcd's limits: the size of a request, its quota and its history."""

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Any

import pytest

from orch_consensus.errors import DatastoreFull, ExternalDatastoreError, ProposalOutcomeUnknown
from orch_etcd.errors import QuotaExceeded
from orch_etcd.keyspace import put
from orch_etcd.shared_state import SharedState
from orch_proto.defaults import ENTRY_BYTES, MIB
from support.consensus.clusters import check_outcomes, numbered, propose, running, write
from support.etcd.etcd_cluster import QUOTA_BYTES, EtcdCluster
from support.etcd_server import EtcdServer
from support.polling import until

pytestmark = pytest.mark.slow

ADVICE = "etcd is out of space; run `etcdctl defrag --cluster` and then `etcdctl alarm disarm`"


def follow_advice(etcd: EtcdServer) -> None:
    """Does what the error of a full etcd says."""
    etcd.ctl("defrag", "--cluster")
    etcd.ctl("alarm", "disarm")


def is_compacted(etcd: EtcdServer, *, revision: int) -> bool:
    """Returns whether the history no longer contains a revision."""
    try:
        etcd.ctl("get", "/any", f"--rev={revision}")
    except AssertionError as error:
        return "has been compacted" in str(error)
    return False


async def fill_history(cluster: EtcdCluster) -> None:
    """Overwrites a key of somebody else's until etcd is full."""
    with pytest.raises(DatastoreFull):  # noqa: PT012
        async with cluster.direct() as state:
            for _ in range(1000):
                await state.client.transact([], [put(b"/somebody-else", bytes(QUOTA_BYTES // 16))])


@running
async def test_the_largest_batch_fits_into_a_request(tmp_path: Path, etcd: EtcdServer) -> None:
    """1.5 MiB is not 1.5 MiB: etcd's limit also counts the keys, and what is added to each entry."""
    cluster = EtcdCluster(tmp_path, etcd, "/" + "long" * 60)
    commands = [bytes(ENTRY_BYTES // 1024)] * 1024
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await write(await cluster.grow(1), commands, at_once=1024)
        assert cluster.recorders[1].batches == [1024]
        with pytest.raises(ExternalDatastoreError, match="too large; set its --max-request-bytes"):
            await cluster.put({b"/too-large": bytes(3 * MIB // 2)})


@running
@pytest.mark.usefixtures("impatient")
async def test_a_full_etcd_does_not_take_the_managers_with_it(on_own: EtcdCluster) -> None:
    """A full etcd refuses writes and leases. Managers read and restart, and write again once its advice is followed."""
    cluster = on_own
    leader = await cluster.grow(2)
    await write(leader, numbered(10))
    await fill_history(cluster)
    with pytest.raises(DatastoreFull, match=ADVICE):
        await propose(leader, b"refused")
    await leader.read_barrier()
    await cluster.stop()
    for raft_id in (1, 2):
        await (await cluster.start(raft_id)).read_barrier()
        assert cluster.machines[raft_id].commands == numbered(10)
        await cluster.problem(raft_id, ADVICE)
    await until(lambda: is_compacted(cluster.etcd, revision=2))
    follow_advice(cluster.etcd)
    await propose(await cluster.leader(), b"next")
    assert await cluster.agree() == [*numbered(10), b"next"]
    await until(lambda: not any(datastore.status().problem for datastore in cluster.datastores.values()))


@running
async def test_writes_that_fill_etcd_take_effect_as_their_callers_were_told(on_own: EtcdCluster) -> None:
    """A full etcd: the state itself outgrows the quota, and snapshots fail too. A higher quota brings it back."""
    cluster = on_own
    cluster.configure(snapshot_every_entries=3)
    leader = await cluster.grow(1)
    writes = {}
    with pytest.raises(DatastoreFull):  # noqa: PT012
        for number in numbered(1000):
            data = number + bytes(QUOTA_BYTES // 16)
            writes[data] = propose(leader, data)
            await writes[data]
    await cluster.stop()
    cluster.etcd.kill()
    cluster.etcd.flags.append(f"--quota-backend-bytes={10 * QUOTA_BYTES}")
    cluster.etcd.start()
    follow_advice(cluster.etcd)
    await propose(await cluster.restart(), b"next")
    await check_outcomes(cluster, writes)


@running
async def test_a_write_that_etcd_applies_but_calls_too_much_is_acknowledged(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full etcd applies a transaction that was already accepted, and then answers that it has no space."""
    leader = await cluster.grow(1)
    append = SharedState.append

    async def apply_and_refuse(*arguments: Any) -> bool:
        await append(*arguments)
        raise QuotaExceeded

    monkeypatch.setattr(SharedState, "append", apply_and_refuse)
    await write(leader, numbered(2), at_once=1)
    await cluster.restart()
    assert cluster.machines[1].commands == numbered(2)


@running
async def test_a_refusal_is_not_final_while_an_earlier_attempt_may_arrive(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full etcd refuses the second attempt at a write, but the first is still on its way."""
    leader = await cluster.grow(1)
    attempts = []

    async def refuse(*arguments: Any) -> bool:
        attempts.append(arguments)
        raise QuotaExceeded(was_repeated=True)

    with monkeypatch.context() as patch:
        patch.setattr(SharedState, "append", refuse)
        with pytest.raises(ProposalOutcomeUnknown, match="out of space"):
            await propose(leader, b"late")
        with pytest.raises(DatastoreFull):
            await propose(leader, b"refused")
    await SharedState.append(*attempts[0])
    await until(lambda: cluster.machines[1].commands)
    await propose(leader, b"next")
    assert await cluster.agree() == [b"late", b"next"]


@running
@pytest.mark.parametrize("is_skipped", [False, True])
async def test_compaction_can_be_left_to_the_owner_of_etcd(cluster: EtcdCluster, *, is_skipped: bool) -> None:
    """Compaction is for the whole of etcd: it discards the history of other users' keys, unless it is turned off."""
    cluster.access.spec.skip_compaction = is_skipped
    cluster.configure(snapshot_every_entries=10)
    revision = json.loads(cluster.etcd.ctl("put", "/theirs", "old", "--write-out=json"))["header"]["revision"]
    await write(await cluster.grow(1), numbered(20))
    await until(lambda: cluster.recorders[1].snapshots)
    assert is_compacted(cluster.etcd, revision=revision) != is_skipped


@running
@pytest.mark.parametrize("quotas", [2, pytest.param(20, marks=pytest.mark.long)])
async def test_steady_writes_do_not_fill_etcd(tmp_path: Path, quotas: int) -> None:
    """With the default settings, a small state can be rewritten for ever, even if the quota is small."""
    quota_bytes = 2 * QUOTA_BYTES
    with EtcdServer(tmp_path / "etcd", quota_bytes=quota_bytes) as etcd:
        cluster = EtcdCluster(tmp_path, etcd)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(cluster.close)
            leader = await cluster.grow(1)
            await until(lambda: leader._connection.monitor.quota_bytes == quota_bytes)
            for _ in range(quotas * 64):
                await propose(leader, bytes(quota_bytes // 64))
                cluster.machines[1].commands.clear()
                await asyncio.sleep(0.005)  # etcd frees space in the background
            assert cluster.recorders[1].snapshot_failures == 0
            assert len(await cluster.read(cluster.keys.log)) < 32
