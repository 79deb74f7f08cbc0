"""Reads the Raft members and their replication status from the datastore."""

from __future__ import annotations

from dataclasses import dataclass

from orch_consensus.datastore import Datastore, DatastoreStatus, Member, Role, Suffrage
from orch_consensus.quorum import MemberStatus


@dataclass(frozen=True, slots=True)
class MemberView:
    """A Raft member and its replication status."""

    member: Member
    is_leader: bool
    #: Whether it responded within an election timeout. A follower sets this only for itself and the leader.
    reachable: bool
    #: The last index known to be on its disk, or 0 if unknown.
    match: int

    @property
    def votes(self) -> bool:
        """Whether it is a voter."""
        return self.member.suffrage is Suffrage.VOTER

    @property
    def quorum_status(self) -> MemberStatus:
        """The fields needed for quorum arithmetic."""
        return MemberStatus(self.member.raft_id, votes=self.votes, reachable=self.reachable)


def members_of(datastore: Datastore) -> list[MemberView]:
    """Returns all members as this manager sees them."""
    status = datastore.status()
    peers = {peer.raft_id: peer for peer in status.peers}
    views = []
    for member in status.members:
        peer = peers.get(member.raft_id)
        is_leader = member.raft_id == status.leader_id
        if member.raft_id == status.member_id:
            views.append(MemberView(member, is_leader, reachable=True, match=status.last_index))
        elif peer is not None:
            views.append(MemberView(member, is_leader, peer.reachable, peer.match_index))
        else:
            views.append(MemberView(member, is_leader, reachable=is_leader, match=0))
    return views


def own_member(status: DatastoreStatus) -> Member | None:
    """Returns this manager's member, or None if it has not joined or was removed."""
    return next((member for member in status.members if member.raft_id == status.member_id), None)


def is_leader(status: DatastoreStatus) -> bool:
    """Returns whether this member is the leader, as Raft sees it."""
    return status.role is Role.LEADER
