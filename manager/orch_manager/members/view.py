"""Reads the Raft members and their replication status from the datastore."""

from dataclasses import dataclass

from orch_consensus.datastore import Datastore, DatastoreStatus, Member, Role, Suffrage
from orch_consensus.quorum import MemberStatus


@dataclass(frozen=True, slots=True)
class MemberView:
    """A Raft member and its replication status."""

    member: Member
    is_leader: bool
    #: Whether the member responded within an election timeout. A follower sets this only for itself and the leader.
    reachable: bool
    #: The last log index known to be on the member's disk, or 0 if unknown.
    match: int

    @property
    def votes(self) -> bool:
        """Whether the Raft member is a voter, rather than a learner."""
        return self.member.suffrage is Suffrage.VOTER

    @property
    def quorum_status(self) -> MemberStatus:
        """The member's ID, vote and reachability, in the form that the quorum calculations take."""
        return MemberStatus(self.member.raft_id, votes=self.votes, reachable=self.reachable)


def members_of(datastore: Datastore) -> list[MemberView]:
    """Returns all Raft members, with their reachability and replication progress as this manager sees them."""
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
    """Returns this manager's own entry among the Raft members, or None if it has not joined or was removed."""
    return next((member for member in status.members if member.raft_id == status.member_id), None)


def is_leader(status: DatastoreStatus) -> bool:
    """Returns whether this manager is the Raft leader, whether or not it has started its leader services."""
    return status.role is Role.LEADER
