"""Snapshot rules: Raft paper, section 7 and figure 13."""

import pytest

from orch_consensus.datastore import Role
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.messages import MessageKind
from orch_raft.core.progress import ProgressState
from orch_raft.log.records import HardState
from support.raft.core.harness import (
    Disk,
    Network,
    NodeHarness,
    acknowledge,
    bootstrap_snapshot,
    command,
    elect,
    members,
    single_node,
)


def _meta(index: int, term: int) -> SnapshotMeta:
    return SnapshotMeta(index, term, members([1, 2, 3]))


def test_newer_snapshot_replaces_log() -> None:
    """A snapshot beyond the log replaces it and is acknowledged after the sync."""
    harness = single_node([1, 2, 3], entries=[command(2, 1)])
    harness.hold_sync = True
    assert harness.step(MessageKind.SNAPSHOT, 2, 3, snapshot=_meta(9, 3)) == []
    (response,) = harness.sync()
    assert (response.kind, response.index) == (MessageKind.APPEND_RESPONSE, 9)
    assert (harness.node.last_index, harness.node.commit_index, harness.node.applied_index) == (9, 9, 9)
    assert harness.disk.snapshot.index == 9
    assert harness.disk.entries == []


def test_matching_snapshot_keeps_later_entries() -> None:
    """If the log contains a snapshot's last entry, later entries are kept (figure 13, rule 6)."""
    harness = single_node([1, 2, 3])
    harness.step(
        MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2), command(4, 2)], commit=1
    )
    (response,) = harness.step(MessageKind.SNAPSHOT, 2, 2, snapshot=_meta(3, 2))
    assert response.index == 3
    assert (harness.node.last_index, harness.node.commit_index) == (4, 3)
    assert [entry.index for entry in harness.disk.entries] == [2, 3, 4]


def test_snapshot_discards_conflicting_entries() -> None:
    """Entries that conflict with a snapshot are discarded, not committed."""
    harness = single_node([1, 2, 3], entries=[command(2, 2), command(3, 2), command(4, 2)])
    harness.step(MessageKind.SNAPSHOT, 2, 5, snapshot=_meta(3, 4))
    assert harness.applied == []
    assert (harness.node.last_index, harness.node.commit_index) == (3, 3)
    assert harness.disk.entries == []


def test_outdated_snapshot_is_ignored() -> None:
    """A snapshot behind the commit index is ignored, and the response carries that index."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)], commit=3)
    (response,) = harness.step(MessageKind.SNAPSHOT, 2, 2, snapshot=_meta(2, 2))
    assert response.index == 3
    assert harness.disk.snapshot == bootstrap_snapshot([1, 2, 3])


def test_snapshot_from_stale_leader_is_ignored() -> None:
    """A snapshot sent in an earlier term has no effect (figure 13, rule 1)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 5)
    harness.step(MessageKind.SNAPSHOT, 3, 4, snapshot=_meta(9, 4))
    assert harness.node.last_index == 1


def test_snapshot_replaces_membership() -> None:
    """A member adopts the membership of an installed snapshot (section 7)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.SNAPSHOT, 2, 3, snapshot=SnapshotMeta(9, 3, members([1, 4, 5], removed=[2])))
    assert harness.node.membership == members([1, 4, 5], removed=[2])


def test_nothing_is_applied_before_the_snapshot_is_installed() -> None:
    """A member neither applies entries nor campaigns while it installs a snapshot."""
    harness = single_node([1, 2, 3])
    harness.hold_sync = True
    harness.step(MessageKind.SNAPSHOT, 2, 3, snapshot=_meta(9, 3))
    harness.step(MessageKind.APPEND, 2, 3, index=9, log_term=3, entries=[command(10, 3)], commit=10)
    for _ in range(30):
        harness.node.tick()
    harness.process()
    assert harness.applied == []
    assert harness.node.role is Role.FOLLOWER
    harness.sync()
    harness.process()
    assert [entry.index for entry in harness.applied] == [10]


def test_lagging_follower_receives_snapshot() -> None:
    """The leader sends a snapshot when a follower needs compacted entries (section 7)."""
    network = Network([1, 2, 3])
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"a", b"b", b"c")
    network.snapshot(1)
    network.heal()
    network.tick(2, 1)
    assert network[3].disk.snapshot.index == 5
    assert [entry.data for entry in network[3].applied] == []
    network.propose(1, b"d")
    assert [entry.data for entry in network[3].applied] == [b"d"]


def test_snapshot_pauses_replication() -> None:
    """No appends are sent during a snapshot. A failed one is retried after the next response."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    harness.node.propose([b"a"] * 3)
    harness.process()
    acknowledge(harness, 2)
    harness.node.snapshot_taken(SnapshotMeta(5, 2, members([1, 2, 3])))
    harness.node.compacted(6)
    sent = harness.step(MessageKind.APPEND_RESPONSE, 3, 2, index=1, reject=True, hint_index=1, hint_term=1)
    assert [(message.kind, message.to) for message in sent] == [(MessageKind.SNAPSHOT, 3)]
    harness.node.propose([b"b"])
    assert {message.to for message in harness.process()} == {2}
    harness.node.report_snapshot(3, ok=False)
    assert harness.process() == []
    again = harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2)
    assert [message.kind for message in again] == [MessageKind.SNAPSHOT]
    harness.node.report_snapshot(3, ok=True)
    after = harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2)
    assert [(message.kind, message.index) for message in after] == [(MessageKind.APPEND, 5)]


def test_acknowledged_snapshot_resumes_replication() -> None:
    """Replication resumes once the follower acknowledges a snapshot, even without a report."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    harness.node.snapshot_taken(SnapshotMeta(2, 2, members([1, 2, 3])))
    harness.node.compacted(3)
    harness.step(MessageKind.APPEND_RESPONSE, 3, 2, index=1, reject=True, hint_index=1, hint_term=1)
    acknowledge(harness, 3, index=2)
    assert {peer.state for peer in harness.node.peers()} == {ProgressState.REPLICATE}


def test_no_snapshot_for_unreachable_follower() -> None:
    """An unreachable member is not sent a snapshot."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    for _ in range(11):
        harness.node.tick()
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2)
    harness.node.snapshot_taken(SnapshotMeta(2, 2, members([1, 2, 3])))
    harness.node.compacted(3)
    harness.node.report_unreachable(3)
    harness.node.propose([b"a"])
    assert MessageKind.SNAPSHOT not in {message.kind for message in harness.process()}


def test_recovery_resumes_after_snapshot() -> None:
    """A restarted member applies the entries after its snapshot and retains those before it."""
    entries = [command(index, 2) for index in range(5, 12)]
    harness = NodeHarness(Disk(HardState(2, 0, 10), _meta(8, 2), entries), 1)
    harness.process()
    assert [entry.index for entry in harness.applied] == [9, 10]
    assert harness.node._state.log.term(6) == 2
    assert harness.node._state.log.term(4) is None


def test_recovery_rejects_gap_after_snapshot() -> None:
    """Recovery fails if entries are missing between the snapshot and the log."""
    with pytest.raises(ValueError, match="entries 9 to 10"):
        NodeHarness(Disk(HardState(2, 0, 10), _meta(8, 2), [command(11, 2)]), 1)


def test_recovery_rejects_log_conflicting_with_snapshot() -> None:
    """Recovery fails if the log has a different term at the snapshot's index."""
    with pytest.raises(ValueError, match="entry 8 has term 1, but the snapshot has term 2"):
        NodeHarness(Disk(HardState(2, 0, 10), _meta(8, 2), [command(index, 1) for index in range(7, 10)]), 1)


def test_compaction_stops_at_snapshot() -> None:
    """The core never drops entries after its snapshot, whatever the driver reports."""
    network = Network([1])
    network.elect(1)
    network.propose(1, b"a", b"b")
    network[1].node.compacted(100)
    assert network[1].node._state.log.term(3) == 2
