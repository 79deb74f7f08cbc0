"""Somebody who can write to etcd, or answers in its place, but does not have the encryption key."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from orch_consensus.errors import ReadUnconfirmed
from orch_etcd import endpoints, shared_state
from orch_etcd.directory import read_member
from orch_etcd.endpoints import EtcdEndpoint, read_tls_files
from orch_etcd.provisioning import new_access
from orch_model.datastore import InvalidDatastore, checked_spec
from orch_proto.datastore_pb2 import DatastoreSpec
from support.consensus.clusters import propose, running
from support.etcd.etcd_cluster import EtcdCluster
from support.polling import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("impatient")]


@running
async def test_forged_meta_keys_leave_no_trace(cluster: EtcdCluster) -> None:
    """The manager neither exits nor keeps a forged term, and continues once the change is undone."""
    datastore, keys = await cluster.grow(1), cluster.keys
    await propose(datastore, b"kept")
    for name, value in (
        (keys.term, b"%d" % (1 << 64)),
        (keys.term, b"-1"),
        (keys.written, b"1 1"),
        (keys.written, b"%d 2" % (1 << 64)),
        (keys.state, b"[" * 100_000),
    ):
        original = (await cluster.read(name))[name]
        await cluster.put({name: value})
        await cluster.problem(1, f"{name.decode()}' in etcd is missing or was altered")
        await cluster.put({name: original})
        await cluster.leader()
    await propose(datastore, b"next")
    assert await cluster.agree() == [b"kept", b"next"]
    assert max(datastore.status().term, read_member(cluster.path(1)).term) < 100


@running
async def test_a_forged_leader_is_replaced(cluster: EtcdCluster) -> None:
    """A leader's key without a lease would never expire, and one with another term would put it into the log."""
    datastore, keys = await cluster.grow(1), cluster.keys
    term = datastore.status().term
    await cluster.put({keys.leader: b"7 %d" % term})
    await until(lambda: datastore.status().term > term)
    await cluster.leader()
    term, lease = datastore.status().term, f"--lease={datastore._coordinator.lease.id:x}"
    cluster.etcd.ctl("put", lease, keys.leader.decode(), f"1 {1 << 64}")
    await until(lambda: datastore.status().term > term)
    await propose(await cluster.leader(), b"next")
    assert datastore.status().term < 100


@running
async def test_a_flood_of_meta_keys_is_named(cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_state, "_META_KEYS", 20)
    await cluster.grow(1)
    await cluster.put({b"%sa%d" % (cluster.keys.meta, number): b"" for number in range(20)})
    await cluster.problem(1, "_meta/*' in etcd is missing or was altered")


@running
async def test_reads_continue_after_the_end_of_the_log_was_misstated(cluster: EtcdCluster) -> None:
    """After a restore of etcd, a genuine value from before it can name entries that never come."""
    datastore, keys = await cluster.grow(1), cluster.keys
    original = await cluster.read(keys.written)
    await cluster.put({keys.written: keys.sign(keys.written, 1000, datastore.status().term)})
    with pytest.raises(ReadUnconfirmed):
        await datastore.read_barrier(timeout_s=0.3)
    await cluster.put(original)
    await datastore.read_barrier()


@contextlib.contextmanager
def serving(chunks: Iterable[bytes]) -> Iterator[str]:
    """Yields the URL of a server that sends one answer, in chunks with pauses between them."""
    stop = threading.Event()

    def serve() -> None:
        with contextlib.suppress(OSError), listener.accept()[0] as connection:
            connection.recv(4096)
            for chunk in chunks:
                connection.sendall(chunk)
                if stop.wait(0.02):
                    return

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        stop.set()


@running
@pytest.mark.parametrize("quota", [b"", b"-5", b"1e30", b"endless"])
async def test_hostile_metrics_are_ignored(quota: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """An answer that never ends would keep the manager from reading its corrected settings."""
    monkeypatch.setattr(endpoints, "_HTTP_TIMEOUT_S", 0.3)
    answer = b"HTTP/1.0 200 OK\r\n\r\netcd_server_quota_backend_bytes "
    with serving([answer, *[b" "] * 500, b"7"] if quota == b"endless" else [answer + quota]) as url:
        endpoint = EtcdEndpoint(url, read_tls_files(DatastoreSpec()))
        assert await asyncio.to_thread(endpoint.quota_bytes) == 0
        await endpoint.channel.close(None)


@pytest.mark.parametrize("host", ["a..b", ".", "a" * 64])
def test_a_host_name_that_cannot_be_looked_up_is_refused(host: str) -> None:
    with pytest.raises(InvalidDatastore, match="not a valid endpoint"):
        checked_spec(DatastoreSpec(endpoints=[f"https://{host}:2379"]))


def test_only_certificates_are_passed_on_from_the_ca_file(cluster: EtcdCluster, tmp_path: Path) -> None:
    spec = cluster.access.spec
    (tmp_path / "bundle").write_text(Path(spec.ca_file).read_text() + Path(spec.key_file).read_text())
    spec.ca_file, expected = str(tmp_path / "bundle"), spec.ca_pem
    assert new_access(spec).spec.ca_pem == expected
    spec.ca_file = "/" + "x" * 300  # as on a manager that lacks the file
    assert new_access(spec).spec.ca_pem == expected
