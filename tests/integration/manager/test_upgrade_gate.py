"""A manager runs neither the leader's services nor its handlers on the old form, and admits no old manager later."""

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

import orch
from orch_agent.daemon import certificate_renewal
from orch_consensus.datastore import Observer
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.server.startup import StartupOptions, prepare_state
from orch_manager.store import batches
from orch_manager.store.schema import unwrap
from orch_manager.store.snapshot import read_snapshot
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade import gate, schema_migration, takeover
from orch_manager.upgrade.versions import SCHEMA_VERSION
from orch_model.compatibility import PREVIOUS_RELEASE
from orch_model.status.problems import NO_LEADER
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Config
from orch_proto.raft_pb2 import RaftJoinRequest
from orch_proto.raft_pb2_grpc import RaftStub
from orch_proto.version import VERSION
from orch_rpc.backups import read_backup
from orch_rpc.channels import is_listening, unix_channel
from orch_rpc.errors import rpc_errors
from orch_rpc.identity import IdentitySource
from orch_rpc.method_access import METHODS, ServedBy
from orch_rpc.tls import joining_channel, manager_channel
from orch_rpc.tokens import JoinToken
from support.manager.manager_cluster import managers, raises_with, until, write
from support.rpc.real_manager import FIRST_MANAGER, RealManager, _initial_state

pytestmark = pytest.mark.slow


@asynccontextmanager
async def upgraded_manager(directory: Path) -> AsyncIterator[tuple[RealManager, Manager, orch.Client]]:
    """Runs the only manager of a cluster on a state with the previous schema version."""
    files, stop = RealManager(directory), asyncio.Event()
    files.identities.save(files.trust.identity)
    initial = _initial_state(files.trust, files.address)
    initial.changes[0].object.cluster.schema_version = SCHEMA_VERSION - 1
    (directory / "first").write_bytes(initial.SerializeToString())
    startup = StartupOptions(directory / "state", FIRST_MANAGER, str(files.address), directory / "first")
    prepared = await prepare_state(startup, None)
    store = Store(lambda machine: prepared.make_datastore(machine, Observer()))
    await store.start()
    for change in initial.changes:
        await store.update(partial(Transaction.create, item=unwrap(change.object)), reason="cluster init")
    await store.stop()
    options = ManagerOptions(
        directory,
        directory / "audit",
        FIRST_MANAGER,
        VERSION,
        listen_address=files.address,
        identity=IdentitySource(files.identities, print),
    )
    manager = Manager(options, prepared.make_datastore)
    running = asyncio.create_task(manager.run(stop))
    try:
        while not running.done() and not is_listening(files.socket):
            await asyncio.wait([running], timeout=0.01)
        async with orch.connect(f"unix://{files.socket}") as client:
            yield files, manager, client
    finally:
        stop.set()
        await running


def test_only_local_methods_are_served_on_the_old_form() -> None:
    """A misspelt name would make the gate refuse a method that an upgrade needs."""
    local = {method.name for method in METHODS.values() if method.served_by is ServedBy.HERE}
    assert local >= gate.SERVED_ON_OLD_FORM


def test_a_state_that_is_too_large_gets_the_advice_to_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restore migrates in memory, where no limit applies."""
    steps = [lambda state: state.put(Config(id="large", spec={"data": bytes(200_000)}))]
    monkeypatch.setattr(schema_migration, "STEPS", {SCHEMA_VERSION - 1: steps})
    monkeypatch.setattr(batches, "TRANSACTION_BYTES", 100_000)

    async def scenario() -> None:
        async with upgraded_manager(tmp_path) as (_, _, client):

            async def is_advised() -> bool:
                return "orch cluster restore" in (await client.cluster.info()).no_leader_advice

            await until(is_advised, "the advice")

    asyncio.run(scenario())


def test_a_failed_schema_migration_changes_nothing_and_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile no leader works, the errors and the status say why, and a backup has the old form."""
    steps = [lambda state: state.put(Config(id="migrated")), lambda _: 1 / 0]
    monkeypatch.setattr(schema_migration, "STEPS", {SCHEMA_VERSION - 1: steps})
    monkeypatch.setattr(takeover, "_RETRY_AFTER_FAILURE_S", 0.05)

    async def scenario() -> None:
        async with upgraded_manager(tmp_path) as (files, manager, client), files.as_local() as (_, stub):
            index = manager.store.index

            async def is_reported() -> bool:
                problems = await client.cluster.status()
                return any(each.key == NO_LEADER and "failed to migrate the schema" in each.cause for each in problems)

            await until(is_reported, "the status")
            with raises_with(orch.Unavailable, "upgrade.schema_migration_failed"):
                await write(stub, "refused")
            with monkeypatch.context() as patch, raises_with(orch.Unavailable, "orch node upgrade"), rpc_errors():
                patch.setattr(gate, "_SCHEMA_MIGRATION_WAIT_S", 0.05)
                await stub.ListLogins(control.ListLoginsRequest())
            assert await client.cluster.unlock_key() == ""
            await client.cluster.backup(backup := io.BytesIO())
            header, _items = read_snapshot(io.BytesIO(read_backup(io.BytesIO(backup.getvalue())).data))
            assert header.schema_version == SCHEMA_VERSION - 1
            assert manager.store.index == index
            assert not manager.registry.is_leader

            steps.pop()
            await stub.ListLogins(control.ListLoginsRequest())
            assert manager.store.get(Config, "migrated")
            await write(stub, "accepted")
            assert not await is_reported()

    asyncio.run(scenario())


def test_an_old_host_joins_only_as_a_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is refused even if it has a manager's certificate."""
    monkeypatch.setattr(certificate_renewal, "VERSION", PREVIOUS_RELEASE)

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            leader, root = cluster.nodes[0], cluster.trust.root_ca
            assert (await leader.info()).cluster.schema_version == SCHEMA_VERSION
            with raises_with(orch.FailedPrecondition, "as a manager", "upgrade it first"):
                await cluster.join()
            token = JoinToken(root.certificate_digest, root.join_tokens.worker).to_text()
            await certificate_renewal.join(leader.address, token, hostname="worker")
            async with manager_channel(leader.address, cluster.trust.identity) as channel:
                with raises_with(orch.FailedPrecondition, "upgrade it first"), rpc_errors():
                    request = RaftJoinRequest(node_id=leader.node_id, raft_id=1, version=PREVIOUS_RELEASE)
                    await RaftStub(channel).Join(request)

    asyncio.run(scenario())


def test_a_client_learns_that_its_version_does_not_fit(tmp_path: Path) -> None:
    """A call or a setting that was removed gets an error with the version to install. Strangers learn no version."""

    async def scenario() -> None:
        async with upgraded_manager(tmp_path) as (files, _, _), unix_channel(files.socket) as channel:
            with raises_with(orch.Unimplemented, "too old", VERSION), rpc_errors("call"):
                await channel.unary_unary("/orch.v1.Control/Removed")(b"")
            with raises_with(orch.InvalidArgument, "too old", VERSION), rpc_errors("call"):
                await channel.unary_unary("/orch.v1.Control/Get")(b"\xf8\x7f\x01")
            async with joining_channel(files.address, files.cluster.roots_pem) as anonymous:
                with pytest.raises(orch.Unimplemented) as caught, rpc_errors("call"):
                    await anonymous.unary_unary("/orch.v1.Control/Removed")(b"")
                assert VERSION not in str(caught.value)

    asyncio.run(scenario())
