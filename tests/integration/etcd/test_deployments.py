"""The datastore behind proxies, load balancers and slow networks, and with files that it did not write."""

import asyncio
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import grpc
import pytest

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd import client
from orch_etcd.directory import write_spec
from orch_etcd.provisioning import check_spec, new_access
from orch_etcd.shared_state import SharedState
from orch_proto.etcd_pb2 import KeyValue
from support.consensus.clusters import numbered, propose, running, write
from support.etcd.etcd_cluster import EtcdCluster
from support.etcd_server import EtcdServer, Proxy

pytestmark = pytest.mark.usefixtures("impatient")


@pytest.fixture
def grpc_proxy(on_own: EtcdCluster) -> Iterator[str]:
    """The URL of etcd's own proxy, which may not listen yet."""
    etcd = on_own.etcd
    command = ["etcd", "grpc-proxy", "start", f"--endpoints={etcd.endpoints[0]}", f"--listen-addr={etcd.host}:2600"]
    with subprocess.Popen(command, cwd=etcd.directory, stderr=subprocess.DEVNULL) as process:
        yield f"http://{etcd.host}:2600"
        process.kill()


@pytest.mark.long
@running
async def test_leases_are_renewed_through_a_grpc_proxy(on_own: EtcdCluster, grpc_proxy: str) -> None:
    """The proxy cancels a stream whose client has finished writing."""
    await on_own.bootstrap()
    on_own.access.spec.endpoints[:] = [grpc_proxy]
    write_spec(on_own.path(1), on_own.access.spec)
    await on_own.start(1)
    await propose(await on_own.leader(), b"x")
    async with on_own.direct() as state:
        assert await state.client.renew_lease((await state.view()).alive[1])


@pytest.mark.long
@running
async def test_leases_are_renewed_as_long_as_reads_succeed(on_own: EtcdCluster) -> None:
    """Otherwise, a slow etcd would leave the cluster without a leader, and no manager would report a problem."""
    with Proxy(on_own.etcd.endpoints[0]) as proxy:
        on_own.access.spec.endpoints[:] = [proxy.url]
        async with on_own.direct() as state:
            lease = await state.client.grant_lease(60)
            proxy.delay_s = 0.55 * client.ATTEMPT_S
            await state.client.get(b"key")
            assert await state.client.renew_lease(lease.id)


@running
async def test_a_sick_member_behind_one_address_is_left(on_own: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A load balancer sends only new connections elsewhere. The same holds for a name with several addresses."""
    monkeypatch.setattr(client, "_RECONNECT_S", 0)
    with EtcdServer(on_own.directory / "sick", members=2, election_ms=100) as sick, Proxy(sick.endpoints[0]) as proxy:
        sick.kill(1)
        on_own.access.spec.endpoints[:] = [proxy.url]
        async with on_own.direct() as state:
            with pytest.raises(ExternalDatastoreError, match="no quorum"):
                await state.client.get(b"key")
            proxy.redirect(on_own.etcd.endpoints[0])
            monkeypatch.setattr(client, "_RETRY_FOR_S", 5)
            await state.client.get(b"key")


@running
@pytest.mark.parametrize(
    ("code", "details"),
    [
        (grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"),
        (grpc.StatusCode.UNKNOWN, "context deadline exceeded"),
        (grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out"),
    ],
)
async def test_a_timeout_has_one_explanation(cluster: EtcdCluster, code: grpc.StatusCode, details: str) -> None:
    """A call's deadline passes in etcd too, and either side may notice first."""
    failure = grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details, "")
    async with cluster.direct() as state:
        assert state.client.endpoints[0].explain(failure).reason == "is too slow or has no quorum"


@running
async def test_a_ca_file_may_have_comments(etcd: EtcdServer, tmp_path: Path) -> None:
    """Bundles name each CA in a comment, and not only in ASCII."""
    spec, bundle = etcd.spec(), tmp_path / "bundle.pem"
    bundle.write_bytes("# Zürich\n".encode() + b"# Z\xfcrich\n" + etcd.authority.ca_file.read_bytes())
    spec.ca_file = str(bundle)
    await check_spec(spec)
    spec.ca_pem, spec.ca_file = new_access(spec).spec.ca_pem, ""
    await check_spec(spec)


@running
async def test_a_snapshot_without_the_rest_of_the_log_is_no_state(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A manager never goes back behind what it knew before a restart, such as a revoked certificate."""

    async def fail(*_: object) -> Sequence[KeyValue]:
        raise ExternalDatastoreError("etcd is gone", "wait")

    await cluster.bootstrap(write_state=lambda stream: stream.writelines([b"snapshot\n"]))
    await write(await cluster.start(1), numbered(3), at_once=1)
    await cluster.stop()
    with monkeypatch.context() as patch:
        patch.setattr(SharedState, "records_from", fail)
        datastore = await cluster.start(1)
        await cluster.problem(1, "etcd is gone")
        assert (datastore.status().applied_index, cluster.machines[1].commands) == (0, [])
    assert await cluster.agree() == [b"snapshot", *numbered(3)]


@running
@pytest.mark.parametrize("file", ["data.key", "client.key"])
async def test_a_manager_with_a_malformed_file_still_names_its_etcd(cluster: EtcdCluster, file: str) -> None:
    """`orch cluster info` shows the prefix and the endpoints."""
    await cluster.bootstrap()
    spec = cluster.access.spec
    if file == "client.key":
        spec.key_file = str(cluster.path(1) / file)
    write_spec(cluster.path(1), spec)
    await asyncio.to_thread((cluster.path(1) / file).write_text, "nonsense")
    status = (await cluster.start(1)).status().external
    assert status is not None
    assert (status.prefix, [each.url for each in status.endpoints]) == (spec.prefix, list(spec.endpoints))
