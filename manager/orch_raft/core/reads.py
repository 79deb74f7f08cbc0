"""Linearizable reads without a log entry: ReadIndex (thesis, section 6.4).

Reads are batched into rounds. A round records the commit index and is sent with a heartbeat. Responses from a majority
prove that this member was still the leader when the round started, so the index covers every write acknowledged before
then. Reads that arrive during a round wait for the next one.
"""

from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.progress import reached_by_quorum
from orch_raft.core.ready import ConfirmedRead, RefusalReason, Refused
from orch_raft.core.state import MemberState, ReadRequest


def has_room(state: MemberState) -> bool:
    """Returns whether the leader's queue of ReadIndex requests can take another request."""
    return len(state.reads.waiting) + len(state.reads.confirming) < state.config.max_waiting_reads


def enqueue(state: MemberState, context: bytes, reader_id: int) -> None:
    """Queues a ReadIndex request on the leader for the next round of confirming heartbeats."""
    state.reads.waiting.append(ReadRequest(context, reader_id))


def may_start_round(state: MemberState) -> bool:
    """Returns whether the leader can start a round of heartbeats to confirm the queued reads.

    Only one round runs at a time, and a new leader must first commit an entry of its own term.
    """
    return state.is_leader and bool(state.reads.waiting) and not state.reads.confirming and state.has_committed_in_term


def start_round(state: MemberState) -> None:
    """Starts a read round for all queued reads, with the current commit index as their read index.

    The caller must then send the heartbeats that confirm the round.
    """
    queue = state.reads
    queue.confirming, queue.waiting = queue.waiting, []
    queue.round += 1
    queue.index = state.log.commit
    state.peers[state.raft_id].read_round = queue.round


def round_context(state: MemberState) -> bytes:
    """Returns the current read round's number, encoded for a heartbeat, or b"" if no round is running."""
    return state.reads.round.to_bytes(8, "big") if state.reads.confirming else b""


def confirm(state: MemberState) -> None:
    """Answers the reads of the current round with its read index, if a majority of voters confirmed it."""
    queue = state.reads
    if not queue.confirming:
        return
    if reached_by_quorum(state.peers[voter_id].read_round for voter_id in state.voter_ids) < queue.round:
        return
    confirmed, queue.confirming = queue.confirming, []
    for request in confirmed:
        if request.reader_id == state.raft_id:
            state.outbox.reads.append(ConfirmedRead(request.context, queue.index))
        else:
            state.send(
                Message(
                    MessageKind.READ_INDEX_RESPONSE,
                    state.raft_id,
                    request.reader_id,
                    state.term,
                    index=queue.index,
                    context=request.context,
                )
            )


def request_index(state: MemberState, context: bytes) -> Refused | None:
    """Requests a read index for a read on this member, or returns why the request was refused.

    The leader queues the request, and a follower forwards it to the leader.
    """
    if state.is_leader:
        if not has_room(state):
            return Refused(RefusalReason.TOO_MANY_READS)
        enqueue(state, context, state.raft_id)
    elif state.leader_id == NO_MEMBER:
        return Refused(RefusalReason.NO_LEADER)
    else:
        state.send(Message(MessageKind.READ_INDEX, state.raft_id, state.leader_id, state.term, context=context))
    return None


def handle_request(state: MemberState, message: Message) -> None:
    """Queues another member's ReadIndex request, or refuses it if this is not the leader or is overloaded."""
    if state.is_leader and has_room(state):
        enqueue(state, message.context, message.sender)
    else:
        state.refuse_read(ReadRequest(message.context, message.sender))


def handle_response(state: MemberState, message: Message) -> None:
    """Passes the leader's response to a ReadIndex request to the driver, as a confirmed or a refused read."""
    if message.reject:
        state.outbox.refused_reads.append(message.context)
    else:
        state.outbox.reads.append(ConfirmedRead(message.context, message.index))
