"""Snapshot rules: Raft paper, section 7 and figure 13."""

import pytest

from orch_raft.core.messages import MessageKind
from orch_raft.core.progress import Pace
from orch_raft.engine import Role
from orch_raft.log.records import HardState
from orch_raft.membership import SnapshotMeta
from unit.raft.core.lab import Bench, Disk, Lab, acknowledge, command, elect, founding, lone, members


def _meta(index: int, term: int) -> SnapshotMeta:
    return SnapshotMeta(index, term, members([1, 2, 3]))


def test_newer_snapshot_replaces_log() -> None:
    """A snapshot beyond the log replaces it and is acknowledged after the sync."""
    bench = lone([1, 2, 3], entries=[command(2, 1)])
    bench.hold_sync = True
    assert bench.step(MessageKind.SNAPSHOT, 2, 3, snapshot=_meta(9, 3)) == []
    (answer,) = bench.sync()
    assert (answer.kind, answer.index) == (MessageKind.APPEND_ANSWER, 9)
    assert (bench.node.last_index, bench.node.commit_index, bench.node.applied_index) == (9, 9, 9)
    assert bench.disk.snapshot.index == 9
    assert bench.disk.entries == []


def test_matching_snapshot_keeps_later_entries() -> None:
    """If the log contains a snapshot's last entry, later entries are kept (figure 13, rule 6)."""
    bench = lone([1, 2, 3])
    bench.step(
        MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2), command(4, 2)], commit=1
    )
    (answer,) = bench.step(MessageKind.SNAPSHOT, 2, 2, snapshot=_meta(3, 2))
    assert answer.index == 3
    assert (bench.node.last_index, bench.node.commit_index) == (4, 3)
    assert [entry.index for entry in bench.disk.entries] == [2, 3, 4]


def test_snapshot_discards_conflicting_entries() -> None:
    """Entries that conflict with a snapshot are discarded, not committed."""
    bench = lone([1, 2, 3], entries=[command(2, 2), command(3, 2), command(4, 2)])
    bench.step(MessageKind.SNAPSHOT, 2, 5, snapshot=_meta(3, 4))
    assert bench.applied == []
    assert (bench.node.last_index, bench.node.commit_index) == (3, 3)
    assert bench.disk.entries == []


def test_outdated_snapshot_is_ignored() -> None:
    """A snapshot behind the commit index is ignored, and the response carries that index."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)], commit=3)
    (answer,) = bench.step(MessageKind.SNAPSHOT, 2, 2, snapshot=_meta(2, 2))
    assert answer.index == 3
    assert bench.disk.snapshot == founding([1, 2, 3])


def test_snapshot_from_stale_leader_is_ignored() -> None:
    """A snapshot sent in an earlier term has no effect (figure 13, rule 1)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 5)
    bench.step(MessageKind.SNAPSHOT, 3, 4, snapshot=_meta(9, 4))
    assert bench.node.last_index == 1


def test_snapshot_replaces_membership() -> None:
    """A member adopts the membership of an installed snapshot (section 7)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.SNAPSHOT, 2, 3, snapshot=SnapshotMeta(9, 3, members([1, 4, 5], removed=[2])))
    assert bench.node.membership == members([1, 4, 5], removed=[2])


def test_nothing_is_applied_before_the_snapshot_is_installed() -> None:
    """A member neither applies entries nor campaigns while it installs a snapshot."""
    bench = lone([1, 2, 3])
    bench.hold_sync = True
    bench.step(MessageKind.SNAPSHOT, 2, 3, snapshot=_meta(9, 3))
    bench.step(MessageKind.APPEND, 2, 3, index=9, log_term=3, entries=[command(10, 3)], commit=10)
    for _ in range(30):
        bench.node.tick()
    bench.turn()
    assert bench.applied == []
    assert bench.node.role is Role.FOLLOWER
    bench.sync()
    bench.turn()
    assert [entry.index for entry in bench.applied] == [10]


def test_lagging_follower_receives_snapshot() -> None:
    """The leader sends a snapshot when a follower needs compacted entries (section 7)."""
    lab = Lab([1, 2, 3])
    lab.elect(1)
    lab.isolate(3)
    lab.propose(1, b"a", b"b", b"c")
    lab.snapshot(1)
    lab.heal()
    lab.tick(2, 1)
    assert lab[3].disk.snapshot.index == 5
    assert [entry.data for entry in lab[3].applied] == []
    lab.propose(1, b"d")
    assert [entry.data for entry in lab[3].applied] == [b"d"]


def test_snapshot_pauses_replication() -> None:
    """No appends are sent during a snapshot. A failed one is retried after the next response."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    bench.node.propose([b"a"] * 3)
    bench.turn()
    acknowledge(bench, 2)
    bench.node.snapshot_taken(SnapshotMeta(5, 2, members([1, 2, 3])))
    bench.node.compacted(6)
    sent = bench.step(MessageKind.APPEND_ANSWER, 3, 2, index=1, reject=True, hint_index=1, hint_term=1)
    assert [(message.kind, message.to) for message in sent] == [(MessageKind.SNAPSHOT, 3)]
    bench.node.propose([b"b"])
    assert {message.to for message in bench.turn()} == {2}
    bench.node.report_snapshot(3, ok=False)
    assert bench.turn() == []
    again = bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2)
    assert [message.kind for message in again] == [MessageKind.SNAPSHOT]
    bench.node.report_snapshot(3, ok=True)
    after = bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2)
    assert [(message.kind, message.index) for message in after] == [(MessageKind.APPEND, 5)]


def test_acknowledged_snapshot_resumes_replication() -> None:
    """Replication resumes once the follower acknowledges a snapshot, even without a report."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    bench.node.snapshot_taken(SnapshotMeta(2, 2, members([1, 2, 3])))
    bench.node.compacted(3)
    bench.step(MessageKind.APPEND_ANSWER, 3, 2, index=1, reject=True, hint_index=1, hint_term=1)
    acknowledge(bench, 3, index=2)
    assert {peer.pace for peer in bench.node.peers()} == {Pace.REPLICATE}


def test_no_snapshot_for_unreachable_follower() -> None:
    """An unreachable member is not sent a snapshot."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    for _ in range(11):
        bench.node.tick()
        bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2)
    bench.node.snapshot_taken(SnapshotMeta(2, 2, members([1, 2, 3])))
    bench.node.compacted(3)
    bench.node.report_unreachable(3)
    bench.node.propose([b"a"])
    assert MessageKind.SNAPSHOT not in {message.kind for message in bench.turn()}


def test_recovery_resumes_after_snapshot() -> None:
    """A restarted member applies the entries after its snapshot and retains those before it."""
    entries = [command(index, 2) for index in range(5, 12)]
    bench = Bench(Disk(HardState(2, 0, 10), _meta(8, 2), entries), 1)
    bench.turn()
    assert [entry.index for entry in bench.applied] == [9, 10]
    assert bench.node._state.log.term(6) == 2
    assert bench.node._state.log.term(4) is None


def test_recovery_rejects_gap_after_snapshot() -> None:
    """Recovery fails if entries are missing between the snapshot and the log."""
    with pytest.raises(ValueError, match="entries 9 to 10"):
        Bench(Disk(HardState(2, 0, 10), _meta(8, 2), [command(11, 2)]), 1)


def test_recovery_rejects_log_conflicting_with_snapshot() -> None:
    """Recovery fails if the log has a different term at the snapshot's index."""
    with pytest.raises(ValueError, match="entry 8 is of term 1, the snapshot of term 2"):
        Bench(Disk(HardState(2, 0, 10), _meta(8, 2), [command(index, 1) for index in range(7, 10)]), 1)


def test_compaction_stops_at_snapshot() -> None:
    """The core never drops entries after its snapshot, whatever the driver reports."""
    lab = Lab([1])
    lab.elect(1)
    lab.propose(1, b"a", b"b")
    lab[1].node.compacted(100)
    assert lab[1].node._state.log.term(3) == 2
