"""Real manager processes on a real etcd: joining, locking, and running without the state."""

import asyncio
import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd.directory import read_access, write_directory
from orch_manager import datastores
from orch_proto import ca_pb2, raft_pb2
from orch_proto import control_pb2 as control
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.raft_pb2_grpc import RaftStub
from orch_proto.specs_pb2 import NodeRole
from orch_raft.storage import is_locked
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.channels import unix_channel
from orch_rpc.errors import PermissionDenied, Unavailable, rpc_errors
from orch_rpc.tls import manager_channel
from support.etcd_server import EtcdServer, Proxy
from support.manager.manager_cluster import CLUSTER_ID, ManagerNode, managers, raises_with, until
from support.manager.operations import make_backup, unlock_key

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    with EtcdServer(tmp_path_factory.mktemp("etcd"), tls=True) as server:
        yield server


async def reported_problem(node: ManagerNode) -> str:
    """Waits until the manager tells orchd about a problem, and returns it."""
    file = node.directory / "problem"
    await until(lambda: asyncio.to_thread(file.exists), "a problem is reported")
    return "; ".join(json.loads(file.read_text()).values())


@pytest.mark.long
def test_a_joiner_waits_for_its_certificate_with_the_encryption_key_locked(tmp_path: Path, etcd: EtcdServer) -> None:
    """A joiner names its missing certificate and continues once it is there. Its key is never stored in clear text."""

    async def scenario() -> None:
        async with managers(tmp_path, 1, etcd.spec()) as cluster:
            await cluster.nodes[0].write("kept")
            key = await unlock_key(cluster.nodes[0], control.UNLOCK_KEY_ACTION_LOCK)
            joiner = await cluster.join(start=False)
            cert_file, key_file = tmp_path / "own.crt", tmp_path / "own.key"
            joiner.startup_args[:0] = ["--join", "127.0.0.1:1"]  # a known manager that is gone
            await joiner.start("--datastore-certfile", cert_file, "--datastore-keyfile", key_file)
            assert str(tmp_path / "own.") in await reported_problem(joiner)
            assert is_locked(joiner.directory / "state")
            for issued, file in zip(etcd.authority.issue("own"), (cert_file, key_file), strict=True):
                shutil.copy(issued, file)
            await cluster.voters(2)
            await joiner.write("forwarded")

            await joiner.stop(signal.SIGKILL)
            with pytest.raises(AssertionError, match="ended at its start"):
                await joiner.start()
            assert await joiner.wait_for_exit() == 4
            (joiner.directory / "unlock.key").write_text(key)
            await joiner.start()
            assert await joiner.names() == {"kept", "forwarded"}

    asyncio.run(scenario())


@pytest.mark.slow
def test_only_a_desired_manager_gets_the_encryption_key(tmp_path: Path, etcd: EtcdServer) -> None:
    """A manager certificate is not enough, even if its holder claims to ask for a real manager."""

    async def scenario() -> None:
        async with managers(tmp_path, 1, etcd.spec()) as cluster:
            first, other = cluster.nodes[0], await cluster.join(start=False)
            identity = other.identities.load()
            assert identity is not None

            async def ask(*metadata: tuple[str, str]) -> raft_pb2.GetDatastoreResponse:
                async with manager_channel(first.address, identity) as channel:
                    with rpc_errors("ask"):
                        request = raft_pb2.GetDatastoreRequest()
                        return await RaftStub(channel).GetDatastore(request, metadata=metadata, timeout=15)

            response = await ask()
            assert response.access.encryption_key
            assert b"PRIVATE KEY" not in response.SerializeToString()
            await first.set_role(other.node_id, NodeRole.NODE_ROLE_WORKER)
            for metadata in ((), Caller(CallerKind.MANAGER, first.node_id, cluster_id=CLUSTER_ID).to_metadata()):
                with raises_with(PermissionDenied, "its desired role is not manager"):
                    await ask(*metadata)

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_removed_manager_exits_with_the_status_that_prevents_a_restart(tmp_path: Path, etcd: EtcdServer) -> None:
    """The datastore's failure decides the exit status, although its leadership changes end first."""

    async def scenario() -> None:
        async with managers(tmp_path, 2, etcd.spec()) as cluster:
            leader = await cluster.leader()
            follower = next(node for node in cluster.nodes if node is not leader)
            await leader.set_role(follower.node_id, NodeRole.NODE_ROLE_WORKER)
            assert await follower.wait_for_exit() == 5

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_manager_without_the_state_answers_nothing(tmp_path: Path, etcd: EtcdServer) -> None:
    """Stale reads, backups and CA calls fail with the cause instead of showing an empty cluster, until etcd is back."""

    async def scenario(proxy: Proxy) -> None:
        async with managers(tmp_path, 1, etcd.spec(endpoints=[proxy.url])) as cluster:
            node = cluster.nodes[0]
            await node.write("kept")
            await node.stop(signal.SIGKILL)
            proxy.cut()
            await node.start()
            assert proxy.url in await reported_problem(node)

            async def root() -> None:
                async with unix_channel(node.socket) as channel:
                    with rpc_errors("ask"):
                        await CAStub(channel).GetRootCertificate(ca_pb2.GetRootCertificateRequest(), timeout=15)

            for call in (node.names(stale=True), node.write("lost"), make_backup(node, tmp_path / "backup"), root()):
                with raises_with(Unavailable, "does not have the cluster's state", proxy.url):
                    await call
            assert not (await node.info(stale=True)).members
            proxy.heal()

            async def is_back() -> bool:
                return await node.names() == {"kept"} and not (node.directory / "problem").exists()

            await until(is_back, "the manager serves again")

    with Proxy(etcd.endpoints[0]) as proxy:
        asyncio.run(scenario(proxy))


@pytest.mark.slow
def test_the_state_is_erased_only_when_nobody_else_uses_it(tmp_path: Path, etcd: EtcdServer) -> None:
    """A manager that wrongly believes that it is the last one deletes nothing."""

    async def scenario() -> None:
        spec = etcd.spec()
        async with managers(tmp_path, 1, spec) as cluster:
            node = cluster.nodes[0]
            write_directory(tmp_path / "other", read_access(node.directory / "state"), raft_id=7)
            with pytest.raises(ExternalDatastoreError, match="another manager is still using it"):
                await datastores.erase_state(tmp_path / "other")
            await node.write("kept")
            await node.stop(signal.SIGKILL)
            await datastores.erase_state(node.directory / "state")
        assert not etcd.ctl("get", "--prefix", spec.prefix)

    asyncio.run(scenario())


@pytest.mark.long
def test_a_lost_encryption_key_can_be_replaced_by_a_locked_copy(tmp_path: Path, etcd: EtcdServer) -> None:
    """The manager then asks for the unlock key, instead of waiting in a state in which it cannot be unlocked."""

    async def scenario() -> None:
        async with managers(tmp_path, 1, etcd.spec()) as cluster:
            node = cluster.nodes[0]
            await unlock_key(node, control.UNLOCK_KEY_ACTION_LOCK)
            await until(lambda: asyncio.to_thread(is_locked, node.directory / "state"), "the key is locked")
            await node.stop(signal.SIGKILL)
            copy = (node.directory / "state" / "data.key").rename(tmp_path / "copy")
            await node.start()
            assert "data.key" in await reported_problem(node)
            copy.rename(node.directory / "state" / "data.key")
            assert await node.wait_for_exit() == 4

    asyncio.run(scenario())


@pytest.mark.long
def test_an_outdated_state_does_not_unlock_the_encryption_key(tmp_path: Path, etcd: EtcdServer) -> None:
    """Somebody damages the record that locked the cluster, so that a restarted manager gets no further."""

    async def scenario() -> None:
        spec = etcd.spec()
        async with managers(tmp_path, 1, spec) as cluster:
            node, listing = cluster.nodes[0], ("get", "--prefix", "--keys-only", f"{spec.prefix}_log/")
            await node.write("kept")
            before = len(etcd.ctl(*listing).split())
            (node.directory / "unlock.key").write_text(await unlock_key(node, control.UNLOCK_KEY_ACTION_LOCK))
            await until(lambda: asyncio.to_thread(is_locked, node.directory / "state"), "the key is locked")
            await node.stop(signal.SIGKILL)
            etcd.ctl("put", etcd.ctl(*listing).split()[before], "nonsense")
            await node.start()
            assert "was altered" in await reported_problem(node)
            await node.info(stale=True)
            await node.stop()
            assert is_locked(node.directory / "state")

    asyncio.run(scenario())
