"""Known Raft bugs, each expressed as a patch to the source of the core.

The first 26 were collected from other implementations. The rest are specific to this one.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Edit:
    """A replacement for a fragment that occurs exactly once in a file below `manager/`."""

    file: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Variant:
    """One bug."""

    name: str
    edits: tuple[Edit, ...]


def _variant(name: str, *edits: tuple[str, str, str]) -> Variant:
    return Variant(name, tuple(Edit(*edit) for edit in edits))


_ELECTION = "orch_raft/core/election.py"
_FOLLOWER = "orch_raft/core/follower.py"
_LOG = "orch_raft/core/log.py"
_NODE = "orch_raft/core/node.py"
_READS = "orch_raft/core/reads.py"
_DISPATCH = "orch_raft/core/dispatch.py"
_RECONFIGURATION = "orch_raft/core/reconfiguration.py"
_REPLICATION = "orch_raft/core/replication.py"
_ROLES = "orch_raft/core/roles.py"
_STATE = "orch_raft/core/state.py"

KNOWN_BUGS = (
    _variant(
        "acknowledges an append before the sync",
        (
            _FOLLOWER,
            "state.send_after_sync(Message(MessageKind.APPEND_RESPONSE",
            "state.send(Message(MessageKind.APPEND_RESPONSE",
        ),
    ),
    _variant(
        "the leader counts its own unsynced entry",
        (
            _REPLICATION,
            "reached_by_quorum(state.peers[voter_id].match for voter_id in state.voter_ids)",
            (
                "reached_by_quorum(state.log.last_index if voter_id == state.raft_id else state.peers[voter_id].match"
                " for voter_id in state.voter_ids)"
            ),
        ),
    ),
    _variant(
        "the vote is lost on restart",
        (_NODE, "vote=recovered.hard_state.vote,", "vote=NO_MEMBER,"),
    ),
    _variant(
        "term and vote are lost on restart",
        (
            _NODE,
            "term=max(recovered.hard_state.term, recovered.snapshot.term),",
            "term=max([recovered.snapshot.term, *(entry.term for entry in recovered.entries)]),",
        ),
        (_NODE, "vote=recovered.hard_state.vote,", "vote=NO_MEMBER,"),
    ),
    _variant(
        "the vote is cleared on a step-down within the term",
        (_ROLES, "    if term != state.term:\n", "    if True:\n"),
    ),
    _variant(
        "entries of older terms are committed by counting (figure 8)",
        (
            _REPLICATION,
            "if index > state.log.commit and state.log.term(index) == state.term:",
            "if index > state.log.commit:",
        ),
    ),
    _variant(
        "half of an even number is a quorum",
        ("orch_consensus/quorum.py", "return voters // 2 + 1", "return (voters + 1) // 2"),
    ),
    _variant(
        "votes without checking the candidate's log",
        (
            _ELECTION,
            "granted = can_vote and state.log.is_up_to_date(message.index, message.log_term)",
            "granted = can_vote",
        ),
    ),
    _variant(
        "the longer log wins, whatever its last term",
        (
            _LOG,
            "return (last_term, last_index) >= (self.last_term, self.last_index)",
            "return last_index >= self.last_index",
        ),
    ),
    _variant(
        "every append truncates, conflict or not",
        (_LOG, "            if not self.matches(entry.index, entry.term):\n", "            if True:\n"),
    ),
    _variant(
        "an append without entries truncates",
        (
            _FOLLOWER,
            "    log.merge(message.entries)\n",
            "    log.merge(message.entries)\n    if not message.entries:\n        log._truncate(message.index + 1)\n",
        ),
    ),
    _variant(
        "a snapshot commits entries that do not match it",
        (_FOLLOWER, "if log.matches(meta.index, meta.term):", "if meta.index <= log.last_index:"),
    ),
    _variant(
        "a heartbeat's commit index is not bounded by the match",
        (_REPLICATION, "commit = min(peer.match, state.log.commit)", "commit = state.log.commit"),
    ),
    _variant(
        "the term of the previous entry is not compared",
        (
            _FOLLOWER,
            "if not log.matches(message.index, message.log_term):",
            "if message.index > log.last_index:",
        ),
    ),
    _variant(
        "an append of an earlier term is accepted",
        (
            _DISPATCH,
            "elif message.term == state.term or _handle_term(state, message):",
            (
                "elif (message.term <= state.term and kind is MessageKind.APPEND) or message.term == state.term"
                " or _handle_term(state, message):"
            ),
        ),
        (
            _DISPATCH,
            "        raise SafetyViolation(f",
            "        return\n        raise SafetyViolation(f",
        ),
    ),
    _variant(
        "the match is taken from a response of an earlier term",
        (
            _DISPATCH,
            "elif message.term == state.term or _handle_term(state, message):",
            (
                "elif (message.term <= state.term and kind is MessageKind.APPEND_RESPONSE)"
                " or message.term == state.term"
                " or _handle_term(state, message):"
            ),
        ),
    ),
    _variant(
        "reads without quorum confirmation",
        (_READS, "for voter_id in state.voter_ids) < queue.round:", "for voter_id in state.voter_ids) < 0:"),
    ),
    _variant(
        "reads before an entry of the current term is committed",
        (_READS, "and not state.reads.confirming and state.has_committed_in_term", "and not state.reads.confirming"),
    ),
    _variant(
        "two membership changes in flight",
        (_RECONFIGURATION, "    if state.log.membership_indexes:\n", "    if False:\n"),
    ),
    _variant(
        "ignores unapplied membership changes",
        (_RECONFIGURATION, "    for index in state.log.membership_indexes:\n", "    for index in ():\n"),
    ),
    _variant(
        "learners count in the quorum",
        (
            _RECONFIGURATION,
            "state.voter_ids = frozenset(member.raft_id for member in membership.voters)",
            "state.voter_ids = frozenset(member.raft_id for member in membership.members)",
        ),
    ),
    _variant(
        "a non-voter's vote counts",
        (
            _ELECTION,
            "sum(1 for voter_id in state.voter_ids if state.votes.get(voter_id) is True)",
            "sum(state.votes.values())",
        ),
    ),
    _variant(
        "a snapshot is applied over a longer log",
        (_FOLLOWER, "if log.matches(meta.index, meta.term):", "if False:"),
    ),
    _variant(
        "entries are written before the hard state",
        (
            "orch_raft/log/records.py",
            '    return b"".join(parts)\n',
            '    return b"".join(parts if batch.hard_state is None else parts[1:] + parts[:1])\n',
        ),
    ),
    _variant(
        "a leader without a quorum does not step down",
        (_REPLICATION, "if not has_active_quorum(state):", "if False:"),
    ),
    _variant(
        "ignores the leader lease",
        (_DISPATCH, "and election.holds_lease(state)", "and False"),
    ),
)

EXTRA_BUGS = (
    _variant(
        "grants a vote before the sync",
        (_ELECTION, "    state.send_after_sync(response)", "    state.send(response)"),
    ),
    _variant(
        "asks for votes before the sync",
        (_ELECTION, "send = state.send_after_sync if kind is MessageKind.VOTE else state.send", "send = state.send"),
    ),
    _variant(
        "counts its own vote before the sync",
        (
            _ELECTION,
            "    _request_votes(state, MessageKind.VOTE, state.term)\n",
            "    _request_votes(state, MessageKind.VOTE, state.term)\n    own_vote_persisted(state)\n",
        ),
    ),
    _variant(
        "commits beyond the matched entries",
        (_FOLLOWER, "log.commit_to(min(message.commit, matched))", "log.commit_to(message.commit)"),
    ),
    _variant(
        "a pre-vote raises the term",
        (_DISPATCH, "    if not is_pre_vote:\n", "    if True:\n"),
    ),
    _variant(
        "responses to an earlier round confirm a read",
        (_READS, "    queue.round += 1\n", "    queue.round = 1\n"),
    ),
    _variant(
        "changes the membership before committing in its term",
        (_RECONFIGURATION, "    if not state.has_committed_in_term:\n", "    if False:\n"),
    ),
    _variant(
        "a removed ID is reused",
        ("orch_consensus/membership.py", "        if raft_id in self.removed_ids:\n", "        if False:\n"),
    ),
    _variant(
        "a learner votes before it has caught up",
        (_RECONFIGURATION, "and not is_caught_up(state, change.member.raft_id)", "and False"),
    ),
    _variant(
        "a sync of replaced entries counts",
        (_LOG, "if index > self.persisted and self.matches(index, term):", "if index > self.persisted:"),
    ),
    _variant(
        "transfers the leadership before the target has the log",
        (
            "orch_raft/core/transfer.py",
            "if target is not None and target.match == state.log.last_index:",
            "if target is not None:",
        ),
    ),
    _variant(
        "applies before the snapshot is installed",
        (_NODE, "if log.has_committed and not state.installing:", "if log.has_committed:"),
    ),
    _variant(
        "a removed leader counts itself until the end",
        (
            _REPLICATION,
            "reached_by_quorum(state.peers[voter_id].match for voter_id in state.voter_ids)",
            "reached_by_quorum(peer.match for peer in state.peers.values())",
        ),
    ),
    _variant(
        "a replaced change stays in effect",
        (
            _FOLLOWER,
            "    if log.membership_indexes != state.known_changes:\n",
            "    if len(log.membership_indexes) > len(state.known_changes):\n",
        ),
    ),
    _variant(
        "the commit index decreases",
        (_LOG, "        if index <= self.commit:\n            return False\n", ""),
    ),
)

EXIT_BUGS = (
    _variant(
        "a suspicion skips the pre-vote",
        (
            _ELECTION,
            "            campaign(state)\n",
            "            (start_election if state.suspect_id else campaign)(state)\n",
        ),
    ),
    _variant(
        "a suspicion overrides the leases of others",
        (_ELECTION, "transfer=state.transferred,", "transfer=state.transferred or bool(state.suspect_id),"),
    ),
    _variant(
        "any member's exit counts as the leader's",
        (_ELECTION, "if raft_id == state.leader_id and not state.is_leader:", "if not state.is_leader:"),
    ),
    _variant(
        "a leader suspects itself",
        (_ELECTION, "if raft_id == state.leader_id and not state.is_leader:", "if raft_id == state.leader_id:"),
    ),
    _variant(
        "a message of the suspected leader does not renew the lease",
        (_ELECTION, "(state.leader_id != NO_MEMBER and", "(not state.suspect_id and state.leader_id and"),
    ),
    _variant(
        "takes turns although it follows the leader again",
        (_ELECTION, "state.suspect_id != NO_MEMBER and state.leader_id == NO_MEMBER", "state.suspect_id != NO_MEMBER"),
    ),
    _variant(
        "a late message of the dead leader ends the suspicion",
        (_ELECTION, "if state.suspect_id and state.leader_id and", "if False and"),
    ),
    _variant("a suspicion never lapses", (_STATE, " or self.now >= suspicion.until", "")),
    _variant("a suspicion outlives its term", (_STATE, " or suspicion.term != self.term", "")),
    _variant("all campaign at once after an exit", (_ELECTION, "timeout = _TURN_TICKS * sum(", "timeout = 0 * sum(")),
    _variant("the dead leader has a turn", (_ELECTION, " - {state.suspect_id}", "")),
    _variant(
        "keeps campaigning after granting a pre-vote",
        (
            _ELECTION,
            "    if granted:\n        become_follower(state, state.term, NO_MEMBER)\n",
            "    if granted:\n        pass\n",
        ),
    ),
    _variant(
        "the longest log waits for its turn", (_ELECTION, "election_elapsed += _TURN_TICKS", "election_elapsed += 0")
    ),
)

ALL = KNOWN_BUGS + EXTRA_BUGS + EXIT_BUGS
