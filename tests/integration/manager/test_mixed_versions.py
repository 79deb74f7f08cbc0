"""Real managers of the previous release and of this tree have a working leader at every stage of an upgrade."""

import asyncio
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from orch_cli.hosts.manager_state import ARCHIVE_SCRIPT
from orch_manager.upgrade.versions import SCHEMA_VERSION
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.specs_pb2 import NODE_ROLE_WORKER
from support.cluster.old_release import old_python
from support.etcd_server import EtcdServer
from support.manager.manager_cluster import ManagerCluster, ManagerNode, until

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("upgrades keep containers running")]
#: A manager whose schema migration writes a field that the previous release does not know.
MANAGER_WITH_A_STEP = """
from orch_manager.__main__ import main
from orch_manager.store.tables import cluster_of
from orch_manager.upgrade.schema_migration import STEPS

STEPS[max(STEPS)] += (lambda state: cluster_of(state).migration_notes.add(team="none"),)
main()
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> str:
    return old_python(tmp_path_factory.mktemp("old"))


@pytest.fixture(params=["embedded", "etcd"])
def datastore(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[DatastoreSpec | None]:
    if request.param == "embedded":
        yield None
    else:
        with EtcdServer(tmp_path / "etcd") as etcd:
            yield etcd.spec("/orch/")


@asynccontextmanager
async def old_cluster(
    directory: Path, python: str, count: int, datastore: DatastoreSpec | None
) -> AsyncIterator[ManagerCluster]:
    cluster = ManagerCluster(directory, python)
    try:
        await cluster.bootstrap(datastore, schema_version=SCHEMA_VERSION - 1)
        for _ in range(count - 1):
            await cluster.join()
        await cluster.voters(count)
        yield cluster
    finally:
        await cluster.stop()


async def upgrade(node: ManagerNode) -> None:
    await node.stop()
    node.python, node.program = sys.executable, ["-c", MANAGER_WITH_A_STEP]
    await node.start()


async def check_working(cluster: ManagerCluster, *, is_schema_migrated: bool) -> None:
    """Every running manager takes a write, which needs the leader's services. Only an old leader has the old form."""

    async def takes_writes() -> bool:
        for node in cluster.alive():
            await node.write(name := uuid.uuid4().hex)
            assert name in await node.names()
        return True

    await until(takes_writes, "a working leader")
    leader = await cluster.leader()
    assert (await leader.info()).cluster.schema_version == SCHEMA_VERSION - (not is_schema_migrated)
    assert (leader.python == sys.executable) is is_schema_migrated


def check_dry_run(node: ManagerNode) -> None:
    """A running old manager's state can be copied with its own Python, and this version migrates the copy."""
    archive = subprocess.check_output([node.python, "-I", "-c", ARCHIVE_SCRIPT], cwd=node.directory / "state")
    command = [sys.executable, "-m", "orch_manager.upgrade.dry_run", "0"]
    assert subprocess.check_output(command, input=b"\n" + archive) == b"{}"


@pytest.mark.parametrize("count", [1, 2, pytest.param(5, marks=pytest.mark.long)])
def test_an_old_manager_leads_until_the_last_is_upgraded(
    tmp_path: Path, python: str, datastore: DatastoreSpec | None, count: int
) -> None:
    """The leader is always upgraded next, so that there is an election at every stage."""

    async def scenario() -> None:
        async with old_cluster(tmp_path, python, count, datastore) as cluster:
            await asyncio.to_thread(check_dry_run, cluster.nodes[-1])
            for upgraded in range(1, count + 1):
                await upgrade(await cluster.leader())
                await check_working(cluster, is_schema_migrated=upgraded == count)
                assert len(cluster.alive()) == count

    asyncio.run(scenario())


def test_a_new_manager_returns_the_leadership(tmp_path: Path, python: str, datastore: DatastoreSpec | None) -> None:
    """It does so even on etcd, where it would be a quorum alone."""

    async def scenario() -> None:
        async with old_cluster(tmp_path, python, 3, datastore) as cluster:
            first = (await cluster.nodes[0].info()).members[0]  # a leader that resigns prefers the first member
            new = next(node for node in cluster.nodes if node.node_id == first.node_id)
            await upgrade(new)

            async def has_won_an_election() -> bool:
                await check_working(cluster, is_schema_migrated=False)
                leader = await cluster.leader()
                await leader.stop()
                await check_working(cluster, is_schema_migrated=False)
                await leader.start()
                return "upgrade.leadership_returned" in new.log

            await until(has_won_an_election, "an election of the new manager", within_s=60)
            _, since_upgrade = new.log.split("manager.stopped")
            assert "leader.started" not in since_upgrade

    asyncio.run(scenario())


def test_new_managers_migrate_the_schema_when_the_last_old_one_fails(
    tmp_path: Path, python: str, datastore: DatastoreSpec | None
) -> None:
    """When the old manager returns, it stops with a clear message until it is upgraded."""

    async def scenario() -> None:
        async with old_cluster(tmp_path, python, 3, datastore) as cluster:
            old, *others = cluster.nodes
            for node in others:
                await upgrade(node)
                await check_working(cluster, is_schema_migrated=False)
            assert old.process is not None
            old.process.send_signal(signal.SIGSTOP)
            cluster.nodes.remove(old)
            try:
                await check_working(cluster, is_schema_migrated=True)
            finally:
                cluster.nodes.append(old)
                old.process.send_signal(signal.SIGCONT)
            assert await old.wait_for_exit()
            assert f"has schema version {SCHEMA_VERSION}" in old.log
            await check_working(cluster, is_schema_migrated=True)
            await upgrade(old)
            await check_working(cluster, is_schema_migrated=True)

    asyncio.run(scenario())


def test_the_last_old_manager_can_be_demoted(tmp_path: Path, python: str, datastore: DatastoreSpec | None) -> None:
    """The two managers must not pass the leadership back and forth."""

    async def scenario() -> None:
        async with old_cluster(tmp_path, python, 2, datastore) as cluster:
            old, new = cluster.nodes
            await upgrade(new)
            await check_working(cluster, is_schema_migrated=False)
            await new.set_role(old.node_id, NODE_ROLE_WORKER)
            await old.wait_for_exit()
            await check_working(cluster, is_schema_migrated=True)

    asyncio.run(scenario())
