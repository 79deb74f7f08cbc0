"""A manager continues from the state directory, the etcd prefix and the backup of the previous release."""

import asyncio
import json
import lzma
import tempfile
from base64 import b64decode
from copy import deepcopy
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
)
from orch_etcd import directory as etcd_directory
from orch_etcd.client import EtcdClient
from orch_etcd.endpoints import read_tls_files
from orch_etcd.keyspace import put
from orch_manager import datastores, restore
from orch_manager.clock import SystemClock
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.state.autolock import parse_key
from orch_manager.store.schema import KINDS
from orch_manager.upgrade import schema_migration
from orch_proto.control_pb2 import CHANGE_KIND_NONE
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import Secret
from orch_proto.version import VERSION
from orch_rpc.certificates import is_issued_by
from orch_rpc.channels import is_listening
from orch_rpc.identity import IdentityStore
from support.etcd_server import EtcdServer

pytestmark = [
    pytest.mark.parametrize("release", RELEASES, ids=str),
    pytest.mark.guarantee("upgrades keep containers running"),
]


class RecordedClock(SystemClock):
    """Stands at the time of the recording, so that no event, user or certificate has expired."""

    def __init__(self, release: Release) -> None:
        self._unix_ms: int = release.expected["unix_ms"]

    def unix_ms(self) -> int:
        return self._unix_ms


def datastore_of(release: Release, directory: Path) -> datastores.DatastoreFactory:
    return datastores.datastore_factory(directory, None, parse_key(release.expected["unlock_key"]))


async def stored_objects(release: Release, directory: Path) -> dict[str, dict[str, Any]]:
    """Returns the objects in a manager's directory, after a write and a restart."""
    async with running_store(release, directory) as store:
        await store.update(lambda transaction: transaction.create(Secret(id="added")), reason="test")
    async with running_store(release, directory) as store:
        assert {secret.spec.data.decode() for secret in store.all(Secret)} == {"", *VARIABLES.values()}
        assert len(store.datastore.members) == 1
        objects = by_kind(item for kind in KINDS for item in store.all(kind))
    del objects["Secret"]["added"]
    return objects


def assert_same_objects(recorded: dict[str, dict[str, Any]], found: dict[str, dict[str, Any]]) -> None:
    assert not list(losses(recorded, found))
    assert all(found[kind].keys() == objects.keys() for kind, objects in recorded.items()), "a removed object is back"


def test_raft_log_and_snapshot(release: Release, tmp_path: Path) -> None:
    """The encrypted key, the snapshot and the log after it give the recorded objects."""
    directory = release.unpack("node-1", tmp_path) / "state/manager"
    assert_same_objects(release.expected["objects"], asyncio.run(stored_objects(release, directory)))


def test_etcd_prefix(release: Release, tmp_path: Path) -> None:
    """The keys in etcd and the manager's own files give the recorded objects."""
    directory = release.unpack("etcd-manager", tmp_path) / "state/manager"
    keys = json.loads(lzma.decompress((release.directory / "etcd-keys.json.xz").read_bytes()))

    async def scenario(spec: DatastoreSpec) -> dict[str, dict[str, Any]]:
        client = EtcdClient()
        client.configure(spec, read_tls_files(spec))
        await client.transact([], [put(b64decode(key), b64decode(value)) for key, value in keys.items()])
        await client.close()
        etcd_directory.write_spec(directory, spec)
        return await stored_objects(release, directory)

    with EtcdServer(tmp_path / "etcd") as etcd:
        found = asyncio.run(scenario(etcd.spec(etcd_directory.read_spec(directory).prefix)))
    assert_same_objects(release.expected["etcd_objects"], found)


def test_backup(release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restore has the recorded objects, apart from roles and join tokens, and a CA that the nodes trust."""
    monkeypatch.setattr(schema_migration, "STEPS", ())  # They change objects on purpose, and have tests of their own.
    restored = restore.restore(backup_of(release), release.expected["unix_ms"])
    asyncio.run(restore.write(restored, tmp_path / "restored", "", DatastoreSpec(), overwrite=False))
    found = asyncio.run(stored_objects(release, tmp_path / "restored"))
    nodes = {key: {"description": node["description"]} for key, node in release.expected["objects"]["Node"].items()}
    clusters = deepcopy(release.expected["objects"]["Cluster"])
    tokens = restored.cluster.root_ca.join_tokens
    clusters[restored.cluster.id]["root_ca"]["join_tokens"] = {"worker": tokens.worker, "manager": tokens.manager}
    del clusters[restored.cluster.id]["meta"], clusters[restored.cluster.id]["schema_version"]  # it was migrated
    # A volume may have moved back since the backup, so a restore must keep its old copies.
    copies = json.loads(json.dumps(release.expected["objects"]["VolumeCopy"]).replace("_STALE", "_DIVERGED"))
    changed = {"Node": nodes, "Cluster": clusters, "VolumeCopy": copies}
    assert_same_objects(release.expected["objects"] | changed, found)
    worker = IdentityStore(release.unpack("node-2", tmp_path) / "state").load()
    assert worker is not None
    assert is_issued_by(restored.identity.certificate_pem, [worker.roots_pem])


@pytest.mark.parametrize("source", ["directory", "backup"])
def test_manager_serves_the_state(release: Release, tmp_path: Path, source: str) -> None:
    """A manager migrates the schema, serves its history, and finds nothing to change in the same stack file."""
    state = release.unpack("node-1", tmp_path) / "state"
    identity = IdentityStore(state).load()
    assert identity is not None
    stacks = [orch.load_stack(release.directory / "stack.yml", name="shop", environment=VARIABLES)]
    office = orch.load_stack(release.directory / "office.yml", name="office", environment=VARIABLES)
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
                    assert all(release.expected["history"].values())
                    assert not list(losses(release.expected["history"], await read_history(client)))
                for stack in stacks:
                    plan = await client.stacks.plan(stack, resolve_image="changed")
                    assert [as_json(change) for change in plan.changes if change.change != CHANGE_KIND_NONE] == []
        finally:
            stop.set()
            await running

    with tempfile.TemporaryDirectory(dir="/tmp") as run_dir:  # The path of a socket must be short.
        asyncio.run(scenario(Path(run_dir)))
