"""Tests for `force_new_cluster`, which recovers from a permanent loss of quorum."""

import asyncio
from pathlib import Path

import pytest

from orch_consensus.datastore import DatastoreStatus, Member, MembershipAction, MembershipChange, Observer, Suffrage
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import MembershipError, StateLocked
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_raft.log.records import HardState
from orch_raft.membership_encoding import encode_change
from orch_raft.recovery import force_new_cluster
from orch_raft.storage import bootstrap_cluster, open_storage, prepare_joiner

OWN = Member(1, "one", "10.0.0.1:2377")
OTHERS = (Member(2, "two", "10.0.0.2:2377"), Member(3, "three", "10.0.0.3:2377"))


class Journal:
    """A state machine that records the applied commands."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []

    def apply(self, index: int, term: int, data: bytes) -> object:  # noqa: ARG002 -- the protocol's names
        self.applied.append(data)
        return index

    def snapshot(self) -> object:
        return lambda _stream: None

    def restore(self, stream: object) -> object:  # noqa: ARG002 -- the protocol's names
        return lambda: None


def change(index: int, action: MembershipAction, member: Member) -> Entry:
    return Entry(index, 2, EntryKind.MEMBERSHIP, encode_change(MembershipChange(action, member)))


def prepare_member_of_three(directory: Path, *, unlock_key: bytes | None = None) -> None:
    """Creates a state directory with two other voters, one committed write and one uncommitted write."""
    bootstrap_cluster(directory, OWN, unlock_key=unlock_key)
    entries: list[Entry] = []
    for member in OTHERS:
        entries.append(change(len(entries) + 2, MembershipAction.ADD_LEARNER, member))
        entries.append(change(len(entries) + 2, MembershipAction.PROMOTE, member))
    entries.append(Entry(6, 2, EntryKind.COMMAND, b"acknowledged"))
    entries.append(Entry(7, 2, EntryKind.COMMAND, b"not committed"))
    storage, _ = open_storage(directory, options=RaftOptions(), observer=Observer(), unlock_key=unlock_key)
    storage.log.append(entries, HardState(2, 1, 6))
    storage.close()


def serve(directory: Path, unlock_key: bytes | None = None) -> tuple[DatastoreStatus, list[bytes]]:
    """Starts the member alone, writes once, and returns its status and applied commands."""

    async def scenario() -> tuple[DatastoreStatus, list[bytes]]:
        journal = Journal()
        datastore = EmbeddedDatastore(directory, journal, unlock_key=unlock_key)  # type: ignore[arg-type]
        await datastore.start()
        await datastore.propose(b"new", timeout_s=20)
        status = datastore.status()
        await datastore.stop()
        return status, journal.applied

    return asyncio.run(scenario())


def test_survivor_keeps_whole_log(tmp_path: Path) -> None:
    """The survivor elects itself, applies its whole log, accepts writes and retires the other IDs."""
    prepare_member_of_three(tmp_path)
    assert force_new_cluster(tmp_path) == OTHERS
    status, applied = serve(tmp_path)
    assert [member.raft_id for member in status.members] == [1]
    assert status.removed_ids == {2, 3}
    assert applied == [b"acknowledged", b"not committed", b"new"]
    assert status.term > 2


def test_recovery_is_idempotent(tmp_path: Path) -> None:
    """A second recovery changes nothing."""
    prepare_member_of_three(tmp_path)
    force_new_cluster(tmp_path)
    assert force_new_cluster(tmp_path) == ()
    assert [member.raft_id for member in serve(tmp_path)[0].members] == [1]


def test_surviving_learner_is_promoted(tmp_path: Path) -> None:
    """A surviving learner becomes the only voter."""
    prepare_member_of_three(tmp_path)
    storage, _ = open_storage(tmp_path, options=RaftOptions(), observer=Observer())
    storage.log.append([change(8, MembershipAction.DEMOTE, OWN)], HardState(2, 1, 8))
    storage.close()
    force_new_cluster(tmp_path)
    (member,) = serve(tmp_path)[0].members
    assert member.suffrage is Suffrage.VOTER


def test_empty_joiner_cannot_recover(tmp_path: Path) -> None:
    """Recovery fails for a member that never received the cluster state."""
    prepare_joiner(tmp_path, 9)
    with pytest.raises(MembershipError, match="restore a backup"):
        force_new_cluster(tmp_path)


def test_a_locked_state_needs_its_key(tmp_path: Path) -> None:
    """Recovering a locked directory requires the unlock key."""
    prepare_member_of_three(tmp_path, unlock_key=b"k" * 32)
    with pytest.raises(StateLocked):
        force_new_cluster(tmp_path)
    force_new_cluster(tmp_path, unlock_key=b"k" * 32)
    assert serve(tmp_path, b"k" * 32)[1][:1] == [b"acknowledged"]
