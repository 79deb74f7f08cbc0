"""Replication rules: Raft paper, sections 5.3 and 5.4.2 and figure 2; thesis, section 10.2.1."""

import pytest

from orch_consensus.datastore import Role
from orch_consensus.entries import EntryKind
from orch_consensus.errors import SafetyViolation
from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.log.records import HardState, WriteBatch, decode_batch, encode_batch
from support.raft.core.harness import Network, NodeHarness, acknowledge, command, elect, single_node


def _log(harness: NodeHarness) -> list[tuple[int, int]]:
    return [(entry.index, entry.term) for entry in harness.node._state.log._entries]


# ---- the follower --------------------------------------------------------------------------------


def test_append_response_waits_for_sync() -> None:
    """Entries are only acknowledged once they are durable (figure 2)."""
    harness = single_node([1, 2, 3])
    harness.hold_sync = True
    assert harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2)]) == []
    (response,) = harness.sync()
    assert (response.kind, response.index, response.reject) == (MessageKind.APPEND_RESPONSE, 2, False)
    assert [entry.index for entry in harness.disk.entries] == [2]


def test_append_responses_are_coalesced() -> None:
    """One cumulative response acknowledges all appends in a Ready."""
    harness = single_node([1, 2, 3])
    harness.hold_sync = True
    for index in range(2, 6):
        harness.node.step(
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
    harness.process()
    assert [response.index for response in harness.sync()] == [5]


def test_stale_append_is_ignored() -> None:
    """An append from an earlier term has no effect (AppendEntries 1)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 5)
    harness.step(MessageKind.APPEND, 3, 4, index=1, log_term=1, entries=[command(2, 4)], commit=2)
    assert (harness.node.last_index, harness.node.commit_index, harness.node.leader_id) == (1, 1, 2)


@pytest.mark.parametrize(("index", "log_term"), [(5, 2), (3, 3), (2, 2)])
def test_append_needs_matching_previous_entry(index: int, log_term: int) -> None:
    """An append is rejected if the previous entry is missing or has another term (AppendEntries 2)."""
    harness = single_node([1, 2, 3], entries=[command(2, 1), command(3, 2)])
    (response,) = harness.step(
        MessageKind.APPEND, 2, 4, index=index, log_term=log_term, entries=[command(index + 1, 4)], commit=9
    )
    assert response.reject
    assert _log(harness) == [(2, 1), (3, 2)]
    assert harness.node.commit_index == 1


def test_conflict_truncates_log() -> None:
    """A conflicting entry is removed with everything after it (AppendEntries 3)."""
    harness = single_node([1, 2, 3], entries=[command(2, 1), command(3, 2), command(4, 2), command(5, 2)])
    harness.step(MessageKind.APPEND, 2, 3, index=2, log_term=1, entries=[command(3, 3)])
    assert _log(harness) == [(2, 1), (3, 3)]
    assert [(entry.index, entry.term) for entry in harness.disk.entries] == [(2, 1), (3, 3)]


def test_delayed_append_does_not_truncate() -> None:
    """A delayed append keeps later entries, which may have been acknowledged (AppendEntries 3)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2), command(4, 2)])
    (response,) = harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2)])
    assert response.index == 2
    assert _log(harness) == [(2, 2), (3, 2), (4, 2)]


def test_empty_append_does_not_truncate() -> None:
    """An empty append at an earlier index leaves the log unchanged (AppendEntries 3)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1)
    assert _log(harness) == [(2, 2), (3, 2)]


def test_follower_commits_only_matched_entries() -> None:
    """A follower commits no further than the last entry of the append (AppendEntries 5)."""
    harness = single_node([1, 2, 3], entries=[command(2, 1), command(3, 1), command(4, 1)])
    harness.step(MessageKind.APPEND, 2, 2, index=2, log_term=1, commit=4)
    assert harness.node.commit_index == 2
    harness.step(MessageKind.APPEND, 2, 2, index=2, log_term=1, commit=4, entries=[command(3, 2)])
    assert harness.node.commit_index == 3


def test_commit_index_never_decreases() -> None:
    """A delayed message does not lower the commit index."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)], commit=3)
    harness.step(MessageKind.HEARTBEAT, 2, 2, commit=1)
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, commit=1)
    assert harness.node.commit_index == 3


def test_conflict_with_committed_entry_is_fatal() -> None:
    """A member stops rather than replace a committed entry."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2), command(3, 2)], commit=3)
    with pytest.raises(SafetyViolation, match="entry 3"):
        harness.node._state.log.merge([command(3, 9)])


def test_two_leaders_in_a_term_stop_a_member() -> None:
    """A member stops if it sees two leaders in one term (figure 3)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 2)
    with pytest.raises(SafetyViolation, match="are both leaders in term 2"):
        harness.step(MessageKind.HEARTBEAT, 3, 2)


def test_entries_are_applied_in_order_once() -> None:
    """Committed entries are applied once and in order, despite duplicate messages (section 5.3)."""
    harness = single_node([1, 2, 3])
    first, second = [command(2, 2), command(3, 2)], [command(4, 2)]
    for _ in range(2):
        harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=first, commit=2)
        harness.step(MessageKind.APPEND, 2, 2, index=3, log_term=2, entries=second, commit=4)
    assert [entry.index for entry in harness.applied] == [2, 3, 4]


def test_hints_skip_whole_terms() -> None:
    """A rejection hints at the last possible match, skipping whole terms (end of section 5.3)."""
    entries = [command(index, 2) for index in range(2, 8)] + [command(index, 5) for index in range(8, 12)]
    harness = single_node([1, 2, 3], entries=entries)
    (response,) = harness.step(MessageKind.APPEND, 2, 6, index=11, log_term=4)
    assert (response.reject, response.hint_index, response.hint_term) == (True, 7, 2)
    (response,) = harness.step(MessageKind.APPEND, 2, 6, index=90, log_term=6)
    assert (response.hint_index, response.hint_term) == (11, 5)


# ---- the leader ----------------------------------------------------------------------------------


def test_follower_refuses_proposals() -> None:
    """A follower refuses a proposal without appending it."""
    harness = single_node([1, 2, 3])
    assert harness.node.propose([b"a"]) == Refused(RefusalReason.NOT_LEADER)
    assert harness.node.last_index == 1


def test_leader_replicates_before_own_sync() -> None:
    """Followers write in parallel with the leader (thesis, section 10.2.1)."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2, 3)
    harness.hold_sync = True
    harness.node.propose([b"a", b"b"])
    sent = harness.process()
    assert {(message.to, len(message.entries)) for message in sent} == {(2, 2), (3, 2)}
    assert harness.disk.entries[-1].index == 2


def test_the_leaders_own_entry_counts_after_its_sync() -> None:
    """The leader's copy only counts towards the quorum once it is durable (thesis, section 10.2.1)."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    harness.hold_sync = True
    harness.node.propose([b"a"])
    harness.process()
    acknowledge(harness, 2)
    assert harness.node.commit_index == 2
    harness.sync()
    assert harness.node.commit_index == 3


def test_followers_can_commit_without_leader_sync() -> None:
    """The committing majority need not include the leader (thesis, section 10.2.1)."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    harness.hold_sync = True
    harness.node.propose([b"a"])
    harness.process()
    acknowledge(harness, 2, 3)
    assert harness.node.commit_index == 3


def test_sync_of_replaced_entries_is_ignored() -> None:
    """A late sync of entries that were replaced does not advance the persisted index."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    harness.hold_sync = True
    harness.node.propose([b"a", b"b"])
    harness.process()
    harness.step(MessageKind.APPEND, 3, 3, index=2, log_term=2, entries=[command(3, 3)])
    (old, *_) = harness.unsynced
    harness.node.persisted(old)
    assert harness.node._state.log.persisted == 2


@pytest.mark.parametrize(("voters", "needed"), [(2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)])
def test_commit_needs_majority(voters: int, needed: int) -> None:
    """An entry is committed once more than half of the voters have it (section 5.3)."""
    harness = single_node(range(1, voters + 1))
    elect(harness, range(1, voters // 2 + 2))
    for follower in range(2, needed + 1):
        acknowledge(harness, follower)
        assert harness.node.commit_index == 1
    acknowledge(harness, needed + 1)
    assert harness.node.commit_index == 2


def test_entries_of_an_earlier_term_are_not_committed_by_counting() -> None:
    """An entry from an earlier term only commits along with one from the current term (section 5.4.2)."""
    harness = single_node([1, 2, 3, 4, 5], entries=[command(2, 2)])
    elect(harness, [1, 2, 3])
    assert harness.node.last_index == 3
    acknowledge(harness, 2, 3, index=2)
    assert harness.node.commit_index == 1
    acknowledge(harness, 2, 3, index=3)
    assert harness.node.commit_index == 3


def test_figure_8() -> None:
    """In figure 8, an entry stored on a majority is overwritten without ever being applied (section 5.4.2)."""
    network = Network([1, 2, 3, 4, 5], max_append_bytes=1)
    network.elect(1)
    # (a) Leader 1 replicates entry 3 to member 2.
    network.cut |= {(1, raft_id) for raft_id in (3, 4, 5)}
    network.propose(1, b"two")
    assert [network[raft_id].node.last_index for raft_id in range(1, 6)] == [3, 3, 2, 2, 2]
    # (b) 1 crashes. 5 is elected by 3, 4 and itself, and appends a different entry 3.
    network.isolate(1)
    for each in (2, 3, 4, 5):
        network.restart(each)
    network.cut |= {(2, 5), (5, 2)}
    network[5].node.campaign()
    network.deliver_until(lambda: network[5].node.role is Role.LEADER)
    network.process(5)
    network.queue.clear()
    # (c) 5 crashes. 1 is re-elected and replicates its entry 3 to member 3, so a majority has it.
    network.heal()
    network.isolate(5)
    for each in (1, 2, 3, 4, 5):
        network.restart(each)
    network[1].node.campaign()
    network.deliver()  # 1 learns the term of 5
    network[1].node.campaign()
    network.deliver_until(lambda: network[1].node.role is Role.LEADER and network[3].node.last_index == 3)
    network.deliver_until(lambda: {peer.match for peer in network[1].node.peers() if peer.raft_id in {2, 3}} >= {3})
    network.queue.clear()
    assert network[1].node.commit_index == 2
    # (d) 1 crashes; 5 is elected by 2, 3 and 4, and replaces entry 3 everywhere.
    network.heal()
    network.isolate(1)
    for each in (2, 3, 4, 5):
        network.restart(each)
    network[5].node.campaign()
    network.deliver()
    network.elect(5)
    network.heal()
    network.tick(3, 5)
    histories = [[(entry.index, entry.term) for entry in network[raft_id].applied] for raft_id in range(1, 6)]
    longest = max(histories, key=len)
    assert (3, 3) in longest
    assert all(history == longest[-len(history) :] or history == longest for history in histories)


def test_stale_append_response_is_ignored() -> None:
    """An acknowledgement from an earlier term does not advance the match index."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    harness.node.propose([b"lost"] * 3)
    harness.process()
    harness.step(MessageKind.APPEND, 3, 3, index=1, log_term=1, entries=[command(2, 3)])
    for _ in range(20):
        harness.node.tick()
    harness.process()
    if harness.node.role is Role.FOLLOWER:
        harness.node.campaign()
        harness.process()
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 4)
    harness.step(MessageKind.VOTE_RESPONSE, 2, 4)
    assert (harness.node.role, harness.node.term, harness.node.last_index) == (Role.LEADER, 4, 3)
    harness.step(MessageKind.APPEND_RESPONSE, 2, 2, index=3)
    assert harness.node.commit_index == 1
    assert {peer.match for peer in harness.node.peers()} == {0}


def test_response_beyond_log_is_ignored() -> None:
    """An acknowledgement beyond the leader's log is ignored."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    harness.step(MessageKind.APPEND_RESPONSE, 2, 2, index=99)
    assert {peer.match for peer in harness.node.peers()} == {0}


def test_heartbeat_commit_is_capped_at_match() -> None:
    """The commit index in a heartbeat is capped at the follower's match index."""
    harness = single_node([1, 2, 3], heartbeat_ticks=1)
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    harness.node.propose([b"a"])
    harness.process()
    acknowledge(harness, 2)
    assert harness.node.commit_index == 3
    harness.node.tick()
    commits = {message.to: message.commit for message in harness.process() if message.kind is MessageKind.HEARTBEAT}
    assert commits == {2: 3, 3: 0}


def test_heartbeat_does_not_commit_stale_entries() -> None:
    """A new leader's heartbeat does not commit a follower's entries from the old leader."""
    network = Network([1, 2, 3])
    network.elect(1)
    network.isolate(1)
    network[1].node.propose([b"old"] * 3)
    network.process(1)
    for raft_id in (2, 3):
        network.restart(raft_id)
    network.elect(2)
    network.propose(2, b"new", b"newer")
    network.queue.clear()
    network.heal()
    network[2].node.tick()
    network.process(2)
    network.queue = [message for message in network.queue if message.kind is MessageKind.HEARTBEAT and message.to == 1]
    network[1].node.step(network.queue.pop())
    network[1].process()
    assert network[1].node.commit_index == 2
    assert b"old" not in [entry.data for entry in network[1].applied]


def test_stale_rejection_is_ignored() -> None:
    """A rejection of an entry that has since matched does not restart probing."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    assert harness.step(MessageKind.APPEND_RESPONSE, 2, 2, index=1, reject=True, hint_index=0) == []
    (peer, _) = harness.node.peers()
    assert (peer.match, peer.state.value) == (2, "replicate")


def test_hard_state_precedes_entries() -> None:
    """A truncated batch never contains an entry with a higher term than the hard state."""
    whole = encode_batch(WriteBatch(HardState(3, 1, 1), (command(2, 3, b"data"),)))
    alone = encode_batch(WriteBatch(HardState(3, 1, 1), ()))
    assert whole.startswith(alone)
    assert decode_batch(alone).hard_state == HardState(3, 1, 1)


def test_a_term_is_written_no_later_than_its_entries() -> None:
    """A Ready with entries of a new term carries the hard state of that term."""
    harness = single_node([1, 2, 3])
    harness.hold_sync = True
    harness.step(MessageKind.APPEND, 2, 7, index=1, log_term=1, entries=[command(2, 7)])
    (ready,) = harness.unsynced
    assert ready.must_sync
    assert ready.hard_state is not None
    assert ready.hard_state.term == 7


def test_commit_index_needs_no_sync() -> None:
    """A Ready that only changes the commit index needs no sync."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[command(2, 2)])
    harness.hold_sync = True
    harness.step(MessageKind.HEARTBEAT, 2, 2, commit=2)
    assert [ready.must_sync for ready in harness.unsynced] == [False]


# ---- limits --------------------------------------------------------------------------------------


def test_batch_gets_consecutive_indexes() -> None:
    """A batch is appended as consecutive entries, and the result gives their range."""
    harness = single_node([1])
    harness.node.campaign()
    harness.process()
    assert harness.node.propose([b"a", b"b", b"c"]) == Proposed(2, 3, 5)
    harness.process()
    assert [(entry.kind, entry.data) for entry in harness.applied[1:]] == [
        (EntryKind.COMMAND, b"a"),
        (EntryKind.COMMAND, b"b"),
        (EntryKind.COMMAND, b"c"),
    ]


def test_uncommitted_data_limit() -> None:
    """Proposals beyond the limit are refused until entries commit. The first is always accepted."""
    harness = single_node([1, 2, 3], max_uncommitted_bytes=10)
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    assert isinstance(harness.node.propose([b"x" * 50]), Proposed)
    assert harness.node.propose([b"y"]) == Refused(RefusalReason.TOO_MUCH_UNCOMMITTED)
    harness.process()
    acknowledge(harness, 2)
    assert isinstance(harness.node.propose([b"y"]), Proposed)


def test_inflight_limits() -> None:
    """Unacknowledged appends are limited in number, individual size and total size."""
    harness = single_node([1, 2, 3], max_append_bytes=20, max_inflight_appends=4, max_inflight_bytes=60)
    elect(harness, [1, 2])
    acknowledge(harness, 2, 3)
    harness.node.propose([b"0123456789"] * 40)
    sent = [message for message in harness.process() if message.to == 2]
    assert [len(message.entries) for message in sent] == [2, 2, 2]
    harness.step(MessageKind.APPEND_RESPONSE, 2, 2, index=4)
    harness.node.propose([b""] * 40)
    assert sum(1 for message in harness.process() if message.to == 2) <= 4


def test_committed_entries_per_ready_limit() -> None:
    """Each Ready returns a limited amount of committed data."""
    harness = single_node([1], max_apply_bytes=25)
    harness.node.campaign()
    harness.process()
    harness.node.propose([b"0123456789"] * 5 + [b"x" * 90])
    harness.process()
    sizes = []
    harness.node.propose([b"0123456789"] * 5)
    while harness.node.has_ready():
        ready = harness.node.ready()
        harness.node.persisted(ready)
        sizes.append(sum(len(entry.data) for entry in ready.committed))
    assert max(sizes) <= 25


def test_dropped_appends_are_resent() -> None:
    """After messages are dropped, the leader resumes from the match index."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    acknowledge(harness, 2, 3)
    harness.node.propose([b"a"])
    harness.process()
    harness.node.report_unreachable(2)
    harness.node.propose([b"b"])
    (again,) = [message for message in harness.process() if message.to == 2]
    assert [entry.data for entry in again.entries] == [b"a", b"b"]
    harness.node.propose([b"c"])
    assert [message.to for message in harness.process()] == [3]


def test_old_entries_are_evicted() -> None:
    """Applied, persisted entries are evicted from memory once a snapshot covers them."""
    harness = single_node([1], memory_bytes=100)
    harness.node.campaign()
    harness.process()
    for _ in range(10):
        harness.node.propose([b"0123456789"] * 10)
        harness.process()
    # Only a snapshot allows eviction.
    assert len(_log(harness)) > 100
    network = Network([1], memory_bytes=100)
    network.elect(1)
    for _ in range(5):
        network.propose(1, *[b"0123456789"] * 10)
        network.snapshot(1)
    assert len(_log(network[1])) == 0


def test_lazy_commit_waits_for_announcement() -> None:
    """With lazy commits, a new commit index is sent once, when the driver announces it."""
    network = Network([1, 2, 3], lazy_commit=True)
    network.elect(1)
    network.propose(1, b"a")
    assert network[2].node.commit_index == 2
    assert network[1].node.commit_unannounced
    network[1].node.announce_commit()
    assert not network[1].node.commit_unannounced
    network.deliver()
    assert network[2].node.commit_index == 3
    network[1].node.announce_commit()
    assert not network[1].node.has_ready()
