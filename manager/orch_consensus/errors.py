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
        #: What went wrong, without the advice.
        self.reason = reason
        #: What an operator can do about the error, or "" if there is no advice.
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
    """A proposal was refused because too many others are already waiting to be written."""

    def __init__(self, waiting: int) -> None:
        super().__init__(
            f"cannot accept another proposal: {waiting} are already waiting for the disk",
            "try again later, or batch your changes",
        )


class ProposalOutcomeUnknown(ProposalError):
    """A proposal was not confirmed, so it may or may not have been committed and may still take effect."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the outcome of the write is unknown: {reason}", "it may still take effect")


class DatastoreStopped(ProposalError):
    """The datastore was not started, was stopped, or has failed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"consensus is not running: {reason}", "restart the manager")


class ReadUnconfirmed(ProposalError):
    """A read barrier failed because no leader confirmed in time that the local state is up to date."""

    def __init__(self, leader_id: int | None) -> None:
        self.leader_id = leader_id
        reason = "no leader is known" if leader_id is None else f"the leader (member {leader_id:x}) did not confirm it"
        super().__init__(
            f"cannot guarantee an up-to-date read: {reason}", "try again, or use --stale to accept stale data"
        )


class ExternalDatastoreError(ProposalError):
    """The external datastore (etcd) cannot be used at the moment, for example because it is unreachable.

    This error never stops the manager, which keeps retrying until the cause is fixed.
    """


class DatastoreFull(ExternalDatastoreError):
    """The external datastore has reached its storage quota and refuses writes."""


#: The errors that do not by themselves mean that the leadership is lost, so the leader retries its write later.
TRANSIENT_ERRORS = (ProposalOutcomeUnknown, ProposalQueueFull, ExternalDatastoreError)


class MembershipError(ConsensusError):
    """A membership change or leadership transfer was refused."""

    def __init__(self, message: str, *, is_transient: bool = False) -> None:
        super().__init__(message)
        #: Whether a retry can succeed, because the change only has to wait for an earlier entry to commit.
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
    """The state directory is out of date, because the cluster has since migrated to another datastore."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"refusing to use {directory}: the cluster has since moved to another datastore "
            "with `orch cluster migrate`",
            "put the current directory back, or run `orch cluster leave --force` and join again or restore a backup",
        )


class EncryptionKeyError(StorageError):
    """The key that decrypts the state directory is missing, unreadable or wrong."""


class StateLocked(EncryptionKeyError):
    """The state directory cannot be decrypted, because the unlock key is missing or wrong (autolock)."""

    def __init__(self, file: Path, reason: str) -> None:
        super().__init__(
            f"cannot decrypt the state directory: {file} is encrypted and {reason}",
            "run `orch cluster unlock` with the cluster's unlock key",
        )


class LogCorrupt(StorageError):
    """The log on disk is corrupt: a record that was already acknowledged cannot be read."""

    def __init__(self, file: Path, offset_bytes: int, reason: str) -> None:
        #: The corrupt segment.
        self.file = file
        #: Position of the corruption in the file.
        self.offset_bytes = offset_bytes
        super().__init__(f"the log is corrupt: {file} at byte {offset_bytes}: {reason}", _RESTORE_OR_REJOIN)


class SnapshotCorrupt(StorageError):
    """A snapshot file is corrupt and cannot be read."""

    def __init__(self, file: Path, offset_bytes: int, reason: str) -> None:
        #: The corrupt snapshot.
        self.file = file
        #: Position of the corruption in the file.
        self.offset_bytes = offset_bytes
        super().__init__(f"the snapshot is corrupt: {file} at byte {offset_bytes}: {reason}", _RESTORE_OR_REJOIN)


class UnknownFormat(StorageError):
    """A file in the state directory is intact, but has a format that only a newer version of orch reads."""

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
    """The state machine refuses a snapshot or an entry that an unsupported version of orch wrote."""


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
    """The managers disagree about committed entries, which violates a safety property of Raft.

    This is raised before anything is overwritten.
    """

    def __init__(self, what: str) -> None:
        super().__init__(
            f"the managers disagree about committed state: {what}",
            "this process must stop. Either a disk lost "
            "acknowledged data, two managers are using copies of the same state directory, or orch has a "
            "bug. Remove this manager and rejoin the cluster with an empty directory",
        )
