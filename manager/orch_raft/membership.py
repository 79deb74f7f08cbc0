"""Cluster membership and its encoding in snapshots and log entries."""

from dataclasses import dataclass, replace

from orch_proto import raft_pb2
from orch_raft.engine import Member, MembershipAction, MembershipChange, Suffrage


@dataclass(frozen=True, slots=True)
class Membership:
    """The current and former members of the cluster."""

    #: Voters and learners.
    members: tuple[Member, ...]
    #: IDs of removed members. They are never reused, so an old message cannot be attributed to a new member.
    removed_ids: frozenset[int] = frozenset()

    def find(self, raft_id: int) -> Member | None:
        """Returns the member with this ID, if any."""
        return next((member for member in self.members if member.raft_id == raft_id), None)

    def refusal_reason(self, change: MembershipChange) -> str | None:
        """Returns why a change is invalid, or None if it is valid."""
        existing = self.find(change.member.raft_id)
        if change.action is MembershipAction.ADD_LEARNER:
            return self._addition_refusal_reason(change.member.raft_id, existing)
        if existing is None:
            return "it is not a member"
        votes = existing.suffrage is Suffrage.VOTER
        if change.action is MembershipAction.PROMOTE and votes:
            return "it is already a voter"
        if change.action is MembershipAction.DEMOTE and not votes:
            return "it is not a voter"
        loses_vote = change.action in {MembershipAction.DEMOTE, MembershipAction.REMOVE}
        return "it is the only voter" if loses_vote and self.voters == (existing,) else None

    def _addition_refusal_reason(self, raft_id: int, existing: Member | None) -> str | None:
        if raft_id in self.removed_ids:
            return "its ID was removed and cannot be reused"
        if raft_id <= 0:
            return "its ID is not positive"
        return "it is already a member" if existing else None

    def after(self, change: MembershipChange) -> "Membership":
        """Returns the membership after a change.

        An invalid change is ignored, because raising an error would stop every member that applies the entry.
        """
        if self.refusal_reason(change) is not None:
            return self
        raft_id = change.member.raft_id
        others = tuple(member for member in self.members if member.raft_id != raft_id)
        existing = self.find(raft_id)
        if existing is None:
            return replace(self, members=(*others, replace(change.member, suffrage=Suffrage.LEARNER)))
        match change.action:
            case MembershipAction.PROMOTE:
                changed = replace(existing, suffrage=Suffrage.VOTER)
            case MembershipAction.DEMOTE:
                changed = replace(existing, suffrage=Suffrage.LEARNER)
            case MembershipAction.UPDATE_ADDRESS:
                changed = replace(existing, address=change.member.address)
            case _:
                return Membership(others, self.removed_ids | {raft_id})
        return replace(self, members=(*others, changed))

    @property
    def voters(self) -> tuple[Member, ...]:
        """The voting members."""
        return tuple(member for member in self.members if member.suffrage is Suffrage.VOTER)

    def to_bytes(self) -> bytes:
        """Encodes the membership deterministically."""
        message = raft_pb2.RaftMembership(removed=sorted(self.removed_ids))
        for member in sorted(self.members, key=lambda member: member.raft_id):
            message.members.add(
                raft_id=member.raft_id,
                node_id=member.node_id,
                address=member.address,
                learner=member.suffrage is Suffrage.LEARNER,
            )
        return message.SerializeToString(deterministic=True)

    @classmethod
    def from_bytes(cls, data: bytes) -> "Membership":
        """Decodes a membership.

        Raises:
            ValueError: The data is malformed.
        """
        try:
            message = raft_pb2.RaftMembership.FromString(data)
        except Exception as error:  # protobuf's DecodeError is not a ValueError
            raise ValueError(f"invalid membership: {error}") from error
        members = tuple(
            Member(
                raft_id=member.raft_id,
                node_id=member.node_id,
                address=member.address,
                suffrage=Suffrage.LEARNER if member.learner else Suffrage.VOTER,
            )
            for member in message.members
        )
        return cls(members, frozenset(message.removed))


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The index and term of the last entry in a snapshot, and the membership at that point."""

    index: int
    term: int
    membership: Membership


_ACTION_NUMBERS = {
    MembershipAction.ADD_LEARNER: raft_pb2.RaftMembershipChange.ACTION_ADD_LEARNER,
    MembershipAction.PROMOTE: raft_pb2.RaftMembershipChange.ACTION_PROMOTE,
    MembershipAction.DEMOTE: raft_pb2.RaftMembershipChange.ACTION_DEMOTE,
    MembershipAction.REMOVE: raft_pb2.RaftMembershipChange.ACTION_REMOVE,
    MembershipAction.UPDATE_ADDRESS: raft_pb2.RaftMembershipChange.ACTION_UPDATE_ADDRESS,
}
_ACTIONS = {number: action for action, number in _ACTION_NUMBERS.items()}


def encode_change(change: MembershipChange) -> bytes:
    """Encodes a change as the data of a MEMBERSHIP entry."""
    member = change.member
    return raft_pb2.RaftMembershipChange(
        action=_ACTION_NUMBERS[change.action],
        member=raft_pb2.RaftMember(
            raft_id=member.raft_id,
            node_id=member.node_id,
            address=member.address,
            learner=member.suffrage is Suffrage.LEARNER,
        ),
    ).SerializeToString(deterministic=True)


def decode_change(data: bytes) -> MembershipChange:
    """Decodes the data of a MEMBERSHIP entry.

    Raises:
        ValueError: The data is malformed or was written by a newer version.
    """
    try:
        message = raft_pb2.RaftMembershipChange.FromString(data)
    except Exception as error:  # protobuf's DecodeError is not a ValueError
        raise ValueError(f"invalid membership change: {error}") from error
    action = _ACTIONS.get(message.action)
    if action is None:
        raise ValueError(f"unknown membership change {message.action}, written by a newer version")
    member = message.member
    suffrage = Suffrage.LEARNER if member.learner else Suffrage.VOTER
    return MembershipChange(action, Member(member.raft_id, member.node_id, member.address, suffrage))
