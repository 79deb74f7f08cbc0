"""`orch cluster migrate` with real manager processes and a real etcd."""

import asyncio
import itertools
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from orch_manager.state.autolock import parse_key
from orch_proto.control_pb2 import UnlockKeyAction
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_raft.storage import check_unlock_key, is_locked
from orch_rpc.errors import OrchError
from orch_support.cancellation import TaskGroup
from support.cli.fake_control import orch
from support.etcd_server import EtcdServer
from support.manager.manager_cluster import ManagerCluster, ManagerNode, managers, until
from support.manager.operations import EMBEDDED, migrate, unlock_key

pytestmark = pytest.mark.timeout(240)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    with EtcdServer(tmp_path_factory.mktemp("etcd"), tls=True) as server:
        yield server


async def move(node: ManagerNode, spec: DatastoreSpec, *options: str) -> None:
    result = await migrate(node, spec, *options)
    assert result.status == 0
    assert "has moved" in result.out
    if not spec.endpoints and len((await node.info()).members) == 2:  # on etcd, one of them could fail
        assert "2 managers tolerate the loss of none" in result.err
    else:
        assert not result.err


async def refusal(node: ManagerNode, spec: DatastoreSpec) -> str:
    result = await migrate(node, spec)
    assert result.status
    return result.err


def keys(etcd: EtcdServer, spec: DatastoreSpec) -> list[str]:
    return etcd.ctl("get", "--prefix", "--keys-only", f"{spec.prefix}_").split() if spec.endpoints else []


async def wait_until_on(cluster: ManagerCluster, etcd: EtcdServer, used: DatastoreSpec, other: DatastoreSpec) -> None:
    """Waits until all managers use one datastore, and nothing remains of the other or of the migration."""

    async def is_tidy() -> bool:
        for node in cluster.nodes:
            state = node.directory / "state"
            names = {path.name for path in [*state.iterdir(), *state.glob("obsolete/*")]} - {
                "audit",
                "events",
                "obsolete",
            }
            own = {"datastore.json", "member.json"} if used.endpoints else {"log", "snapshots", "member"}
            if names != {"lock", "data.key", *own} or (await node.info()).datastore.prefix != used.prefix:
                return False
        return not keys(etcd, other)

    await until(is_tidy, "only one datastore remains", within_s=60)


@asynccontextmanager
async def writing(nodes: list[ManagerNode]) -> AsyncIterator[tuple[set[str], list[OrchError]]]:
    """Writes and reads through each manager. Yields the acknowledged names and the errors."""
    written: set[str] = set()
    errors: list[OrchError] = []
    numbers, stop = itertools.count(), asyncio.Event()

    async def write(node: ManagerNode) -> None:
        while not stop.is_set():
            try:
                await node.write(name := f"c{next(numbers)}")
                written.add(name)
                before = set(written)
                assert before <= await node.names()
            except OrchError as error:
                errors.append(error)
            await asyncio.sleep(0.05)

    async with TaskGroup() as group:
        for node in nodes:
            group.create_task(write(node))
        yield written, errors
        stop.set()


@pytest.mark.slow
def test_one_manager_there_and_back(tmp_path: Path, etcd: EtcdServer) -> None:
    """The state and the audit log are kept, the old data is removed, and a copy of it refuses to start."""

    async def scenario() -> None:
        spec = etcd.spec()
        async with managers(tmp_path, 1) as cluster:
            (node,) = cluster.nodes
            await node.write("first")
            assert "nothing was changed" in (await migrate(node, EMBEDDED)).out
            shutil.copytree(node.directory / "state", tmp_path / "copy")
            await move(node, spec)
            await wait_until_on(cluster, etcd, spec, EMBEDDED)
            await node.write("second")
            assert "nothing was changed" in (await migrate(node, DatastoreSpec(endpoints=spec.endpoints))).out
            await move(node, EMBEDDED)
            assert not keys(etcd, spec)
            assert await node.names() == {"first", "second"}
            audit = await orch("--host", f"unix://{node.socket}", "events", "--audit", "--no-follow")
            assert f"migrate the state to {spec.endpoints[0]}" in audit.out

            await node.stop(signal.SIGKILL)
            shutil.rmtree(node.directory / "state")
            (tmp_path / "copy").rename(node.directory / "state")
            with pytest.raises(AssertionError, match="has since moved to another datastore"):
                await node.start()
            assert await node.wait_for_exit() == 3

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2, 3])
def test_writes_wait_and_a_locked_cluster_stays_unlocked(tmp_path: Path, etcd: EtcdServer, count: int) -> None:
    """In every direction no call fails, terms and versions only grow, and the key files stay encrypted."""

    async def scenario() -> None:
        first = etcd.spec()
        route = [EMBEDDED, first, etcd.spec(f"{first.prefix}below/"), EMBEDDED, first, EMBEDDED]
        async with managers(tmp_path, count) as cluster:
            key = await unlock_key(cluster.nodes[0], UnlockKeyAction.UNLOCK_KEY_ACTION_LOCK)
            async with writing(cluster.nodes) as (written, errors):
                for number, (source, target) in enumerate(itertools.pairwise(route)):
                    node = cluster.nodes[number % count]
                    key = await unlock_key(node, UnlockKeyAction.UNLOCK_KEY_ACTION_ROTATE)
                    before = await node.info()
                    await move(node, target)
                    assert not keys(etcd, source)
                    after = await node.info()
                    assert after.raft_term > before.raft_term
                    assert after.raft_index > before.raft_index
                    assert after.cluster == before.cluster
                    for each in cluster.nodes:
                        assert is_locked(each.directory / "state")
                        check_unlock_key(each.directory / "state", parse_key(key))
                    await wait_until_on(cluster, etcd, target, source)
            assert not errors
            for node in cluster.nodes:
                await node.stop(signal.SIGKILL)
                (node.directory / "unlock.key").write_text(key)
                await node.start()
            await cluster.leader()
            assert await cluster.nodes[0].names() == written
            await cluster.join()
            await cluster.voters(count + 1)

    asyncio.run(scenario())


@pytest.mark.long
def test_refusals_name_the_cause_and_change_nothing(tmp_path: Path, etcd: EtcdServer) -> None:
    """A manager that is down, joining or without a certificate is named, and another cluster's state is kept."""

    async def scenario() -> None:
        spec = etcd.spec()
        (tmp_path / "other").mkdir()
        async with managers(tmp_path, 3) as cluster, managers(tmp_path / "other", 1, spec) as other:
            first = await cluster.leader()
            assert "not a valid endpoint" in await refusal(first, DatastoreSpec(endpoints=["etcd-1"]))
            without_certificate = DatastoreSpec(endpoints=spec.endpoints, ca_file=spec.ca_file)
            assert "certificate" in await refusal(first, without_certificate)
            assert "--datastore-overwrite" in await refusal(first, spec)
            assert "running managers" in (await migrate(first, spec, "--datastore-overwrite")).err
            await wait_until_on(cluster, etcd, EMBEDDED, EMBEDDED)
            await other.nodes[0].write("unharmed")
            await other.stop()

            follower = next(node for node in cluster.nodes if node is not first)
            await follower.stop()
            assert f"{follower.name}: not reachable" in (await refusal(first, spec)).replace(
                follower.node_id, follower.name
            )
            await follower.start()
            joiner = await cluster.join(start=False)
            assert "is not complete" in await refusal(first, spec)
            await joiner.start()
            await cluster.voters(4)
            await move(first, spec, "--datastore-overwrite")
            assert not await joiner.names()

    asyncio.run(scenario())


@pytest.mark.long
def test_new_settings_for_the_same_state(tmp_path: Path, etcd: EtcdServer) -> None:
    """Only what is named changes, on every manager. An older copy of the state in another etcd is not the state."""

    async def scenario() -> None:
        spec = etcd.spec()
        async with managers(tmp_path, 2, spec) as cluster:
            first = cluster.nodes[0]
            cert_file, key_file = map(str, etcd.authority.issue("renewed"))
            renewed = DatastoreSpec(endpoints=spec.endpoints, cert_file=cert_file, key_file=key_file)
            term = (await first.info()).raft_term
            assert "new settings" in (await migrate(first, renewed, "--datastore-compaction=off")).out
            assert "nothing was changed" in (await migrate(first, renewed)).out
            for node in cluster.nodes:
                text = (node.directory / "state/datastore.json").read_text()
                assert all(word in text for word in (cert_file, spec.ca_file, spec.prefix, "skip_compaction"))
            assert (await first.info()).raft_term == term

            etcd.ctl("snapshot", "save", str(tmp_path / "snapshot"))
            await first.write("later")
            with EtcdServer(tmp_path / "copy") as copy:
                copy.restore(tmp_path / "snapshot")
                assert "--datastore-overwrite" in await refusal(first, copy.spec(spec.prefix))
                await move(first, copy.spec(spec.prefix), "--datastore-overwrite")
                assert await first.names() == {"later"}
                assert not keys(etcd, spec)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("victim", ["leader", "follower", "all", "etcd", "client"])
@pytest.mark.parametrize("direction", ["to-etcd", "to-embedded", "to-prefix"])
def test_a_kill_at_each_step(tmp_path: Path, etcd: EtcdServer, direction: str, victim: str) -> None:
    """All managers end up on the same datastore with every acknowledged write, and a retry completes the move."""

    async def interrupt(cluster: ManagerCluster, target: DatastoreSpec, event: str) -> None:
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        watched = follower if victim == "follower" and event in ("staged", "switched") else leader
        seen = watched.log.count(f"migration.{event}")
        command = asyncio.create_task(migrate(leader, target))
        while watched.log.count(f"migration.{event}") == seen:
            assert not command.done()
            await asyncio.sleep(0.001)
        if victim == "client":
            command.cancel()
        elif victim == "etcd":
            etcd.kill()
            await asyncio.wait([command], timeout=8)
            await asyncio.to_thread(etcd.start)
        else:
            nodes = {"leader": [leader], "follower": [follower], "all": cluster.nodes}[victim]
            await asyncio.gather(*(node.stop(signal.SIGKILL) for node in nodes))
            await asyncio.wait([command], timeout=3)
            await asyncio.gather(*(node.start() for node in nodes))
        await asyncio.wait([command])

    async def scenario() -> None:
        source = EMBEDDED if direction == "to-etcd" else etcd.spec()
        target = EMBEDDED if direction == "to-embedded" else etcd.spec()
        async with managers(tmp_path, 3, source if source.endpoints else None) as cluster:
            first = cluster.nodes[0]
            async with writing(cluster.nodes[1:]) as (written, _):
                for event in ["paused", "staged", *(["copied"] if target.endpoints else []), "retired", "switched"]:
                    await interrupt(cluster, target, event)
                    await until(lambda event=event: can_write(first, event), "the cluster takes writes")
                    has_moved = (await first.info()).datastore.prefix == target.prefix
                    print(event, has_moved)
                    assert has_moved or event not in ("retired", "switched")
                    await wait_until_on(cluster, etcd, *((target, source) if has_moved else (source, target)))
                    if has_moved:
                        assert "nothing was changed" in (await migrate(first, target)).out
                        await move(first, source)
                await move(first, target)
            for node in cluster.nodes:
                assert written <= await node.names()

    async def can_write(node: ManagerNode, event: str) -> bool:
        await node.write(f"{event}-{next(attempts)}")
        return True

    attempts = itertools.count()
    asyncio.run(scenario())
