"""Runs scenario files, which list commands and their expected output.

Blocks are separated by empty lines:

    command [arguments]
    ----
    one line per event

Commands:

    cluster 1 2 3 [learner 4] [led-by=1] [LIMIT=NUMBER]   create a cluster and silently elect a leader
    join 4                     start an empty member
    campaign 1                 expire its election timer
    tick 1 [TIMES]             advance its clock without delivering messages
    propose 1 DATA...          propose entries
    change 1 add|promote|demote|remove 4
    read 1 NAME                request a read index
    transfer 1 2               transfer leadership
    deliver [COUNT]            deliver all messages, or COUNT of them
    drop                       drop all messages in flight
    cut 1 2 / isolate 1 / heal cut or restore links in both directions
    hold 1 / sync 1            block or release syncs
    restart 1                  restart from the synced state
    snapshot 1 [KEEP]          take a snapshot and compact the log
    unreachable 1 2            report to 1 that messages to 2 were dropped
    state                      print the state of every member
    log 1                      print its log
"""

from collections.abc import Callable
from dataclasses import dataclass

from orch_consensus.datastore import MembershipAction, MembershipChange, Suffrage
from orch_consensus.entries import Entry, EntryKind
from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.ready import Ready
from orch_raft.membership_encoding import decode_change
from support.raft.core.harness import Network, member

_ACTIONS = {
    "add": MembershipAction.ADD_LEARNER,
    "promote": MembershipAction.PROMOTE,
    "demote": MembershipAction.DEMOTE,
    "remove": MembershipAction.REMOVE,
}


@dataclass(frozen=True, slots=True)
class Block:
    """A command with its comment and expected output."""

    comment: str
    command: str
    expected: str


def parse(text: str) -> list[Block]:
    """Parses a scenario file."""
    blocks: list[Block] = []
    for chunk in text.strip().split("\n\n"):
        head, separator, expected = chunk.partition("\n----")
        assert separator, f"no line of dashes in {chunk!r}"
        lines = head.split("\n")
        comment = "\n".join(line for line in lines if line.startswith("#"))
        (command,) = [line for line in lines if not line.startswith("#")]
        blocks.append(Block(comment, command, expected.strip("\n")))
    return blocks


def render(blocks: list[Block]) -> str:
    """Formats blocks as a scenario file."""
    parts = []
    for block in blocks:
        comment = f"{block.comment}\n" if block.comment else ""
        expected = f"\n{block.expected}" if block.expected else ""
        parts.append(f"{comment}{block.command}\n----{expected}\n")
    return "\n".join(parts)


def describe_entry(entry: Entry) -> str:
    """Formats an entry as index/term:content."""
    if entry.kind is EntryKind.NO_OP:
        what = "new-term"
    elif entry.kind is EntryKind.MEMBERSHIP:
        change = decode_change(entry.data)
        what = f"{change.action.value.split()[0]}:{change.member.raft_id}"
    else:
        what = entry.data.decode()
    return f"{entry.index}/{entry.term}:{what}"


def describe_message(message: Message) -> str:
    """Formats the relevant fields of a message on one line."""
    words = [f"{message.sender}>{message.to} {message.kind.name} term={message.term}"]
    match message.kind:
        case MessageKind.APPEND:
            words.append(f"after={message.index}/{message.log_term} commit={message.commit}")
            words.append(" ".join(describe_entry(entry) for entry in message.entries) or "nothing")
        case MessageKind.APPEND_RESPONSE if message.reject:
            words.append(f"refuses={message.index} hint={message.hint_index}/{message.hint_term}")
        case MessageKind.APPEND_RESPONSE:
            words.append(f"has={message.index}")
        case MessageKind.PRE_VOTE | MessageKind.VOTE:
            words.append(f"last={message.index}/{message.log_term}" + (" transfer" if message.transfer else ""))
        case MessageKind.PRE_VOTE_RESPONSE | MessageKind.VOTE_RESPONSE:
            words.append("no" if message.reject else "yes")
        case MessageKind.HEARTBEAT:
            words.append(f"commit={message.commit}")
        case MessageKind.SNAPSHOT if message.snapshot is not None:
            words.append(f"through={message.snapshot.index}/{message.snapshot.term}")
        case MessageKind.READ_INDEX_RESPONSE:
            words.append("no" if message.reject else f"index={message.index}")
        case _:
            pass
    if message.context:
        is_round = message.kind in {MessageKind.HEARTBEAT, MessageKind.HEARTBEAT_RESPONSE}
        words.append(f"round={int.from_bytes(message.context, 'big')}" if is_round else message.context.decode())
    return " ".join(words)


class Script:
    """Runs commands and records their events."""

    def __init__(self) -> None:
        self._network = Network([])
        self._lines: list[str] = []
        self._soft_state: dict[int, tuple[str, int]] = {}

    def run(self, command: str) -> str:
        """Runs one command and returns its output."""
        self._lines = []
        name, *words = command.split()
        handler: Callable[..., None] = getattr(self, f"_do_{name}")
        handler(*words)
        return "\n".join(self._lines)

    def _emit(self, line: object) -> None:
        self._lines.append(str(line))

    def _on_ready(self, raft_id: int, ready: Ready) -> None:
        soft_state = (ready.role.value, ready.term)
        if self._soft_state.get(raft_id) != soft_state:
            self._soft_state[raft_id] = soft_state
            self._emit(f"{raft_id} is {ready.role.value} in term {ready.term}")
        if ready.removed:
            self._emit(f"{raft_id} knows that it was removed")
        if ready.snapshot is not None:
            self._emit(f"{raft_id} installs snapshot {ready.snapshot.index}/{ready.snapshot.term}")
        if ready.must_sync and ready.hard_state is not None:
            state = ready.hard_state
            self._emit(f"{raft_id} writes term={state.term} vote={state.vote} commit={state.commit}")
        if ready.entries:
            self._emit(f"{raft_id} writes {' '.join(describe_entry(entry) for entry in ready.entries)}")
        if ready.committed:
            self._emit(f"{raft_id} applies {' '.join(describe_entry(entry) for entry in ready.committed)}")
        for read in ready.reads:
            self._emit(f"{raft_id} may read {read.context.decode()} at {read.index}")
        for context in ready.refused_reads:
            self._emit(f"{raft_id} must ask again for {context.decode()}")

    def _do_cluster(self, *words: str) -> None:
        limits = {name: int(value) for name, _, value in (word.partition("=") for word in words if "=" in word)}
        leader = limits.pop("led-by", 0)
        plain = [word for word in words if "=" not in word]
        cut = plain.index("learner") if "learner" in plain else len(plain)
        self._network = Network([int(word) for word in plain[:cut]], [int(word) for word in plain[cut + 1 :]], **limits)
        self._soft_state = {}
        if leader:
            self._network.elect(leader)
            self._soft_state = {
                raft_id: (harness.node.role.value, harness.node.term)
                for raft_id, harness in self._network.harnesses.items()
            }
        self._network.on_ready = self._on_ready
        self._network.on_message = lambda message: self._emit(describe_message(message))

    def _do_join(self, raft_id: str) -> None:
        self._network.start(int(raft_id))

    def _do_campaign(self, raft_id: str) -> None:
        self._network[int(raft_id)].node.campaign()
        self._network.process(int(raft_id))

    def _do_tick(self, raft_id: str, times: str = "1") -> None:
        for _ in range(int(times)):
            self._network[int(raft_id)].node.tick()
            self._network.process(int(raft_id))

    def _do_propose(self, raft_id: str, *data: str) -> None:
        self._emit(self._network[int(raft_id)].node.propose([word.encode() for word in data]))
        self._network.process(int(raft_id))

    def _do_change(self, raft_id: str, action: str, target: str) -> None:
        change = MembershipChange(_ACTIONS[action], member(int(target)))
        self._emit(self._network[int(raft_id)].node.propose_membership(change))
        self._network.process(int(raft_id))

    def _do_read(self, raft_id: str, name: str) -> None:
        refused = self._network[int(raft_id)].node.read_index(name.encode())
        if refused:
            self._emit(refused)
        self._network.process(int(raft_id))

    def _do_transfer(self, raft_id: str, to: str) -> None:
        refused = self._network[int(raft_id)].node.transfer(int(to))
        if refused:
            self._emit(refused)
        self._network.process(int(raft_id))

    def _do_deliver(self, count: str = "") -> None:
        self._network.deliver(at_most=int(count) if count else None)

    def _do_drop(self) -> None:
        for message in self._network.queue:
            self._emit(f"lost: {describe_message(message)}")
        self._network.queue.clear()

    def _do_cut(self, first: str, other: str) -> None:
        self._network.cut |= {(int(first), int(other)), (int(other), int(first))}

    def _do_isolate(self, raft_id: str) -> None:
        self._network.isolate(int(raft_id))

    def _do_heal(self) -> None:
        self._network.heal()

    def _do_hold(self, raft_id: str) -> None:
        self._network[int(raft_id)].hold_sync = True

    def _do_sync(self, raft_id: str) -> None:
        self._network[int(raft_id)].hold_sync = False
        self._network.sync(int(raft_id))

    def _do_restart(self, raft_id: str) -> None:
        self._network.restart(int(raft_id))
        self._soft_state.pop(int(raft_id), None)
        self._network.process(int(raft_id))

    def _do_snapshot(self, raft_id: str, keep: str = "0") -> None:
        self._network.snapshot(int(raft_id), int(keep))

    def _do_unreachable(self, raft_id: str, other: str) -> None:
        self._network[int(raft_id)].node.report_unreachable(int(other))

    def _do_state(self) -> None:
        for raft_id, harness in sorted(self._network.harnesses.items()):
            node = harness.node
            known = node._state.membership.members
            voters = ",".join(str(member.raft_id) for member in known if member.suffrage is Suffrage.VOTER)
            learners = ",".join(str(member.raft_id) for member in known if member.suffrage is Suffrage.LEARNER)
            self._emit(
                f"{raft_id} {node.role.value} term={node.term} leader={node.leader_id} last={node.last_index} "
                f"commit={node.commit_index} applied={node.applied_index} voters={voters or '-'}"
                + (f" learners={learners}" if learners else "")
            )

    def _do_log(self, raft_id: str) -> None:
        log = self._network[int(raft_id)].node._state.log
        self._emit(f"snapshot {log.snapshot.index}/{log.snapshot.term}")
        for entry in log._entries:
            self._emit(describe_entry(entry))
