"""Backups of etcd: restoring one sets the log and the term back, although agents have seen later terms."""

import pytest

from orch_etcd.errors import LogRewound
from support.consensus.clusters import TIMEOUT_S, numbered, propose, running, write
from support.etcd.etcd_cluster import EtcdCluster

pytestmark = [pytest.mark.usefixtures("impatient"), pytest.mark.slow]


async def back_up_and_continue(cluster: EtcdCluster) -> int:
    """Backs etcd up after one command, continues for two terms, and returns the last term."""
    await propose(await cluster.grow(2), b"kept")
    cluster.etcd.ctl("snapshot", "save", str(cluster.directory / "backup"))
    for raft_id in (2, 1):
        await (await cluster.leader()).transfer_leadership(raft_id, timeout_s=TIMEOUT_S)
        term = (await propose(await cluster.leader(), b"lost")).term
    await cluster.agree()
    return term


@running
@pytest.mark.parametrize("are_running", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_managers_continue_from_a_restored_etcd(on_own: EtcdCluster, *, are_running: bool) -> None:
    """Running managers stop rather than mix two histories. Once restarted, they lead in a term that nobody has seen."""
    cluster = on_own
    term = await back_up_and_continue(cluster)
    if not are_running:
        await cluster.stop()
    cluster.etcd.restore(cluster.directory / "backup")
    for datastore in cluster.datastores.values() if are_running else ():
        with pytest.raises(LogRewound, match="etcd holds an older state than this manager"):
            await datastore.wait_stopped()
    assert (await propose(await cluster.restart(), b"next")).term > term
    assert await cluster.agree() == [b"kept", b"next"]


@running
@pytest.mark.parametrize(
    ("count", "at_once"), [(5, 5), *(pytest.param(count, 1, marks=pytest.mark.long) for count in (2, 5))]
)
async def test_a_manager_that_missed_the_restore_notices(on_own: EtcdCluster, count: int, at_once: int) -> None:
    """The new log has reached or passed a manager's position, with or without a record that starts there."""
    cluster = on_own
    await back_up_and_continue(cluster)
    await cluster.datastores[1].stop()
    cluster.cut(2)
    cluster.etcd.restore(cluster.directory / "backup")
    await cluster.start(1)
    await write(await cluster.leader(), numbered(count), at_once=at_once)
    cluster.heal()
    with pytest.raises(LogRewound):
        await cluster.datastores[2].wait_stopped()
    await cluster.start(2)
    assert await cluster.agree() == [b"kept", *numbered(count)]
