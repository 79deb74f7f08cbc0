"""Backups round-trip, damage is detected, and a restore yields a single manager."""

import asyncio
import hashlib
import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_consensus.datastore import Member, Observer
from orch_consensus.errors import AlreadyInitialised
from orch_manager.restore import Survivor, restore, write
from orch_manager.state.volumes.copies import CURRENT, DIVERGED, LOST, ORPHANED, STALE
from orch_manager.store.snapshot import read_snapshot, snapshot_writer
from orch_manager.store.tables import State
from orch_proto import control_pb2 as control
from orch_proto.backups_pb2 import BackupRecord, BackupSettings, BackupTarget
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    NODE_STATE_READY,
    NODE_STATE_UNKNOWN,
    Cluster,
    JoinTokens,
    Node,
    RootCa,
    Service,
    Volume,
    VolumeCopy,
)
from orch_proto.specs_pb2 import NodeRole
from orch_raft.limits import RaftOptions
from orch_raft.storage import bootstrap_cluster, open_storage
from orch_rpc.backups import Backup, read_backup, write_part
from orch_rpc.certificates import CertificateRole, is_issued_by, new_authority
from orch_rpc.errors import FailedPrecondition, InvalidArgument

NOW_MS = 1_790_000_000_000


def sample_state() -> State:
    """Returns a cluster with two managers and a service."""
    root = new_authority("cluster1", now_unix_ms=NOW_MS)
    state = State()
    root_ca = RootCa(certificate_pem=root.certificate_pem, key_pem=root.key_pem, join_tokens=JoinTokens(worker="w"))
    state.put(Cluster(id="cluster1", root_ca=root_ca))
    for name in ("one", "two"):
        node = Node(id=name, role=NodeRole.NODE_ROLE_MANAGER)
        node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
        node.manager.address = f"{name}:2377"
        state.put(node)
    state.put(Service(id="web", spec_version=3))
    return state


def sample_backup(state: State | None = None) -> Backup:
    stream = io.BytesIO()
    snapshot_writer(state or sample_state(), 40)(stream)
    header = control.BackupHeader(format=1, cluster_id="cluster1", index=41, term=7, node_id="two")
    return Backup(header, stream.getvalue())


def as_file(backup: Backup, piece_bytes: int = 700) -> bytes:
    stream = io.BytesIO()
    write_part(stream, control.BackupPart(header=backup.header))
    for start in range(0, len(backup.data), piece_bytes):
        write_part(stream, control.BackupPart(data=backup.data[start : start + piece_bytes]))
    digest = hashlib.sha256(backup.data).digest()
    write_part(stream, control.BackupPart(trailer=control.BackupTrailer(size_bytes=len(backup.data), digest=digest)))
    return stream.getvalue()


WRITTEN = as_file(sample_backup())


def test_backup_round_trip() -> None:
    """The header and content are read back unchanged."""
    backup = sample_backup()
    assert read_backup(io.BytesIO(as_file(backup))) == backup


@given(st.integers(0, len(WRITTEN) - 1))
def test_truncated_backup_is_rejected(length: int) -> None:
    """A file that is truncated at any point is rejected."""
    with pytest.raises(InvalidArgument, match="complete file"):
        read_backup(io.BytesIO(WRITTEN[:length]))


@given(st.integers(0, len(WRITTEN) - 1), st.integers(1, 255))
def test_corruption_never_changes_content(position: int, flip: int) -> None:
    """A corrupt byte is either detected or has no effect on the content."""
    damaged = bytearray(WRITTEN)
    damaged[position] ^= flip
    try:
        found = read_backup(io.BytesIO(bytes(damaged)))
    except InvalidArgument:
        return
    assert found.data == read_backup(io.BytesIO(WRITTEN)).data


def test_the_restored_manager_is_the_only_one_and_is_trusted(tmp_path: Path) -> None:
    """The manager keeps its node ID and gets a certificate from the old root. Other nodes become workers."""
    backup = sample_backup()
    state_dir = tmp_path / "manager"
    restored = restore(backup, NOW_MS)
    asyncio.run(write(restored, state_dir, "10.0.0.9:2377", DatastoreSpec(), overwrite=False))
    identity = restored.identity
    assert (identity.name, identity.role, identity.cluster_id) == ("two", CertificateRole.MANAGER, "cluster1")
    storage, recovered = open_storage(state_dir, options=RaftOptions(), observer=Observer())
    storage.close()
    assert [member.node_id for member in recovered.snapshot.membership.members] == ["two"]
    assert recovered.snapshot.index >= backup.header.index
    assert recovered.log.hard_state.term > backup.header.term, "agents refuse a leader of an older term"
    assert recovered.state is not None
    _, items = read_snapshot(recovered.state)
    nodes = {item.id: item for item in items if isinstance(item, Node)}
    assert nodes["two"].role == NodeRole.NODE_ROLE_MANAGER
    assert [member.address for member in recovered.snapshot.membership.members] == ["10.0.0.9:2377"]
    assert nodes["one"].role == nodes["one"].spec.desired_role == NodeRole.NODE_ROLE_WORKER
    assert not nodes["one"].HasField("manager")
    (cluster,) = [item for item in items if isinstance(item, Cluster)]
    assert is_issued_by(identity.certificate_pem, [cluster.root_ca.certificate_pem])
    assert any(isinstance(item, Service) and item.spec_version == 3 for item in items)


def test_a_backup_does_not_overwrite_a_state(tmp_path: Path) -> None:
    """A directory that already holds a cluster is rejected and left unchanged."""
    bootstrap_cluster(tmp_path / "manager", Member(5, "n", "10.0.0.1:2377"))
    restored = restore(sample_backup(), NOW_MS)
    with pytest.raises(AlreadyInitialised):
        asyncio.run(write(restored, tmp_path / "manager", "10.0.0.9:2377", DatastoreSpec(), overwrite=True))


def test_a_restore_keeps_the_copies_that_were_stale() -> None:
    """The volume may have moved back after the backup."""
    state, stream = sample_state(), io.BytesIO()
    state.put(VolumeCopy(id="one/data", volume="data", node_id="one", state=STALE))
    snapshot_writer(state, 40)(stream)
    restored = restore(Backup(sample_backup().header, stream.getvalue()), NOW_MS)
    assert [item.state for item in restored.objects if isinstance(item, VolumeCopy)] == [DIVERGED]


def test_a_restore_pauses_backups_only_if_there_is_a_target() -> None:
    """The target that the backup was read from replaces the stored one."""
    state = sample_state()
    assert not restore(sample_backup(state), NOW_MS).cluster.recovery_mode_since_unix_ms
    state.put(BackupSettings(id="settings", target=BackupTarget(url="/old"), recovery_key="key"))
    for target, url in ((None, "/old"), (BackupTarget(url="/new"), "/new")):
        restored = restore(sample_backup(state), NOW_MS, target=target)
        assert restored.cluster.recovery_mode_since_unix_ms == NOW_MS
        assert BackupSettings(id="settings", target=BackupTarget(url=url), recovery_key="key") in restored.objects


def test_all_data_is_lost_with_all_nodes() -> None:
    """That includes a volume with a backup whose first copy is newer than the state. The old nodes cannot connect."""
    state = sample_state()
    state.put(VolumeCopy(id="two/data", volume="data", node_id="two", state=CURRENT))
    state.put(VolumeCopy(id="one/data", volume="data", node_id="one", state=STALE))
    state.put(Volume(id="record", spec={"annotations": {"name": "new"}, "backup": {"cron": "@daily"}}))
    restored = restore(sample_backup(state), NOW_MS, only_node="spare")
    copies = [(item.volume, item.state) for item in restored.objects if isinstance(item, VolumeCopy)]
    assert sorted(copies) == [("data", LOST), ("new", LOST)]
    assert [item.description.hostname for item in restored.objects if isinstance(item, Node)] == ["spare"]
    assert {each.node_id for each in restored.cluster.removed_nodes} == {"one", "two"}


def test_a_surviving_worker_keeps_its_data_and_the_other_workers() -> None:
    """Only the managers' data is lost. A volume that came to the worker after the backup stays in use there."""
    state = sample_state()
    for name in ("survivor", "other"):
        state.put(Node(id=name, role=NodeRole.NODE_ROLE_WORKER))
    places = {"own": "survivor", "theirs": "other", "lost": "two", "moved": "two", "failed-over": "one"}
    for volume, node_id in places.items():
        state.put(VolumeCopy(id=f"{node_id}/{volume}", volume=volume, node_id=node_id, state=CURRENT))
    state.put(VolumeCopy(id="survivor/failed-over", volume="failed-over", node_id="survivor", state=DIVERGED))
    state.put(Volume(id="record", spec={"annotations": {"name": "new"}, "backup": {"cron": "@daily"}}))
    survivor = Survivor("cluster1", "survivor", "name", ["own", "moved", "new", "failed-over"])
    restored = restore(sample_backup(state), NOW_MS, survivor=survivor)
    assert {item.id: item.state for item in restored.objects if isinstance(item, VolumeCopy)} == {
        "survivor/own": CURRENT,
        "other/theirs": CURRENT,
        "two/lost": LOST,
        "survivor/moved": CURRENT,
        "survivor/new": CURRENT,
        "one/failed-over": LOST,
        "survivor/failed-over": DIVERGED,
    }
    roles = {item.id: item.role for item in restored.objects if isinstance(item, Node)}
    assert roles == {"survivor": NodeRole.NODE_ROLE_MANAGER, "other": NodeRole.NODE_ROLE_WORKER}


def test_a_surviving_workers_orphaned_copy_does_not_replace_the_lost_data() -> None:
    """The tasks have gone on without that copy since a forced drain, so the volume's backup is newer."""
    state = sample_state()
    state.put(Node(id="survivor", role=NodeRole.NODE_ROLE_WORKER))
    state.put(VolumeCopy(id="two/data", volume="data", node_id="two", state=CURRENT))
    state.put(VolumeCopy(id="survivor/data", volume="data", node_id="survivor", state=ORPHANED))
    restored = restore(sample_backup(state), NOW_MS, survivor=Survivor("cluster1", "survivor", "name", ["data"]))
    states = {item.id: item.state for item in restored.objects if isinstance(item, VolumeCopy)}
    assert states == {"two/data": LOST, "survivor/data": ORPHANED}


def test_a_surviving_workers_stale_copy_does_not_block_the_restore_of_a_backup() -> None:
    """A restore refuses to replace a diverged copy. Without a backup, the copy is all that is left."""
    state = sample_state()
    state.put(Node(id="survivor", role=NodeRole.NODE_ROLE_WORKER))
    for volume in ("saved", "unsaved"):
        state.put(VolumeCopy(id=f"two/{volume}", volume=volume, node_id="two", state=CURRENT))
        state.put(VolumeCopy(id=f"survivor/{volume}", volume=volume, node_id="survivor", state=STALE))
    state.put(BackupRecord(id="volumes/saved", last={"id": "backup"}))
    restored = restore(sample_backup(state), NOW_MS, survivor=Survivor("cluster1", "survivor", "name"))
    states = {item.id: item.state for item in restored.objects if isinstance(item, VolumeCopy)}
    assert (states["survivor/saved"], states["survivor/unsaved"]) == (STALE, DIVERGED)


def test_a_surviving_worker_does_not_wait_for_the_other_workers() -> None:
    """A new leader waits for the nodes that are ready, but these know only the old managers' addresses."""
    state = sample_state()
    for name, node_state in (("survivor", NODE_STATE_READY), ("other", NODE_STATE_READY), ("off", NODE_STATE_DOWN)):
        state.put(Node(id=name, role=NodeRole.NODE_ROLE_WORKER, status={"state": node_state}))
    restored = restore(sample_backup(state), NOW_MS, survivor=Survivor("cluster1", "survivor", "name"))
    states = {item.id: item.status.state for item in restored.objects if isinstance(item, Node)}
    assert states == {"survivor": NODE_STATE_READY, "other": NODE_STATE_UNKNOWN, "off": NODE_STATE_DOWN}


def test_a_worker_restores_only_a_cluster_that_has_not_removed_it() -> None:
    """A worker that joined after the backup is unknown to it, and may restore it."""
    state = sample_state()
    state.all(Cluster)[0].removed_nodes.add(node_id="removed")
    for survivor in (Survivor("cluster2", "late", "name"), Survivor("cluster1", "removed", "name")):
        with pytest.raises(FailedPrecondition, match="new host"):
            restore(sample_backup(state), NOW_MS, survivor=survivor)
    assert restore(sample_backup(state), NOW_MS, survivor=Survivor("cluster1", "late", "name")).identity.name == "late"


def test_a_restore_replaces_the_join_tokens() -> None:
    """They may have leaked, and been rotated after the backup."""
    state = sample_state()
    state.all(Cluster)[0].root_ca.join_tokens.manager = "m"
    (cluster,) = [item for item in restore(sample_backup(state), NOW_MS).objects if isinstance(item, Cluster)]
    tokens = cluster.root_ca.join_tokens
    assert {tokens.worker, tokens.manager}.isdisjoint({"w", "m", ""})
