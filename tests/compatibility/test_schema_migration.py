"""The chain of steps runs once, in one transaction, on the state of every release."""

import asyncio
import io
import shutil
from pathlib import Path

import pytest

from compatibility.fixtures import PREVIOUS, RELEASES, Release, backup_of, by_kind, running_store
from compatibility.migration_results import assert_recorded_changes
from orch_consensus.errors import StateUnsupported
from orch_manager.events.derivation import EventDeriver
from orch_manager.restore import restore
from orch_manager.store import batches
from orch_manager.store.changes import Action, Event
from orch_manager.store.schema import KINDS
from orch_manager.store.tables import State, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade import versions
from orch_manager.upgrade.schema_migration import STEPS, migrate_schema, read_migrated
from orch_proto.objects_pb2 import Cluster, Config, Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE

pytestmark = pytest.mark.guarantee("upgrades keep containers running")
each_release = pytest.mark.parametrize("release", RELEASES, ids=str)


def label_services(state: State) -> None:
    for service in state.all(Service):
        service.spec.annotations.labels["migrated"] = "yes"


def count_labels(state: State) -> None:
    count = sum("migrated" in service.spec.annotations.labels for service in state.all(Service))
    state.put(Config(id=f"{count} labels"))


def test_every_schema_has_its_steps_and_a_fixture() -> None:
    """A release that drops steps, or records no fixture, would break the promise unnoticed."""
    earlier = set(range(1, versions.SCHEMA_VERSION))
    assert STEPS.keys() == earlier
    clusters = [cluster for release in RELEASES for cluster in release.expected["objects"]["Cluster"].values()]
    assert {cluster["schema_version"] for cluster in clusters} >= earlier


@each_release
def test_no_task_is_moved_or_outdated(release: Release) -> None:
    """A task that the migration dropped, moved, or left with another spec than its service would be restarted."""
    state = read_migrated(backup_of(release).data, release.expected["unix_ms"])
    recorded = release.expected["objects"]
    assert {service.id for service in state.all(Service)} == recorded["Service"].keys()
    nodes = {task_id: task.get("node_id", "") for task_id, task in recorded["Task"].items()}
    assert {task.id: task.node_id for task in state.all(Task)} == nodes
    for service in state.all(Service):
        for task in state.find(Task, service_id=service.id):
            assert task.spec_version != service.spec_version or task.spec.container == service.spec.task.container


@each_release
def test_the_migration_reports_no_events_about_services(release: Release, tmp_path: Path) -> None:
    """Otherwise, an upgrade would announce every old deploy and canary again."""

    async def scenario() -> None:
        async with running_store(release, release.unpack("node-1", tmp_path) / "state/manager") as store:
            migrate_schema(transaction := Transaction(PendingState(store), 1))
            pairs = [(kind, item) for kind in (Cluster, Service) for item in transaction.all(kind)]
            changes = [Event(kind, item.id, Action.UPDATED, store.get(kind, item.id), item, 1) for kind, item in pairs]
            events = EventDeriver(store.all(Cluster)).derive(1, [(transaction.changes, changes)])
            assert not [event for event in events if event.kind == OBJECT_KIND_SERVICE]

    asyncio.run(scenario())


@each_release
def test_an_interrupted_migration_can_be_repeated(release: Release, tmp_path: Path) -> None:
    """A power cut in the middle of its write leaves the old form, and the next start arrives at the same result."""
    directory = release.unpack("node-1", tmp_path) / "state/manager"

    def segments() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in directory.rglob("*.log")}

    async def migrate_and_tear_the_write() -> None:
        async with running_store(release, directory) as store:
            await store.update(lambda transaction: transaction.create(Config(id="written")), reason="test")
            await store.update(lambda transaction: transaction.delete(Config, "written"), reason="test")
            before = segments()
            await store.update(migrate_schema, reason="upgrade")
            ((path, data),) = segments().items() - before.items()
            shutil.copytree(directory, tmp_path / "torn")
        start, end = len(before[path].rstrip(b"\0")), len(data.rstrip(b"\0"))
        middle = (start + end) // 2
        (tmp_path / "torn" / path.relative_to(directory)).write_bytes(data[:middle].ljust(len(data), b"\0"))

    async def migrate_again() -> None:
        async with running_store(release, tmp_path / "torn") as store:
            assert versions.has_old_form(store)
            store.clock_unix_ms = lambda: release.expected["unix_ms"]
            await store.update(migrate_schema, reason="upgrade")
            assert_recorded_changes(release, "objects", by_kind(item for kind in KINDS for item in store.all(kind)))

    asyncio.run(migrate_and_tear_the_write())
    asyncio.run(migrate_again())


def test_the_steps_of_all_schemas_follow_the_new_version_in_one_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each step sees the earlier ones, and each object is written once. A second migration does nothing."""
    monkeypatch.setitem(STEPS, 1, (*STEPS[1], label_services))
    monkeypatch.setitem(STEPS, 3, (count_labels,))

    async def scenario() -> None:
        async with running_store(RELEASES[0], RELEASES[0].unpack("node-1", tmp_path) / "state/manager") as store:
            migrate_schema(transaction := Transaction(PendingState(store), 1))
            assert transaction.changes.changes[0].object.cluster.schema_version == versions.SCHEMA_VERSION
            assert len(transaction.changes.changes) == len(transaction.written)
            for _ in range(2):
                await store.update(migrate_schema, reason="upgrade")
            config = store.get(Config, f"{len(store.all(Service))} labels")
            assert config is not None
            assert config.meta.version_index == cluster_of(store).meta.version_index

    asyncio.run(scenario())


def test_a_backup_is_migrated_before_the_restore_edits_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def expect_no_edit(state: State) -> None:
        assert not cluster_of(state).recovery_mode_since_unix_ms

    monkeypatch.setitem(STEPS, max(STEPS), (label_services, count_labels, expect_no_edit))
    restored = restore(backup_of(PREVIOUS), PREVIOUS.expected["unix_ms"])
    assert restored.cluster.schema_version == versions.SCHEMA_VERSION
    assert restored.cluster.recovery_mode_since_unix_ms
    assert f"{len(PREVIOUS.expected['objects']['Service'])} labels" in {item.id for item in restored.objects}


def test_a_backup_is_restored_however_large_its_migration_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit of a transaction protects the log, which a restore does not use."""
    monkeypatch.setattr(batches, "TRANSACTION_BYTES", 1000)
    assert restore(backup_of(RELEASES[0]), RELEASES[0].expected["unix_ms"]).cluster.schema_version > 1


def test_a_later_schema_is_refused_in_the_log_and_in_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = PREVIOUS.unpack("node-1", tmp_path) / "state/manager"

    async def scenario() -> None:
        async with running_store(PREVIOUS, directory) as store:
            await store.update(migrate_schema, reason="upgrade")
            store.snapshot()(snapshot := io.BytesIO())
        monkeypatch.setattr(versions, "SCHEMA_VERSION", versions.SCHEMA_VERSION - 1)
        with pytest.raises(StateUnsupported, match="install that release"):
            store.restore(io.BytesIO(snapshot.getvalue()))
        with pytest.raises(StateUnsupported, match="install that release"):
            async with running_store(PREVIOUS, directory):
                pass

    asyncio.run(scenario())
