"""Recovery from a permanent loss of quorum (SwarmKit: raft.go, ForceNewCluster).

The surviving member commits its entire log. This is safe for uncommitted entries, whose writers were told that the
outcome is unknown. It then removes the other members in a new term, so their IDs are never reused and their messages
are rejected.
"""

import time
from pathlib import Path

from orch_consensus.datastore import Member, MembershipAction, MembershipChange, Observer, Suffrage, term_after_restore
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import MembershipError
from orch_consensus.files import Files
from orch_consensus.membership import Membership
from orch_raft.limits import RaftOptions
from orch_raft.log.records import HardState
from orch_raft.membership_encoding import decode_change, encode_change
from orch_raft.storage import RecoveredState, open_storage
from orch_support import loggers

_log = loggers.get("raft")


def force_new_cluster(
    directory: Path,
    *,
    files: Files | None = None,
    unlock_key: bytes | None = None,
    options: RaftOptions | None = None,
) -> tuple[Member, ...]:
    """Recovers from a lost quorum by making a stopped member the only member of its cluster. Idempotent.

    Args:
        directory: The state directory of that member.
        files: The file system. Defaults to the real one.
        unlock_key: Decrypts the key file.
        options: Provides the segment size.

    Returns:
        The members that were removed.

    Raises:
        MembershipError: This member was removed or has not received the cluster state yet.
        StorageError: The directory is unusable. It was not modified.
        DurabilityLost: A disk operation failed.
    """
    storage, recovered = open_storage(
        directory, files=files, options=options or RaftOptions(), observer=Observer(), unlock_key=unlock_key
    )
    try:
        own_id = storage.member.raft_id
        membership = _latest_membership(recovered)
        own = membership.find(own_id)
        if own is None:
            raise MembershipError(
                f"cannot recover from member {own_id:x}: it is not a member of the cluster in {directory}; "
                "recover another manager, or restore a backup"
            )
        others = tuple(member for member in membership.members if member.raft_id != own_id)
        changes = [MembershipChange(MembershipAction.REMOVE, member) for member in others]
        if own.suffrage is Suffrage.LEARNER:
            changes.insert(0, MembershipChange(MembershipAction.PROMOTE, own))
        if changes:
            entries, hard_state = _recovery_records(recovered, own_id, changes)
            storage.log.append(entries, hard_state)
            _log.warning("raft.new_cluster_forced", member=f"{own_id:x}", removed=len(others), term=hard_state.term)
        return others
    finally:
        storage.close()


def _latest_membership(recovered: RecoveredState) -> Membership:
    membership = recovered.snapshot.membership
    for entry in recovered.log.entries:
        if entry.kind is EntryKind.MEMBERSHIP and entry.index > recovered.snapshot.index:
            membership = membership.after(decode_change(entry.data))
    return membership


def _recovery_records(
    recovered: RecoveredState, own_id: int, changes: list[MembershipChange]
) -> tuple[list[Entry], HardState]:
    last = recovered.log.entries[-1] if recovered.log.entries else None
    last_index = max(recovered.snapshot.index, last.index if last else 0)
    last_term = max(recovered.log.hard_state.term, recovered.snapshot.term, last.term if last else 0)
    term = term_after_restore(last_term, time.time())
    entries = [
        Entry(last_index + position, term, EntryKind.MEMBERSHIP, encode_change(change))
        for position, change in enumerate(changes, start=1)
    ]
    return entries, HardState(term, vote=own_id, commit=entries[-1].index)
