"""The members of a cluster, and the rules for changing them."""

from dataclasses import dataclass, replace

from orch_consensus.datastore import Member, MembershipAction, MembershipChange, Suffrage


@dataclass(frozen=True, slots=True)
class Membership:
    """The current and former members of the cluster."""

    #: Voters and learners.
    members: tuple[Member, ...]
    #: IDs of removed members. They are never reused, so an old message cannot be attributed to a new member.
    removed_ids: frozenset[int] = frozenset()

    def find(self, raft_id: int) -> Member | None:
        """Returns the current member with this Raft ID, or None if there is none."""
        return next((member for member in self.members if member.raft_id == raft_id), None)

    def refusal_reason(self, change: MembershipChange) -> str | None:
        """Returns why a change cannot be made to this membership, or None if the change is valid."""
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

    def after(self, change: MembershipChange) -> Membership:
        """Returns the membership that results from applying a change to this membership.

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


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The index and term of the last entry in a snapshot, and the membership at that point."""

    index: int
    term: int
    membership: Membership
