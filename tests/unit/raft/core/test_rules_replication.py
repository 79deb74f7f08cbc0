"""Replication rules: Raft paper, sections 5.3 and 5.4.2 and figure 2; thesis, section 10.2.1."""

import pytest

from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.engine import Role
from orch_raft.errors import SafetyBroken
from orch_raft.log.records import EntryKind, HardState, WriteBatch, decode_batch, encode_batch
from unit.raft.core.lab import Bench, Lab, acknowledge, command, elect, lone


def _log(bench: Bench) -> list[tuple[int, int]]:
    return [(entry.index, entry.term) for entry in bench.node._state.log._entries]


# ---- the follower --------------------------------------------------------------------------------


def test_append_response_waits_for_sync() -> None:
    """Entries are only acknowledged once they are durable (figure 2)."""
    bench = lone([1, 2, 3])
    bench.hold_sync = True
    assert bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2)]) == []
    (answer,) = bench.sync()
    assert (answer.kind, answer.index, answer.reject) == (MessageKind.APPEND_ANSWER, 2, False)
    assert [entry.index for entry in bench.disk.entries] == [2]


def test_append_responses_are_coalesced() -> None:
    """One cumulative response acknowledges all appends in a Ready."""
    bench = lone([1, 2, 3])
    bench.hold_sync = True
    for index in range(2, 6):
        bench.node.step(
            Message(
                MessageKind.APPEND,
                2,
                1,
                2,
                index=index - 1,
                log_term=1 if index == 2 else 2,
                entries=[command(index, 2)],
            )
        )
    bench.turn()
    assert [answer.index for answer in bench.sync()] == [5]


def test_stale_append_is_ignored() -> None:
    """An append from an earlier term has no effect (AppendEntries 1)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 5)
    bench.step(MessageKind.APPEND, 3, 4, index=1, log_term=1, entries=[command(2, 4)], commit=2)
    assert (bench.node.last_index, bench.node.commit_index, bench.node.leader_id) == (1, 1, 2)


@pytest.mark.parametrize(("index", "log_term"), [(5, 2), (3, 3), (2, 2)])
def test_append_needs_matching_previous_entry(index: int, log_term: int) -> None:
    """An append is rejected if the previous entry is missing or has another term (AppendEntries 2)."""
    bench = lone([1, 2, 3], entries=[command(2, 1), command(3, 2)])
    (answer,) = bench.step(
        MessageKind.APPEND, 2, 4, index=index, log_term=log_term, entries=[command(index + 1, 4)], commit=9
    )
    assert answer.reject
    assert _log(bench) == [(2, 1), (3, 2)]
    assert bench.node.commit_index == 1


def test_conflict_truncates_log() -> None:
    """A conflicting entry is removed with everything after it (AppendEntries 3)."""
    bench = lone([1, 2, 3], entries=[command(2, 1), command(3, 2), command(4, 2), command(5, 2)])
    bench.step(MessageKind.APPEND, 2, 3, index=2, log_term=1, entries=[command(3, 3)])
    assert _log(bench) == [(2, 1), (3, 3)]
    assert [(entry.index, entry.term) for entry in bench.disk.entries] == [(2, 1), (3, 3)]


def test_delayed_append_does_not_truncate() -> None:
    """A delayed append keeps later entries, which may have been acknowledged (AppendEntries 3)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2), command(4, 2)])
    (answer,) = bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2)])
    assert answer.index == 2
    assert _log(bench) == [(2, 2), (3, 2), (4, 2)]


def test_empty_append_does_not_truncate() -> None:
    """An empty append at an earlier index leaves the log unchanged (AppendEntries 3)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1)
    assert _log(bench) == [(2, 2), (3, 2)]


def test_follower_commits_only_matched_entries() -> None:
    """A follower commits no further than the last entry of the append (AppendEntries 5)."""
    bench = lone([1, 2, 3], entries=[command(2, 1), command(3, 1), command(4, 1)])
    bench.step(MessageKind.APPEND, 2, 2, index=2, log_term=1, commit=4)
    assert bench.node.commit_index == 2
    bench.step(MessageKind.APPEND, 2, 2, index=2, log_term=1, commit=4, entries=[command(3, 2)])
    assert bench.node.commit_index == 3


def test_commit_index_never_decreases() -> None:
    """A delayed message does not lower the commit index."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)], commit=3)
    bench.step(MessageKind.HEARTBEAT, 2, 2, commit=1)
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, commit=1)
    assert bench.node.commit_index == 3


def test_conflict_with_committed_entry_is_fatal() -> None:
    """A member stops rather than replace a committed entry."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)], commit=3)
    with pytest.raises(SafetyBroken, match="entry 3"):
        bench.node._state.log.merge([command(3, 9)])


def test_two_leaders_in_a_term_stop_a_member() -> None:
    """A member stops if it sees two leaders in one term (figure 3)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 2)
    with pytest.raises(SafetyBroken, match="both lead in term 2"):
        bench.step(MessageKind.HEARTBEAT, 3, 2)


def test_entries_are_applied_in_order_once() -> None:
    """Committed entries are applied once and in order, despite duplicate messages (section 5.3)."""
    bench = lone([1, 2, 3])
    first, second = [command(2, 2), command(3, 2)], [command(4, 2)]
    for _ in range(2):
        bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=first, commit=2)
        bench.step(MessageKind.APPEND, 2, 2, index=3, log_term=2, entries=second, commit=4)
    assert [entry.index for entry in bench.applied] == [2, 3, 4]


def test_hints_skip_whole_terms() -> None:
    """A rejection hints at the last possible match, skipping whole terms (end of section 5.3)."""
    entries = [command(index, 2) for index in range(2, 8)] + [command(index, 5) for index in range(8, 12)]
    bench = lone([1, 2, 3], entries=entries)
    (answer,) = bench.step(MessageKind.APPEND, 2, 6, index=11, log_term=4)
    assert (answer.reject, answer.hint_index, answer.hint_term) == (True, 7, 2)
    (answer,) = bench.step(MessageKind.APPEND, 2, 6, index=90, log_term=6)
    assert (answer.hint_index, answer.hint_term) == (11, 5)


# ---- the leader ----------------------------------------------------------------------------------


def test_follower_refuses_proposals() -> None:
    """A follower refuses a proposal without appending it."""
    bench = lone([1, 2, 3])
    assert bench.node.propose([b"a"]) == Refused(RefusalReason.NOT_LEADER)
    assert bench.node.last_index == 1


def test_leader_replicates_before_own_sync() -> None:
    """Followers write in parallel with the leader (thesis, section 10.2.1)."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2, 3)
    bench.hold_sync = True
    bench.node.propose([b"a", b"b"])
    sent = bench.turn()
    assert {(message.to, len(message.entries)) for message in sent} == {(2, 2), (3, 2)}
    assert bench.disk.entries[-1].index == 2


def test_the_leaders_own_entry_counts_after_its_sync() -> None:
    """The leader's copy only counts towards the quorum once it is durable (thesis, section 10.2.1)."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    bench.hold_sync = True
    bench.node.propose([b"a"])
    bench.turn()
    acknowledge(bench, 2)
    assert bench.node.commit_index == 2
    bench.sync()
    assert bench.node.commit_index == 3


def test_followers_can_commit_without_leader_sync() -> None:
    """The committing majority need not include the leader (thesis, section 10.2.1)."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    bench.hold_sync = True
    bench.node.propose([b"a"])
    bench.turn()
    acknowledge(bench, 2, 3)
    assert bench.node.commit_index == 3


def test_sync_of_replaced_entries_is_ignored() -> None:
    """A late sync of entries that were replaced does not advance the persisted index."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    bench.hold_sync = True
    bench.node.propose([b"a", b"b"])
    bench.turn()
    bench.step(MessageKind.APPEND, 3, 3, index=2, log_term=2, entries=[command(3, 3)])
    (old, *_) = bench.unsynced
    bench.node.persisted(old)
    assert bench.node.persisted_index == 2


@pytest.mark.parametrize(("voters", "needed"), [(2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)])
def test_commit_needs_majority(voters: int, needed: int) -> None:
    """An entry is committed once more than half of the voters have it (section 5.3)."""
    bench = lone(range(1, voters + 1))
    elect(bench, range(1, voters // 2 + 2))
    for follower in range(2, needed + 1):
        acknowledge(bench, follower)
        assert bench.node.commit_index == 1
    acknowledge(bench, needed + 1)
    assert bench.node.commit_index == 2


def test_entries_of_an_earlier_term_are_not_committed_by_counting() -> None:
    """An entry from an earlier term only commits along with one from the current term (section 5.4.2)."""
    bench = lone([1, 2, 3, 4, 5], entries=[command(2, 2)])
    elect(bench, [1, 2, 3])
    assert bench.node.last_index == 3
    acknowledge(bench, 2, 3, index=2)
    assert bench.node.commit_index == 1
    acknowledge(bench, 2, 3, index=3)
    assert bench.node.commit_index == 3


def test_figure_8() -> None:
    """In figure 8, an entry stored on a majority is overwritten without ever being applied (section 5.4.2)."""
    lab = Lab([1, 2, 3, 4, 5], max_append_bytes=1)
    lab.elect(1)
    # (a) Leader 1 replicates entry 3 to member 2.
    lab.cut |= {(1, each) for each in (3, 4, 5)}
    lab.propose(1, b"two")
    assert [lab[each].node.last_index for each in range(1, 6)] == [3, 3, 2, 2, 2]
    # (b) 1 crashes. 5 is elected by 3, 4 and itself, and appends a different entry 3.
    lab.isolate(1)
    for each in (2, 3, 4, 5):
        lab.restart(each)
    lab.cut |= {(2, 5), (5, 2)}
    lab[5].node.campaign()
    lab.deliver_until(lambda: lab[5].node.role is Role.LEADER)
    lab.turn(5)
    lab.queue.clear()
    # (c) 5 crashes. 1 is re-elected and replicates its entry 3 to member 3, so a majority has it.
    lab.heal()
    lab.isolate(5)
    for each in (1, 2, 3, 4, 5):
        lab.restart(each)
    lab[1].node.campaign()
    lab.deliver()  # 1 learns the term of 5
    lab[1].node.campaign()
    lab.deliver_until(lambda: lab[1].node.role is Role.LEADER and lab[3].node.last_index == 3)
    lab.deliver_until(lambda: {peer.match for peer in lab[1].node.peers() if peer.raft_id in {2, 3}} >= {3})
    lab.queue.clear()
    assert lab[1].node.commit_index == 2
    # (d) 1 crashes; 5 is elected by 2, 3 and 4, and replaces entry 3 everywhere.
    lab.heal()
    lab.isolate(1)
    for each in (2, 3, 4, 5):
        lab.restart(each)
    lab[5].node.campaign()
    lab.deliver()
    lab.elect(5)
    lab.heal()
    lab.tick(3, 5)
    histories = [[(entry.index, entry.term) for entry in lab[each].applied] for each in range(1, 6)]
    longest = max(histories, key=len)
    assert (3, 3) in longest
    assert all(history == longest[-len(history) :] or history == longest for history in histories)


def test_stale_append_response_is_ignored() -> None:
    """An acknowledgement from an earlier term does not advance the match index."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    bench.node.propose([b"lost"] * 3)
    bench.turn()
    bench.step(MessageKind.APPEND, 3, 3, index=1, log_term=1, entries=[command(2, 3)])
    for _ in range(20):
        bench.node.tick()
    bench.turn()
    if bench.node.role is Role.FOLLOWER:
        bench.node.campaign()
        bench.turn()
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 4)
    bench.step(MessageKind.VOTE_ANSWER, 2, 4)
    assert (bench.node.role, bench.node.term, bench.node.last_index) == (Role.LEADER, 4, 3)
    bench.step(MessageKind.APPEND_ANSWER, 2, 2, index=3)
    assert bench.node.commit_index == 1
    assert {peer.match for peer in bench.node.peers()} == {0}


def test_response_beyond_log_is_ignored() -> None:
    """An acknowledgement beyond the leader's log is ignored."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    bench.step(MessageKind.APPEND_ANSWER, 2, 2, index=99)
    assert {peer.match for peer in bench.node.peers()} == {0}


def test_heartbeat_commit_is_capped_at_match() -> None:
    """The commit index in a heartbeat is capped at the follower's match index."""
    bench = lone([1, 2, 3], heartbeat_ticks=1)
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    bench.node.propose([b"a"])
    bench.turn()
    acknowledge(bench, 2)
    assert bench.node.commit_index == 3
    bench.node.tick()
    commits = {message.to: message.commit for message in bench.turn() if message.kind is MessageKind.HEARTBEAT}
    assert commits == {2: 3, 3: 0}


def test_heartbeat_does_not_commit_stale_entries() -> None:
    """A new leader's heartbeat does not commit a follower's entries from the old leader."""
    lab = Lab([1, 2, 3])
    lab.elect(1)
    lab.isolate(1)
    lab[1].node.propose([b"old"] * 3)
    lab.turn(1)
    for each in (2, 3):
        lab.restart(each)
    lab.elect(2)
    lab.propose(2, b"new", b"newer")
    lab.queue.clear()
    lab.heal()
    lab[2].node.tick()
    lab.turn(2)
    lab.queue = [message for message in lab.queue if message.kind is MessageKind.HEARTBEAT and message.to == 1]
    lab[1].node.step(lab.queue.pop())
    lab[1].turn()
    assert lab[1].node.commit_index == 2
    assert b"old" not in [entry.data for entry in lab[1].applied]


def test_stale_rejection_is_ignored() -> None:
    """A rejection of an entry that has since matched does not restart probing."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    assert bench.step(MessageKind.APPEND_ANSWER, 2, 2, index=1, reject=True, hint_index=0) == []
    (peer, _) = bench.node.peers()
    assert (peer.match, peer.pace.value) == (2, "replicate")


def test_hard_state_precedes_entries() -> None:
    """A truncated batch never contains an entry with a higher term than the hard state."""
    whole = encode_batch(WriteBatch(HardState(3, 1, 1), (command(2, 3, b"data"),)))
    alone = encode_batch(WriteBatch(HardState(3, 1, 1), ()))
    assert whole.startswith(alone)
    assert decode_batch(alone).hard_state == HardState(3, 1, 1)


def test_a_term_is_written_no_later_than_its_entries() -> None:
    """A Ready with entries of a new term carries the hard state of that term."""
    bench = lone([1, 2, 3])
    bench.hold_sync = True
    bench.step(MessageKind.APPEND, 2, 7, index=1, log_term=1, entries=[command(2, 7)])
    (ready,) = bench.unsynced
    assert ready.must_sync
    assert ready.hard_state is not None
    assert ready.hard_state.term == 7


def test_commit_index_needs_no_sync() -> None:
    """A Ready that only changes the commit index needs no sync."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2)])
    bench.hold_sync = True
    bench.step(MessageKind.HEARTBEAT, 2, 2, commit=2)
    assert [ready.must_sync for ready in bench.unsynced] == [False]


# ---- limits --------------------------------------------------------------------------------------


def test_batch_gets_consecutive_indexes() -> None:
    """A batch is appended as consecutive entries, and the result gives their range."""
    bench = lone([1])
    bench.node.campaign()
    bench.turn()
    assert bench.node.propose([b"a", b"b", b"c"]) == Proposed(2, 3, 5)
    bench.turn()
    assert [(entry.kind, entry.data) for entry in bench.applied[1:]] == [
        (EntryKind.COMMAND, b"a"),
        (EntryKind.COMMAND, b"b"),
        (EntryKind.COMMAND, b"c"),
    ]


def test_uncommitted_data_limit() -> None:
    """Proposals beyond the limit are refused until entries commit. The first is always accepted."""
    bench = lone([1, 2, 3], max_uncommitted_bytes=10)
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    assert isinstance(bench.node.propose([b"x" * 50]), Proposed)
    assert bench.node.propose([b"y"]) == Refused(RefusalReason.TOO_MUCH_UNCOMMITTED)
    bench.turn()
    acknowledge(bench, 2)
    assert isinstance(bench.node.propose([b"y"]), Proposed)


def test_inflight_limits() -> None:
    """Unacknowledged appends are limited in number, individual size and total size."""
    bench = lone([1, 2, 3], max_append_bytes=20, max_inflight_appends=4, max_inflight_bytes=60)
    elect(bench, [1, 2])
    acknowledge(bench, 2, 3)
    bench.node.propose([b"0123456789"] * 40)
    sent = [message for message in bench.turn() if message.to == 2]
    assert [len(message.entries) for message in sent] == [2, 2, 2]
    bench.step(MessageKind.APPEND_ANSWER, 2, 2, index=4)
    bench.node.propose([b""] * 40)
    assert sum(1 for message in bench.turn() if message.to == 2) <= 4


def test_committed_entries_per_ready_limit() -> None:
    """Each Ready returns a limited amount of committed data."""
    bench = lone([1], max_apply_bytes=25)
    bench.node.campaign()
    bench.turn()
    bench.node.propose([b"0123456789"] * 5 + [b"x" * 90])
    bench.turn()
    sizes = []
    bench.node.propose([b"0123456789"] * 5)
    while bench.node.has_ready():
        ready = bench.node.ready()
        bench.node.persisted(ready)
        sizes.append(sum(len(entry.data) for entry in ready.committed))
    assert max(sizes) <= 25


def test_dropped_appends_are_resent() -> None:
    """After messages are dropped, the leader resumes from the match index."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    acknowledge(bench, 2, 3)
    bench.node.propose([b"a"])
    bench.turn()
    bench.node.report_unreachable(2)
    bench.node.propose([b"b"])
    (again,) = [message for message in bench.turn() if message.to == 2]
    assert [entry.data for entry in again.entries] == [b"a", b"b"]
    bench.node.propose([b"c"])
    assert [message.to for message in bench.turn()] == [3]


def test_old_entries_are_evicted() -> None:
    """Applied, persisted entries are evicted from memory once a snapshot covers them."""
    bench = lone([1], memory_bytes=100)
    bench.node.campaign()
    bench.turn()
    for _ in range(10):
        bench.node.propose([b"0123456789"] * 10)
        bench.turn()
    # Without a log view, only a snapshot allows eviction.
    assert len(_log(bench)) > 100
    lab = Lab([1], memory_bytes=100)
    lab.elect(1)
    for _ in range(5):
        lab.propose(1, *[b"0123456789"] * 10)
        lab.snapshot(1)
    assert len(_log(lab[1])) == 0


def test_lazy_commit_waits_for_announcement() -> None:
    """With lazy commits, a new commit index is sent once, when the driver announces it."""
    lab = Lab([1, 2, 3], lazy_commit=True)
    lab.elect(1)
    lab.propose(1, b"a")
    assert lab[2].node.commit_index == 2
    assert lab[1].node.commit_unannounced
    lab[1].node.announce_commit()
    assert not lab[1].node.commit_unannounced
    lab.deliver()
    assert lab[2].node.commit_index == 3
    lab[1].node.announce_commit()
    assert not lab[1].node.has_ready()
