"""Creates, opens and recovers the state directory of a member of the embedded datastore.

The directory contains:

- `lock`, which is locked by the process that uses the directory.
- `data.key`, with the data encryption keys. It has mode 0600, and is encrypted if autolock is on.
- `member`, with the Raft ID and the initialisation phase.
- `snapshots/`, with the snapshots. Only the latest is used.
- `log/`, with the log segments that follow that snapshot.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from orch_consensus.datastore import Member, Observer, SnapshotWriter
from orch_consensus.entries import Entry
from orch_consensus.errors import AlreadyInitialised, DirectoryInUse, DurabilityLost, NotInitialised, SnapshotCorrupt
from orch_consensus.files import DirectoryLock, Files, OsFiles
from orch_consensus.key_file import create_key_file, is_encrypted, read_key_file, write_key_file
from orch_consensus.keys import Keyring
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.core.ready import NO_SNAPSHOT
from orch_raft.limits import RaftOptions
from orch_raft.log.durable import DurableLog, LogContents, RecoveredLog
from orch_raft.log.member_file import MemberFile, MemberPhase
from orch_raft.log.records import HardState, ReceivedMark
from orch_raft.log.snapshots import BOOTSTRAP_INDEX, SnapshotStore

_LOCK = "lock"
_KEY = "data.key"
_MEMBER = "member"
_LOG = "log"
_SNAPSHOTS = "snapshots"
_BOOTSTRAP_TERM = 1


@dataclass(slots=True)
class Storage:
    """A member's open and locked state directory, with its log, snapshots and keys. Not thread-safe."""

    directory: Path
    files: Files
    lock: DirectoryLock
    log: DurableLog
    snapshots: SnapshotStore
    keyring: Keyring = field(repr=False)
    member: MemberFile
    #: The key that encrypts the key file, or None to store the file in plaintext.
    unlock_key: bytes | None = field(default=None, repr=False)

    def close(self) -> None:
        """Closes the log and releases the lock."""
        self.log.close()
        self.lock.release()

    def install_received(self, meta: SnapshotMeta, hard_state: HardState | None, entries: Sequence[Entry] = ()) -> None:
        """Installs a staged snapshot from the leader, and resets the log to continue from that snapshot.

        The commit point is the `ReceivedMark` that is written to the log first. After a crash, the next start completes
        the installation.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        self.log.append(entries, hard_state, ReceivedMark(meta.index, meta.term))
        self.snapshots.install(meta.index, meta.term)
        self.mark_member()

    def encrypt_keys(self, unlock_key: bytes | None) -> None:
        """Encrypts the key file with a new unlock key, or stores it in plaintext if the key is None.

        Raises:
            DurabilityLost: A disk operation failed. Either the old or the new file is in place.
        """
        self._write_keys(self.keyring, unlock_key)
        self.unlock_key = unlock_key

    def rotate_encryption_key(self) -> int:
        """Switches to a new encryption key, and returns the last log index that may use an older key.

        `retire_keys` can drop the older keys once the log is compacted through that index.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        keyring = self.keyring.with_new_key()
        # The key must be durable before anything is encrypted with it.
        self._write_keys(keyring, self.unlock_key)
        last_index = self.log.last_index
        self.snapshots.change_key(keyring)
        self.log.change_key(keyring)
        self.keyring = keyring
        return last_index

    @property
    def has_old_keys(self) -> bool:
        """Whether an encryption key rotation is in progress."""
        return len(self.keyring.key_ids) > 1

    def retire_keys(self) -> bool:
        """Removes the encryption keys that no log segment or snapshot uses any more from the key file.

        Returns whether only the current key remains.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        try:
            reduced = self.keyring.reduced_to(self.log.key_ids | self.snapshots.key_ids())
        except OSError as error:
            raise DurabilityLost(f"read the snapshots in {self.directory}", error) from error
        if reduced.key_ids != self.keyring.key_ids:
            self._write_keys(reduced, self.unlock_key)
            self.keyring = reduced
        return not self.has_old_keys

    def _write_keys(self, keyring: Keyring, unlock_key: bytes | None) -> None:
        try:
            write_key_file(self.files, self.directory / _KEY, keyring, unlock_key)
        except OSError as error:
            raise DurabilityLost(f"write the key file in {self.directory}", error) from error

    def mark_member(self) -> None:
        """Records in the member file that this member has had a snapshot. Raises `DurabilityLost` on failure."""
        if self.member.phase is MemberPhase.MEMBER:
            return
        self.member = MemberFile(self.member.raft_id, MemberPhase.MEMBER)
        try:
            self.member.write(self.files, self.directory / _MEMBER)
        except OSError as error:
            raise DurabilityLost(f"write to {self.directory}", error) from error


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The latest snapshot and the log that were read from a state directory at start-up."""

    #: Metadata of the latest snapshot, or `NO_SNAPSHOT` if a joining member has none yet.
    snapshot: SnapshotMeta
    #: A stream of the state in the snapshot, or None if there is no state, as in the bootstrap snapshot.
    state: BinaryIO | None
    #: The log, which may overlap the snapshot.
    log: RecoveredLog


def _lock(files: Files, directory: Path) -> DirectoryLock:
    lock = files.lock(directory / _LOCK)
    if lock is None:
        raise DirectoryInUse(directory)
    return lock


def _has_snapshot(directory: Path, files: Files) -> bool:
    try:
        return any(name.endswith(".snap") for name in files.list(directory / _SNAPSHOTS))
    except FileNotFoundError:
        return False


def is_initialised(directory: Path, files: Files | None = None) -> bool:
    """Returns whether the directory has been bootstrapped or prepared for joining a cluster.

    Raises:
        MemberFileCorrupt: The member file cannot be read.
    """
    files = files or OsFiles()
    if _has_snapshot(directory, files):
        return True
    member = MemberFile.read(files, directory / _MEMBER)
    return member is not None and member.phase is not MemberPhase.BOOTSTRAPPING


def is_locked(directory: Path, files: Files | None = None) -> bool:
    """Returns whether opening the directory requires the cluster's unlock key."""
    return is_encrypted(files or OsFiles(), directory / _KEY)


def check_unlock_key(directory: Path, unlock_key: bytes, files: Files | None = None) -> None:
    """Checks that an unlock key decrypts the key file in a state directory.

    Raises:
        StateLocked: The unlock key is wrong.
        EncryptionKeyError: The key file cannot be read.
    """
    read_key_file(files or OsFiles(), directory / _KEY, unlock_key)


def bootstrap_cluster(
    directory: Path,
    member: Member,
    *,
    files: Files | None = None,
    options: RaftOptions | None = None,
    write_state: SnapshotWriter | None = None,
    index: int = BOOTSTRAP_INDEX,
    term: int = _BOOTSTRAP_TERM,
    membership: Membership | None = None,
    unlock_key: bytes | None = None,
) -> None:
    """Creates a cluster in an empty directory.

    The initial membership is stored as a snapshot at index 1 rather than as a log entry. A joining member must
    therefore receive a snapshot, and can never replay the log from the start and conclude that it is alone.

    Args:
        directory: The state directory. Created if missing.
        member: The first member.
        files: The file system. Defaults to the real one.
        options: Provides the segment and chunk sizes.
        write_state: Writes the initial state when restoring a backup, like `StateMachine.snapshot`.
        index: The backup's index. The log continues from it, so stored indexes remain valid.
        term: The initial term. The first leader has a higher one.
        membership: All members, if there are others. Each must be given the same state, index and term.
        unlock_key: Encrypts the key file.

    Raises:
        AlreadyInitialised: The directory already contains a cluster.
        DirectoryInUse: Another process has locked the directory.
        DurabilityLost: A disk operation failed.
    """
    if write_state is not None:
        index = max(index, BOOTSTRAP_INDEX + 1)  # a snapshot at the bootstrap index has no state
    files = files or OsFiles()
    options = options or RaftOptions()
    try:
        lock = _prepare_directory(directory, files)
        try:
            MemberFile(member.raft_id, MemberPhase.BOOTSTRAPPING).write(files, directory / _MEMBER)
            keyring = create_key_file(files, directory / _KEY, unlock_key)
            if index > BOOTSTRAP_INDEX:
                # Without a segment after such a snapshot, recovery would assume that the log was lost.
                log = DurableLog(files, directory / _LOG, keyring, options)
                log.append((), HardState(term, 0, index))
                log.close()
            snapshots = SnapshotStore(files, directory / _SNAPSHOTS, keyring, options.snapshot_chunk_bytes)
            meta = SnapshotMeta(index, term, membership or Membership((member,)))
            snapshots.save(meta, write_state or (lambda _stream: None))
            MemberFile(member.raft_id, MemberPhase.MEMBER).write(files, directory / _MEMBER)
        finally:
            lock.release()
    except OSError as error:
        raise DurabilityLost(f"create a cluster in {directory}", error) from error


def prepare_joiner(
    directory: Path, raft_id: int, *, files: Files | None = None, unlock_key: bytes | None = None
) -> None:
    """Prepares the directory of a joining member, which then waits for a snapshot from the leader.

    Args:
        directory: The state directory. Created if missing.
        raft_id: The random 63-bit ID that the member sends in its join request.
        files: The file system. Defaults to the real one.
        unlock_key: Encrypts the key file.

    Raises:
        AlreadyInitialised: The directory already contains a cluster.
        DirectoryInUse: Another process has locked the directory.
        DurabilityLost: A disk operation failed.
    """
    files = files or OsFiles()
    try:
        lock = _prepare_directory(directory, files)
        try:
            create_key_file(files, directory / _KEY, unlock_key)
            # Written last, because it marks the directory as initialised.
            MemberFile(raft_id, MemberPhase.JOINING).write(files, directory / _MEMBER)
        finally:
            lock.release()
    except OSError as error:
        raise DurabilityLost(f"prepare {directory} for a member", error) from error


def _prepare_directory(directory: Path, files: Files) -> DirectoryLock:
    """Creates and locks a state directory for a new member, and returns the lock.

    The leftovers of an interrupted attempt are removed. Raises `AlreadyInitialised` if the directory already contains a
    cluster.
    """
    for path in (directory, directory / _LOG, directory / _SNAPSHOTS):
        files.create_directory(path)
    lock = _lock(files, directory)
    try:
        member = MemberFile.read(files, directory / _MEMBER)
        if is_initialised(directory, files) or (member is None and files.list(directory / _LOG)):
            raise AlreadyInitialised(directory)  # noqa: TRY301  # the lock is released in one place
        for path in (directory / _LOG, directory / _SNAPSHOTS):
            for name in files.list(path):
                files.remove(path / name)
        # Without a snapshot, the key protects no data worth keeping.
        if _KEY in files.list(directory):
            files.remove(directory / _KEY)
    except BaseException:
        lock.release()
        raise
    return lock


def open_storage(
    directory: Path,
    *,
    files: Files | None = None,
    options: RaftOptions,
    observer: Observer,
    unlock_key: bytes | None = None,
) -> tuple[Storage, RecoveredState]:
    """Locks a state directory and recovers its contents, repairing the effects of a crash.

    Raises:
        StorageError: The directory is unusable. It was not modified.
        DurabilityLost: A disk operation failed.
    """
    files = files or OsFiles()
    if not is_initialised(directory, files):
        _check_no_orphaned_log(directory, files)
        raise NotInitialised(directory)
    try:
        lock = _lock(files, directory)
        try:
            return _open_locked(directory, files, lock, options=options, observer=observer, unlock_key=unlock_key)
        except BaseException:
            lock.release()
            raise
    except OSError as error:
        raise DurabilityLost(f"read the state in {directory}", error) from error


def _open_locked(
    directory: Path,
    files: Files,
    lock: DirectoryLock,
    *,
    options: RaftOptions,
    observer: Observer,
    unlock_key: bytes | None,
) -> tuple[Storage, RecoveredState]:
    keyring = read_key_file(files, directory / _KEY, unlock_key)
    if not is_encrypted(files, directory / _KEY):
        unlock_key = None  # autolock is off, so a key rotation must not encrypt the file again
    member = MemberFile.read(files, directory / _MEMBER)
    if member is None:
        raise SnapshotCorrupt(directory / _MEMBER, 0, "the member file is missing")
    snapshots = SnapshotStore(files, directory / _SNAPSHOTS, keyring, options.snapshot_chunk_bytes)
    log = DurableLog(files, directory / _LOG, keyring, options, observer)
    contents = log.read()
    _complete_received(directory, snapshots, contents)
    if not snapshots.is_empty():
        meta, state = snapshots.open_latest()
        recovered = RecoveredState(
            meta, state if snapshots.has_state(meta) else None, log.recover(meta.index, contents)
        )
    elif member.phase is MemberPhase.JOINING:
        recovered = RecoveredState(NO_SNAPSHOT, None, log.recover(0, contents))
    else:
        raise SnapshotCorrupt(directory / _SNAPSHOTS, 0, "this member had a snapshot, but it is missing")
    snapshots.remove_leftovers()
    storage = Storage(directory, files, lock, log, snapshots, keyring, member, unlock_key)
    if recovered.snapshot.index:
        storage.mark_member()  # A crash may have prevented this when the snapshot was installed.
    return storage, recovered


def _complete_received(directory: Path, snapshots: SnapshotStore, contents: LogContents) -> None:
    """Completes a snapshot installation that crashed between writing the mark and renaming the file."""
    mark = contents.received
    if mark is None:
        return
    if snapshots.has_received(mark.index, mark.term):
        snapshots.install(mark.index, mark.term)
    elif snapshots.is_empty() or snapshots.open_latest()[0].index < mark.index:
        raise SnapshotCorrupt(
            directory / _SNAPSHOTS,
            0,
            f"the log continues from a received snapshot at index {mark.index}, which is missing",
        )


def _check_no_orphaned_log(directory: Path, files: Files) -> None:
    try:
        names = files.list(directory / _LOG)
    except FileNotFoundError:
        return
    member = MemberFile.read(files, directory / _MEMBER)
    if names and member is None:
        raise SnapshotCorrupt(directory / _SNAPSHOTS, 0, "there is a log, but no snapshot")
