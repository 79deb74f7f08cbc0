"""A manager continues from the state directory, the etcd prefix and the backup of every release."""

import asyncio
import io
import json
import lzma
import tempfile
from base64 import b64decode
from pathlib import Path
from typing import Any

import pytest

import orch
from compatibility.fixtures import (
    RELEASES,
    VARIABLES,
    Release,
    as_json,
    backup_of,
    by_kind,
    losses,
    read_history,
    running_store,
    with_new_names,
)
from compatibility.migration_results import assert_recorded_changes
from orch_etcd import directory as etcd_directory
from orch_etcd.client import EtcdClient
from orch_etcd.endpoints import read_tls_files
from orch_etcd.keyspace import put
from orch_manager import datastores, restore
from orch_manager.clock import SystemClock
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.state.autolock import parse_key
from orch_manager.store.schema import KINDS, copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.upgrade.schema_migration import migrate_schema, read_migrated
from orch_model.compatibility import has_unknown_fields
from orch_proto.control_pb2 import CHANGE_KIND_NONE
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import Cluster, Secret
from orch_proto.version import VERSION
from orch_rpc.certificates import is_issued_by
from orch_rpc.channels import is_listening
from orch_rpc.identity import IdentityStore
from support.etcd_server import EtcdServer

pytestmark = pytest.mark.guarantee("upgrades keep containers running")
each_release = pytest.mark.parametrize("release", RELEASES, ids=str)
#: These clusters were deployed with `--monitor`, unlike their files. Every deploy runs a job that has no schedule.
MONITOR = {"deploy.update_config.monitor", "deploy.rollback_config.monitor"}
PLANNED = {"75712514": {*MONITOR, "job run"}, "0.1.0-0.2.0": MONITOR}


class RecordedClock(SystemClock):
    """Stands at the time of the recording, so that no event, user or certificate has expired."""

    def __init__(self, release: Release) -> None:
        self._unix_ms: int = release.expected["unix_ms"]

    def unix_ms(self) -> int:
        return self._unix_ms


def datastore_of(release: Release, directory: Path) -> datastores.DatastoreFactory:
    return datastores.datastore_factory(directory, None, parse_key(release.expected["unlock_key"]))


def objects_of(reader: StoreReader) -> dict[str, dict[str, Any]]:
    return by_kind(item for kind in KINDS for item in reader.all(kind))


def assert_same_objects(recorded: dict[str, dict[str, Any]], found: dict[str, dict[str, Any]]) -> None:
    assert not list(losses(recorded, found))
    assert all(found[kind].keys() == objects.keys() for kind, objects in recorded.items()), "a removed object is back"


def assert_loaded(release: Release, recorded: dict[str, dict[str, Any]], store: Store) -> None:
    """Checks that the store has the recorded objects, including the fields that only the schema migration reads."""
    found: dict[str, dict[str, Any]] = {}
    for item in [copy_of(item) for kind in KINDS for item in store.all(kind)]:
        if isinstance(item, Cluster):
            # The first format wrapped the key in a message.
            assert item.unlock_key == parse_key(release.expected["unlock_key"])
            item.ClearField("unlock_key")
            recorded["Cluster"][item.id].pop("unlock_key", None)
            recorded["Cluster"][item.id].pop("unlock_keys", None)
        found.setdefault(type(item).__name__, {})[item.id] = release.as_recorded(item)
    assert_same_objects(recorded, found)


async def migrate(release: Release, directory: Path, objects: str) -> None:
    """Opens a manager's directory, migrates it, and opens it again, from its log and from a snapshot of either form."""
    async with running_store(release, directory) as store:
        assert_loaded(release, release.recorded[objects], store)
        store.snapshot()(old_snapshot := io.BytesIO())
        store.clock_unix_ms = lambda: release.expected["unix_ms"]
        await store.update(migrate_schema, reason="upgrade")
        assert_recorded_changes(release, objects, objects_of(store))
    async with running_store(release, directory) as store:
        assert len(store.datastore.members) == 1
        assert not any(has_unknown_fields(item) for kind in KINDS for item in store.all(kind))
        assert_recorded_changes(release, objects, objects_of(store))
        store.snapshot()(new_snapshot := io.BytesIO())
    for snapshot in (old_snapshot, new_snapshot):
        state = read_migrated(snapshot.getvalue(), release.expected["unix_ms"])
        assert_recorded_changes(release, objects, objects_of(state))


@each_release
def test_raft_log_and_snapshot(release: Release, tmp_path: Path) -> None:
    """The encrypted key, the snapshot and the log after it give the recorded objects, and the recorded migration."""
    asyncio.run(migrate(release, release.unpack("node-1", tmp_path) / "state/manager", "objects"))


@pytest.mark.parametrize("release", [each for each in RELEASES if each.has("etcd-keys.json.xz")], ids=str)
def test_etcd_prefix(release: Release, tmp_path: Path) -> None:
    """The keys in etcd and the manager's own files give the same."""
    directory = release.unpack("etcd-manager", tmp_path) / "state/manager"
    keys = json.loads(lzma.decompress((release.directory / "etcd-keys.json.xz").read_bytes()))

    async def scenario(spec: DatastoreSpec) -> None:
        client = EtcdClient()
        client.configure(spec, read_tls_files(spec))
        await client.transact([], [put(b64decode(key), b64decode(value)) for key, value in keys.items()])
        await client.close()
        etcd_directory.write_spec(directory, spec)
        await migrate(release, directory, "etcd_objects")

    with EtcdServer(tmp_path / "etcd") as etcd:
        asyncio.run(scenario(etcd.spec(etcd_directory.read_spec(directory).prefix)))


@each_release
def test_backup(release: Release, tmp_path: Path) -> None:
    """A restore has the migrated objects, apart from roles and join tokens, and a CA that the nodes trust."""
    migrated = objects_of(read_migrated(backup_of(release).data, release.expected["unix_ms"]))
    assert_recorded_changes(release, "objects", migrated)
    restored = restore.restore(backup_of(release), release.expected["unix_ms"])

    async def write_and_open() -> dict[str, dict[str, Any]]:
        await restore.write(restored, tmp_path / "restored", "", DatastoreSpec(), overwrite=False)
        async with running_store(release, tmp_path / "restored") as store:
            assert {secret.spec.data.decode() for secret in store.all(Secret)} <= set(VARIABLES.values())
            return objects_of(store)

    migrated["Node"] = {key: {"description": node["description"]} for key, node in migrated["Node"].items()}
    tokens = restored.cluster.root_ca.join_tokens
    migrated["Cluster"][restored.cluster.id]["root_ca"]["join_tokens"] = as_json(tokens)
    # A volume may have moved back since the backup, so a restore must keep its old copies.
    migrated["VolumeCopy"] = json.loads(json.dumps(migrated["VolumeCopy"]).replace("_STALE", "_DIVERGED"))
    assert_same_objects(migrated, asyncio.run(write_and_open()))
    worker = IdentityStore(release.unpack("node-2", tmp_path) / "state").load()
    assert worker is not None
    assert is_issued_by(restored.identity.certificate_pem, [worker.roots_pem])


@each_release
@pytest.mark.parametrize("source", ["directory", "backup"])
def test_manager_serves_the_state(release: Release, tmp_path: Path, source: str) -> None:
    """A manager migrates the schema, serves its history, and finds nothing to change in the same stack file."""
    state = release.unpack("node-1", tmp_path) / "state"
    identity = IdentityStore(state).load()
    assert identity is not None
    stacks = [orch.load_stack(release.directory / "stack.yml", name="shop", environment=VARIABLES)]
    if release.has("office.yml"):
        (tmp_path / "office.yml").write_text(with_new_names((release.directory / "office.yml").read_text()))
        office = orch.load_stack(tmp_path / "office.yml", name="office", environment=VARIABLES)
        stacks.append(office._replace(builds=()))  # a plan would wait for the nodes, to look for the image

    async def scenario(run_dir: Path) -> None:
        directory, key = state / "manager", parse_key(release.expected["unlock_key"])
        if source == "backup":
            restored = restore.restore(backup_of(release), release.expected["unix_ms"])
            directory = tmp_path / "restored"
            await restore.write(restored, directory, "", DatastoreSpec(), overwrite=False)
        options = ManagerOptions(
            run_dir, directory / "audit", identity.name, VERSION, unlock_key=key, state_dir=directory
        )
        manager, stop = (
            Manager(options, datastore_of(release, directory), clock=RecordedClock(release)),
            asyncio.Event(),
        )
        running = asyncio.create_task(manager.run(stop))
        try:
            while not running.done() and not is_listening(run_dir / "manager.sock"):
                await asyncio.wait([running], timeout=0.01)
            async with orch.connect(f"unix://{run_dir}/manager.sock") as client:
                if source == "directory":
                    assert release.expected["history"]["audit"]
                    assert not list(losses(release.expected["history"], await read_history(client)))
                for stack in stacks:
                    plan = await client.stacks.plan(stack, resolve_image="changed")
                    changes = [change for change in plan.changes if change.change != CHANGE_KIND_NONE]
                    assert all(change.fields for change in changes)
                    paths = {field.path for change in changes for field in change.fields}
                    assert paths <= PLANNED.get(str(release), set())
        finally:
            stop.set()
            await running

    with tempfile.TemporaryDirectory(dir="/tmp") as run_dir:  # The path of a socket must be short.
        asyncio.run(scenario(Path(run_dir)))
