"""Members of etcd that answer, but from the wrong data."""

from pathlib import Path

import grpc.aio
import pytest

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd.keyspace import put
from support.consensus.clusters import propose, running
from support.etcd.etcd_cluster import EtcdCluster
from support.etcd_server import EtcdServer
from support.polling import until

pytestmark = pytest.mark.usefixtures("impatient")


@running
@pytest.mark.parametrize("has_old_state", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_managers_stay_with_most_endpoints(on_own: EtcdCluster, *, has_old_state: bool) -> None:
    """The first endpoint is empty, or was restored from a backup. It is reported, and not believed after a restart."""
    cluster, backup = on_own, on_own.directory / "backup"
    cluster.etcd.endpoints *= 3  # three proxies
    await propose(await cluster.grow(1), b"first")
    del cluster.etcd.endpoints[1:]
    cluster.etcd.ctl("snapshot", "save", str(backup))
    await propose(await cluster.leader(), b"second")
    with EtcdServer(cluster.directory / "stray") as stray:
        if has_old_state:
            stray.restore(backup)
        proxy = cluster.proxies[1][0]
        proxy.redirect(stray.endpoints[0])
        proxy.break_connections()
        datastore = cluster.datastores[1]
        await until(lambda: "another etcd cluster" in str(datastore.status().external))
        await propose(await cluster.leader(), b"third")
        await propose(await cluster.restart(), b"fourth")
        assert await cluster.agree() == [b"first", b"second", b"third", b"fourth"]


@pytest.mark.slow
@running
async def test_the_alarm_about_corruption_is_reported(on_own: EtcdCluster) -> None:
    """Reads still succeed, so an idle cluster would look healthy until its next write."""
    datastore = await on_own.grow(1)
    async with on_own.direct() as state:
        channel: grpc.aio.Channel = state.client.endpoints[0].channel
        await channel.unary_unary("/etcdserverpb.Maintenance/Alarm")(b"\x08\x01\x10\x01\x18\x02")  # activate CORRUPT
        await until(lambda: "etcdctl alarm disarm" in str(datastore.status().external))
        with pytest.raises(ExternalDatastoreError, match="corrupt; replace the member"):
            await state.client.transact([], [put(b"key", b"")])
    on_own.etcd.ctl("alarm", "disarm")
    await propose(await on_own.leader(), b"next")


@pytest.mark.long
def test_a_member_that_was_forced_into_its_own_cluster_is_reported(tmp_path: Path) -> None:
    """It keeps the cluster's ID, and both parts accept writes."""

    @running
    async def scenario(cluster: EtcdCluster) -> None:
        datastore = await cluster.grow(1)
        etcd.split_off(0)

        def reported() -> list[bool]:
            status = datastore.status().external
            return ["--force-new-cluster" in each.problem for each in status.endpoints] if status else []

        await until(lambda: reported() == [True, False, False])
        assert (status := datastore.status().external)
        assert status.voters == 3

    with EtcdServer(tmp_path / "etcd", members=3) as etcd:
        scenario(cluster=EtcdCluster(tmp_path, etcd))
