"""The encoding of the membership in snapshots and log entries."""

from orch_consensus.datastore import Member, MembershipAction, MembershipChange, Suffrage
from orch_consensus.membership import Membership
from orch_proto import raft_pb2

_ACTION_NUMBERS = {
    MembershipAction.ADD_LEARNER: raft_pb2.RaftMembershipChange.ACTION_ADD_LEARNER,
    MembershipAction.PROMOTE: raft_pb2.RaftMembershipChange.ACTION_PROMOTE,
    MembershipAction.DEMOTE: raft_pb2.RaftMembershipChange.ACTION_DEMOTE,
    MembershipAction.REMOVE: raft_pb2.RaftMembershipChange.ACTION_REMOVE,
    MembershipAction.UPDATE_ADDRESS: raft_pb2.RaftMembershipChange.ACTION_UPDATE_ADDRESS,
}
_ACTIONS = {number: action for action, number in _ACTION_NUMBERS.items()}


def _to_proto(member: Member) -> raft_pb2.RaftMember:
    is_learner = member.suffrage is Suffrage.LEARNER
    return raft_pb2.RaftMember(
        raft_id=member.raft_id, node_id=member.node_id, address=member.address, learner=is_learner
    )


def _from_proto(member: raft_pb2.RaftMember) -> Member:
    return Member(
        member.raft_id, member.node_id, member.address, Suffrage.LEARNER if member.learner else Suffrage.VOTER
    )


def membership_to_proto(membership: Membership) -> raft_pb2.RaftMembership:
    """Converts a membership to its protobuf message, with the members in a deterministic order."""
    members = map(_to_proto, sorted(membership.members, key=lambda member: member.raft_id))
    return raft_pb2.RaftMembership(members=members, removed=sorted(membership.removed_ids))


def membership_from_proto(message: raft_pb2.RaftMembership) -> Membership:
    """Converts a protobuf message to a `Membership`."""
    return Membership(tuple(map(_from_proto, message.members)), frozenset(message.removed))


def encode_membership(membership: Membership) -> bytes:
    """Encodes a membership deterministically."""
    return membership_to_proto(membership).SerializeToString(deterministic=True)


def decode_membership(data: bytes) -> Membership:
    """Decodes a membership.

    Raises:
        ValueError: The data is malformed.
    """
    try:
        message = raft_pb2.RaftMembership.FromString(data)
    except Exception as error:  # protobuf's DecodeError is not a ValueError
        raise ValueError(f"invalid membership: {error}") from error
    return membership_from_proto(message)


def encode_change(change: MembershipChange) -> bytes:
    """Encodes a change as the data of a MEMBERSHIP entry."""
    message = raft_pb2.RaftMembershipChange(action=_ACTION_NUMBERS[change.action], member=_to_proto(change.member))
    return message.SerializeToString(deterministic=True)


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
    return MembershipChange(action, _from_proto(message.member))
