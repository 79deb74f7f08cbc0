"""Consensus errors, grouped by how the caller should react.

- `ProposalError`: a write or read failed. Nothing was written, except possibly after `ProposalOutcomeUnknown`.
- `MembershipError`, `SnapshotRefused`: a request was refused and had no effect.
- `StorageError`: the state directory is unusable and needs an operator. It was not modified.
- `FatalError`: the datastore can no longer keep its guarantees, and the process must exit.
"""

from pathlib import Path

_RESTORE_OR_REJOIN = (
    "nothing was changed. Check the disk, then restore this manager from a backup, or remove it and rejoin the cluster"
)


class ConsensusError(Exception):
    """The base class of this package's errors."""

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(f"{reason}; {advice}" if advice else reason)
        #: The cause.
        self.reason = reason
        #: What an operator can do about it.
        self.advice = advice


class ProposalError(ConsensusError):
    """A proposal or a read barrier did not succeed."""


class NotLeader(ProposalError):
    """This member cannot accept writes because it is not the leader."""

    def __init__(self, leader_id: int | None, member_id: int) -> None:
        #: ID of the leader, or None if unknown.
        self.leader_id = leader_id
        where = f"the leader is member {leader_id:x}" if leader_id is not None else "no leader is known"
        super().__init__(
            f"cannot write through member {member_id:x}: it is not the leader ({where})",
            "send the request to the leader, or try again once one is elected",
        )


class ProposalTooLarge(ProposalError):
    """A proposal exceeds the size limit."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes
        super().__init__(
            f"cannot propose {size_bytes} bytes: the limit is {limit_bytes} bytes",
            "split the change into smaller ones",
        )


class ProposalQueueFull(ProposalError):
    """Too many proposals are pending."""

    def __init__(self, waiting: int) -> None:
        super().__init__(
            f"cannot accept another proposal: {waiting} are already waiting for the disk",
            "try again later, or batch your changes",
        )


class ProposalOutcomeUnknown(ProposalError):
    """A proposal may or may not have been committed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the outcome of the write is unknown: {reason}", "it may still take effect")


class DatastoreStopped(ProposalError):
    """The datastore was not started, was stopped, or has failed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"consensus is not running: {reason}", "restart the manager")


class ReadUnconfirmed(ProposalError):
    """No leader confirmed in time that the local state is up to date."""

    def __init__(self, leader_id: int | None) -> None:
        self.leader_id = leader_id
        reason = "no leader is known" if leader_id is None else f"the leader (member {leader_id:x}) did not confirm it"
        super().__init__(
            f"cannot guarantee an up-to-date read: {reason}", "try again, or use --stale to accept stale data"
        )


class ExternalDatastoreError(ProposalError):
    """An external datastore cannot be used until its cause is gone. It is never a reason to stop the manager."""


class DatastoreFull(ExternalDatastoreError):
    """The datastore has reached its quota."""


#: The errors after which a leader is still the leader, and tries its write again later.
TRANSIENT_ERRORS = (ProposalOutcomeUnknown, ProposalQueueFull, ExternalDatastoreError)


class MembershipError(ConsensusError):
    """A membership change or leadership transfer was refused."""

    def __init__(self, message: str, *, is_transient: bool = False) -> None:
        super().__init__(message)
        #: Whether the change only has to wait for an earlier entry to commit.
        self.is_transient = is_transient


class SnapshotRefused(ConsensusError):
    """A snapshot from the leader cannot be accepted right now. The leader will retry."""


class StorageError(ConsensusError):
    """The state directory is unusable."""


class NotInitialised(StorageError):
    """The state directory does not contain a cluster."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"no cluster in {directory}: it contains no snapshot and no log", "create or join a cluster first"
        )


class AlreadyInitialised(StorageError):
    """The state directory already contains a cluster."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"cannot create a cluster in {directory}: it already contains one",
            "leave that cluster first, or use another directory",
        )


class DirectoryInUse(StorageError):
    """Another process has locked the state directory."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"cannot open {directory}: another process has locked it",
            "stop the other manager, or use another directory",
        )


class StateMoved(StorageError):
    """The state directory belongs to a datastore that the cluster has left."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"refusing to use {directory}: the cluster has since moved to another datastore "
            "with `orch cluster migrate`",
            "put the current directory back, or run `orch cluster leave --force` and join again or restore a backup",
        )


class EncryptionKeyError(StorageError):
    """The key that decrypts the state directory is missing, unreadable or wrong."""


class StateLocked(EncryptionKeyError):
    """The key file is encrypted with the cluster's unlock key (autolock)."""

    def __init__(self, file: Path, reason: str) -> None:
        super().__init__(
            f"cannot decrypt the state directory: {file} is encrypted and {reason}",
            "run `orch cluster unlock` with the cluster's unlock key",
        )


class LogCorrupt(StorageError):
    """An acknowledged log record cannot be read."""

    def __init__(self, file: Path, offset_bytes: int, reason: str) -> None:
        #: The corrupt segment.
        self.file = file
        #: Position of the corruption in the file.
        self.offset_bytes = offset_bytes
        super().__init__(f"the log is corrupt: {file} at byte {offset_bytes}: {reason}", _RESTORE_OR_REJOIN)


class SnapshotCorrupt(StorageError):
    """A snapshot cannot be read back."""

    def __init__(self, file: Path, offset_bytes: int, reason: str) -> None:
        #: The corrupt snapshot.
        self.file = file
        #: Position of the corruption in the file.
        self.offset_bytes = offset_bytes
        super().__init__(f"the snapshot is corrupt: {file} at byte {offset_bytes}: {reason}", _RESTORE_OR_REJOIN)


class UnknownFormat(StorageError):
    """An intact file was written by a newer version."""

    def __init__(self, file: Path, found: int, known: int) -> None:
        super().__init__(
            f"cannot read {file}: it has format {found}, but this version of orch reads format {known}",
            "nothing was changed. Install the newer version again",
        )


class MemberFileCorrupt(StorageError):
    """The file that identifies the member cannot be read."""

    def __init__(self, file: Path) -> None:
        super().__init__(f"cannot identify this member: {file} does not match its checksum", _RESTORE_OR_REJOIN)


class FatalError(ConsensusError):
    """The datastore has failed permanently, and the process must exit."""


class DurabilityLost(FatalError):
    """A write, sync or rename in the state directory failed.

    After a failed sync the kernel may drop the dirty pages, so a successful retry proves nothing. The only safe
    recovery is to read the files again in a new process.
    """

    def __init__(self, action: str, cause: OSError) -> None:
        self.action = action
        super().__init__(
            f"cannot {action}: {cause.strerror or cause}",
            "the state on disk is now unknown, so this process "
            "must stop. Free up space or repair the disk, then restart the manager",
        )


class ApplyFailed(FatalError):
    """The state machine raised an exception on a committed entry."""

    def __init__(self, index: int, cause: BaseException) -> None:
        self.index = index
        super().__init__(
            f"cannot apply log entry {index}: {type(cause).__name__}: {cause}",
            "this process must stop so that "
            "the managers do not diverge. If a newer version of orch wrote the entry, install that version; "
            "otherwise report this as a bug",
        )


class StateUnsupported(FatalError):
    """The state machine refuses a snapshot or an entry, because a version that it does not support wrote it."""


class Removed(FatalError):
    """This member was permanently removed from the cluster."""

    def __init__(self, member_id: int) -> None:
        super().__init__(
            f"member {member_id:x} was removed from the cluster",
            "this manager must stop. To become a manager again, the node must rejoin with a new ID",
        )


class UnexpectedDatastoreError(FatalError):
    """The datastore raised an unexpected exception, so its in-memory state cannot be trusted."""

    def __init__(self, cause: BaseException) -> None:
        super().__init__(
            f"internal consensus error: {type(cause).__name__}: {cause}",
            "this process must stop. The data on disk is intact: restart the manager and report this as a bug",
        )


class SafetyViolation(FatalError):
    """A Raft safety property was violated. Raised before anything is overwritten."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"the managers disagree about committed state: {what}",
            "this process must stop. Either a disk lost "
            "acknowledged data, two managers are using copies of the same state directory, or orch has a "
            "bug. Remove this manager and rejoin the cluster with an empty directory",
        )
