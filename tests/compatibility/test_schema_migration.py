"""The previous release's schema is migrated in one transaction, and older state is refused without a change."""

import asyncio
import io
import json
import lzma
import subprocess
import sys
from base64 import b64decode
from pathlib import Path

import pytest

import orch
from compatibility.fixtures import DIRECTORY, Release, backup_of, running_store
from orch_agent.daemon.manager_files import ManagerFiles
from orch_agent.daemon.manager_process import ManagerRunner, ManagerSettings, ManagerStartup
from orch_agent.host.accounts import Account
from orch_consensus.datastore import Member, Observer
from orch_consensus.errors import StateUnsupported
from orch_etcd import directory as etcd_directory
from orch_etcd.client import EtcdClient
from orch_etcd.endpoints import read_tls_files
from orch_etcd.keyspace import end_of, put
from orch_manager import datastores
from orch_manager.events.derivation import EventDeriver
from orch_manager.restore import restore
from orch_manager.stacks.sources import read_source
from orch_manager.state.autolock import parse_key
from orch_manager.store.changes import Action, Event
from orch_manager.store.schema import KINDS, copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade import leases, rollouts, schema_migration, versions
from orch_model.compatibility import PREVIOUS_RELEASE
from orch_model.services.canary import awaits_promotion
from orch_model.services.rollouts import update_state
from orch_proto.control_pb2 import GetStackSourceRequest
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_CANARY,
    ROLLOUT_PHASE_ROLLED_BACK,
    ROLLOUT_PHASE_SUCCEEDED,
    Cluster,
    Config,
    Service,
    Stack,
    Task,
    Volume,
    VolumeCopy,
)
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, UPDATE_STATE_COMPLETED, UPDATE_STATE_ROLLBACK_COMPLETED
from orch_raft.storage import bootstrap_cluster
from orch_rpc.backups import read_backup
from orch_rpc.errors import InvalidArgument
from orch_rpc.identity import IdentityStore
from orch_support.cancellation import TaskGroup
from support.cluster.old_release import old_python
from support.etcd_server import EtcdServer
from support.manager.manager_cluster import until
from support.manager.states import state_of

pytestmark = pytest.mark.guarantee("upgrades keep containers running")
PREVIOUS, TOO_OLD = Release(DIRECTORY / PREVIOUS_RELEASE), Release(DIRECTORY / "0.1.0")
REFUSAL = r"orch 0\.1\.0.*nothing was changed.*orch 0\.2\.0"


def without_stamp(reader: StoreReader) -> dict[tuple[str, str], bytes]:
    """Returns the bytes of every object, without the cluster's schema version and the record of that write."""
    cluster = copy_of(cluster_of(reader))
    cluster.schema_version = cluster.meta.version_index = cluster.meta.updated_at_unix_ms = 0
    items = [cluster, *(item for kind in KINDS if kind is not Cluster for item in reader.all(kind))]
    return {(type(item).__name__, item.id): item.SerializeToString(deterministic=True) for item in items}


def label_services(transaction: Transaction) -> None:
    for service in transaction.all(Service):
        edited = transaction.edit(Service, service.id)
        edited.spec.annotations.labels["migrated"] = "yes"
        transaction.update(edited)


def count_labels(transaction: Transaction) -> None:
    count = sum("migrated" in service.spec.annotations.labels for service in transaction.all(Service))
    transaction.create(Config(id=f"{count} labels"))


def test_an_empty_schema_migration_changes_no_stored_object(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That also holds for the next raise of the schema version, whose log still begins with the oldest form."""
    monkeypatch.setattr(schema_migration, "STEPS", ())
    directory = PREVIOUS.unpack("node-1", tmp_path) / "state/manager"
    recorded = {key: each.get("stable_revision", 0) for key, each in PREVIOUS.expected["objects"]["Service"].items()}
    assert any(recorded.values())

    async def scenario() -> None:
        async with running_store(PREVIOUS, directory) as store:
            before = without_stamp(store)
        for version in (versions.SCHEMA_VERSION, versions.SCHEMA_VERSION + 1):
            monkeypatch.setattr(versions, "SCHEMA_VERSION", version)
            async with running_store(PREVIOUS, directory) as store:
                assert cluster_of(store).schema_version == version - 1
                store.snapshot()(snapshot := io.BytesIO())
                await store.update(schema_migration.migrate_schema, reason="upgrade")
                for migrated in (store, schema_migration.read_migrated(snapshot.getvalue(), 1)):
                    assert cluster_of(migrated).schema_version == version
                    assert without_stamp(migrated) == before
                    assert all(each.stable_revision == int(recorded[each.id]) for each in migrated.all(Service))

    asyncio.run(scenario())


def test_the_real_steps_keep_every_service_and_task() -> None:
    """A task that the schema migration dropped or moved would be restarted. Test each new step on this state, too."""
    state = schema_migration.read_migrated(backup_of(PREVIOUS).data, PREVIOUS.expected["unix_ms"])
    recorded = PREVIOUS.expected["objects"]
    assert {service.id for service in state.all(Service)} == recorded["Service"].keys()
    nodes = {task_id: task.get("node_id", "") for task_id, task in recorded["Task"].items()}
    assert {task.id: task.node_id for task in state.all(Task)} == nodes


def test_a_waiting_canary_and_a_finished_update_keep_their_state() -> None:
    state = schema_migration.read_migrated(backup_of(PREVIOUS).data, PREVIOUS.expected["unix_ms"])
    services = {service.spec.annotations.name: service for service in state.all(Service)}
    assert awaits_promotion(services["office_wiki"])
    assert services["office_wiki"].rollout.phase == ROLLOUT_PHASE_CANARY
    assert "`orch rollout promote office_wiki`" in services["office_wiki"].rollout.update.message
    assert update_state(services["shop_web"]) == UPDATE_STATE_COMPLETED
    assert services["shop_web"].rollout.phase == ROLLOUT_PHASE_SUCCEEDED
    assert not any(field.name.startswith("old_") for each in services.values() for field, _ in each.ListFields())


def test_a_stack_file_stays_readable_but_cannot_be_edited() -> None:
    """0.2.0 did not store the values that the file used, so loading it again could change any of them."""
    state = schema_migration.read_migrated(backup_of(PREVIOUS).data, PREVIOUS.expected["unix_ms"])
    stored = read_source(state, GetStackSourceRequest(name="office"), is_reader=False)
    assert "services:" in stored.source.compose_files[0].text
    with pytest.raises(orch.FailedPrecondition, match="orch deploy"):
        orch.edit_stack(stored, variables={"A": "1"})
    assert not any(release.old_source for stack in state.all(Stack) for release in (stack.current, *stack.history))


def test_what_an_earlier_rollback_has_undone_is_marked() -> None:
    """0.2.0 recorded only the rollback itself, so the next one could have returned to the abandoned revision."""
    good, bad = ({"services": [{"task": {"container": {"image": image}}}]} for image in ("good", "bad"))
    history = [{"number": 2, "spec": bad}, {"number": 1, "spec": good}]
    stack = Stack(id="shop", current={"number": 3, "spec": good, "restored_release": 1}, history=history)
    web = Service(id="web", previous={"phase": ROLLOUT_PHASE_SUCCEEDED})
    web.old_update_status.state = UPDATE_STATE_ROLLBACK_COMPLETED
    transaction = Transaction(PendingState(state_of(stack, web)), 1)
    rollouts.migrate_rollouts(transaction)
    rollouts.mark_undone_releases(transaction)
    assert [release.is_undone for release in transaction.all(Stack)[0].history] == [True, False]
    assert transaction.all(Service)[0].previous.phase == ROLLOUT_PHASE_ROLLED_BACK


def test_the_leases_of_the_previous_release_are_recorded_with_their_duration() -> None:
    """A node may hold a lease that it has not confirmed yet, so the policy counts too."""
    volume = Volume(id="new", spec={"annotations": {"name": "new"}, "standby_ms": 1, "failover": {"max_loss_ms": 1}})
    copies = [VolumeCopy(id=name, volume=name, is_leased=name == "leased") for name in ("leased", "new", "other")]
    transaction = Transaction(PendingState(state_of(volume, *copies)), 1)
    leases.record_old_leases(transaction)
    recorded = {copy.volume: copy.lease_ms for copy in transaction.all(VolumeCopy)}
    assert recorded == {"leased": 60_000, "new": 60_000, "other": 0}


def test_the_schema_migration_reports_no_events_about_services(tmp_path: Path) -> None:
    """Otherwise, an upgrade would announce every old deploy and canary again."""

    async def scenario() -> None:
        async with running_store(PREVIOUS, PREVIOUS.unpack("node-1", tmp_path) / "state/manager") as store:
            schema_migration.migrate_schema(transaction := Transaction(PendingState(store), 1))
            kinds = (Cluster, Service)
            pairs = [(kind, item) for kind in kinds for item in transaction.all(kind)]
            changes = [Event(kind, item.id, Action.UPDATED, store.get(kind, item.id), item, 1) for kind, item in pairs]
            events = EventDeriver(store.all(Cluster)).derive(1, [(transaction.changes, changes)])
            assert not [event for event in events if event.kind == OBJECT_KIND_SERVICE]

    asyncio.run(scenario())


def test_the_steps_follow_the_new_version_in_one_transaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each step sees the earlier ones. A second schema migration does nothing."""
    monkeypatch.setattr(schema_migration, "STEPS", (label_services, count_labels))

    async def scenario() -> None:
        async with running_store(PREVIOUS, PREVIOUS.unpack("node-1", tmp_path) / "state/manager") as store:
            schema_migration.migrate_schema(transaction := Transaction(PendingState(store), 1))
            assert transaction.changes.changes[0].object.cluster.schema_version == versions.SCHEMA_VERSION
            for _ in range(2):
                await store.update(schema_migration.migrate_schema, reason="upgrade")
            config = store.get(Config, f"{len(store.all(Service))} labels")
            assert config is not None
            assert config.meta.version_index == cluster_of(store).meta.version_index

    asyncio.run(scenario())


def test_a_backup_is_migrated_before_the_restore_edits_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def expect_no_edit(transaction: Transaction) -> None:
        assert not cluster_of(transaction).recovery_mode_since_unix_ms

    monkeypatch.setattr(schema_migration, "STEPS", (label_services, count_labels, expect_no_edit))
    restored = restore(backup_of(PREVIOUS), PREVIOUS.expected["unix_ms"])
    assert restored.cluster.schema_version == versions.SCHEMA_VERSION
    assert restored.cluster.recovery_mode_since_unix_ms
    assert f"{len(PREVIOUS.expected['objects']['Service'])} labels" in {item.id for item in restored.objects}


def test_a_schema_migration_cannot_skip_a_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "SCHEMA_VERSION", versions.SCHEMA_VERSION + 1)
    with pytest.raises(InvalidArgument, match="one feature release at a time"):
        restore(backup_of(PREVIOUS), 1)


def test_a_later_schema_is_refused_in_the_log_and_in_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = PREVIOUS.unpack("node-1", tmp_path) / "state/manager"

    async def scenario() -> None:
        async with running_store(PREVIOUS, directory) as store:
            await store.update(schema_migration.migrate_schema, reason="upgrade")
            store.snapshot()(snapshot := io.BytesIO())
        monkeypatch.setattr(versions, "SCHEMA_VERSION", versions.SCHEMA_VERSION - 1)
        with pytest.raises(StateUnsupported, match="install that release"):
            store.restore(io.BytesIO(snapshot.getvalue()))
        with pytest.raises(StateUnsupported, match="install that release"):
            async with running_store(PREVIOUS, directory):
                pass

    asyncio.run(scenario())


def test_the_dry_run_fails_if_the_backup_cannot_be_migrated() -> None:
    for release, status in ((PREVIOUS, 0), (TOO_OLD, 1)):
        command = [sys.executable, "-m", "orch_manager.upgrade.dry_run"]
        data = (release.directory / "cluster.backup").read_bytes()
        assert subprocess.run(command, input=data, capture_output=True, check=False).returncode == status


# ---- orch 0.1.0 --------------------------------------------------------------------------------------


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}


async def assert_refused(directory: Path) -> None:
    before = files_in(directory)
    with pytest.raises(StateUnsupported, match=REFUSAL):
        async with running_store(TOO_OLD, directory):
            pass
    assert files_in(directory) == before


def test_a_backup_of_0_1_0_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=REFUSAL):
        restore(backup_of(TOO_OLD), 1)


def test_a_snapshot_of_0_1_0_is_refused(tmp_path: Path) -> None:
    asyncio.run(assert_refused(TOO_OLD.unpack("node-1", tmp_path) / "state/manager"))


def test_a_log_of_0_1_0_without_a_snapshot_is_refused(tmp_path: Path) -> None:
    key = parse_key(TOO_OLD.expected["unlock_key"])
    bootstrap_cluster(tmp_path, Member(1, "node"), unlock_key=key)

    async def scenario() -> None:
        store = Store(lambda machine: datastores.datastore_factory(tmp_path, None, key)(machine, Observer()))
        await store.start()
        await store.update(lambda transaction: transaction.create(Cluster(id="old", schema_version=1)), reason="init")
        await store.stop()
        await assert_refused(tmp_path)

    asyncio.run(scenario())


def test_an_etcd_prefix_of_0_1_0_is_refused(tmp_path: Path) -> None:
    directory = TOO_OLD.unpack("etcd-manager", tmp_path) / "state/manager"
    keys = json.loads(lzma.decompress((TOO_OLD.directory / "etcd-keys.json.xz").read_bytes()))

    async def scenario(spec: DatastoreSpec) -> None:
        client, prefix = EtcdClient(), spec.prefix.encode()
        client.configure(spec, read_tls_files(spec))
        try:
            await client.transact([], [put(b64decode(key), b64decode(value)) for key, value in keys.items()])
            etcd_directory.write_spec(directory, spec)
            before = await client.get(prefix, end_of(prefix))
            assert len(before.kvs) == len(keys)
            await assert_refused(directory)
            assert await client.get(prefix, end_of(prefix)) == before
        finally:
            await client.close()

    with EtcdServer(tmp_path / "etcd") as etcd:
        asyncio.run(scenario(etcd.spec(etcd_directory.read_spec(directory).prefix)))


@pytest.mark.slow
def test_orchd_gives_advice_that_brings_a_cluster_of_0_1_0_here(tmp_path: Path) -> None:
    """Its state directory is refused even after the schema migration to 0.2.0, but a backup by 0.2.0 is not."""
    state = TOO_OLD.unpack("node-1", tmp_path) / "state"
    key_file, socket, backup = tmp_path / "unlock.key", tmp_path / "manager.sock", io.BytesIO()
    identity = IdentityStore(state).load()
    assert identity is not None
    command = [old_python(tmp_path), "-Im", "orch_manager", f"--state-dir={state}/manager", f"--run-dir={tmp_path}"]
    command += [f"--node-id={identity.name}", f"--unlock-key-file={key_file}", "--metrics-address="]

    async def back_up_with_0_2_0() -> None:
        key_file.write_text(TOO_OLD.expected["unlock_key"])
        process = await asyncio.create_subprocess_exec(*command)

        async def back_up_if_migrated() -> bool:
            async with orch.connect(f"unix://{socket}") as client:
                if (await client.cluster.get()).schema_version == 1:
                    return False
                await client.cluster.backup(backup)
                return True

        try:
            await until(back_up_if_migrated, "the backup")
        finally:
            process.terminate()
            await process.wait()

    async def failure_of_this_version() -> str:
        key_file.write_text(TOO_OLD.expected["unlock_key"])
        async with asyncio.timeout(60), TaskGroup() as group:
            settings = ManagerSettings(ManagerFiles(state, tmp_path, Account()), identity.name, "", "", "", "info")
            runner = ManagerRunner(settings, ManagerStartup(), group)
        return runner.failure

    asyncio.run(back_up_with_0_2_0())
    assert "`orch cluster backup`" in asyncio.run(failure_of_this_version())
    restored = restore(read_backup(io.BytesIO(backup.getvalue())), TOO_OLD.expected["unix_ms"])
    services = {item.id for item in restored.objects if isinstance(item, Service)}
    assert services == TOO_OLD.expected["objects"]["Service"].keys()
