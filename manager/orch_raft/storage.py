"""A member's state directory.

lock        held by the process that uses the directory
data.key    the data keys; mode 0600; sealed if autolock is on
member      the Raft ID and the initialisation phase
snapshots/  snapshots; only the latest is used
log/        the log segments that follow it
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from orch_raft.engine import Member, Observer, SnapshotWriter
from orch_raft.errors import AlreadyFounded, DurabilityLost, FolderInUse, NotFounded, SnapshotCorrupt
from orch_raft.limits import EngineOptions
from orch_raft.log.durable import DurableLog, LogContents, RecoveredLog
from orch_raft.log.files import Files, FolderLock, OsFiles
from orch_raft.log.key_file import create_key_file, is_sealed, read_key_file, write_key_file
from orch_raft.log.keys import Keyring
from orch_raft.log.member_file import MemberFile, MemberPhase
from orch_raft.log.records import Entry, HardState, ReceivedMark
from orch_raft.log.snapshots import FOUNDING_INDEX, SnapshotFolder
from orch_raft.membership import Membership, SnapshotMeta

_LOCK = "lock"
_KEY = "data.key"
_MEMBER = "member"
_LOG = "log"
_SNAPSHOTS = "snapshots"
_FOUNDING_TERM = 1


@dataclass(slots=True)
class Storage:
    """An open, locked state directory. Not thread-safe."""

    folder: Path
    files: Files
    lock: FolderLock
    log: DurableLog
    snapshots: SnapshotFolder
    keyring: Keyring = field(repr=False)
    member: MemberFile
    #: The key that seals the data keys, or None to store them in plaintext.
    unlock_key: bytes | None = field(default=None, repr=False)

    def close(self) -> None:
        """Closes the log and releases the lock."""
        self.log.close()
        self.lock.release()

    def install_received(self, meta: SnapshotMeta, hard_state: HardState | None, entries: Sequence[Entry] = ()) -> None:
        """Installs a staged snapshot and resets the log to follow it.

        The mark in the log is the commit point. After a crash, the next start completes the installation.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        self.log.append(entries, hard_state, ReceivedMark(meta.index, meta.term))
        self.snapshots.install(meta.index, meta.term)
        self._graduate()

    def seal_keys(self, unlock_key: bytes | None) -> None:
        """Seals the data keys with a new unlock key, or unseals them if it is None.

        Raises:
            DurabilityLost: A disk operation failed. Either the old or the new file is in place.
        """
        self._write_keys(self.keyring, unlock_key)
        self.unlock_key = unlock_key

    def change_data_key(self) -> int:
        """Switches to a new data key and returns the last index that may use an older one.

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
        """Whether a data key rotation is in progress."""
        return len(self.keyring.key_ids) > 1

    def retire_keys(self) -> bool:
        """Drops unused data keys and returns whether only the current key remains.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        try:
            reduced = self.keyring.reduced_to(self.log.key_ids | self.snapshots.key_ids())
        except OSError as error:
            raise DurabilityLost(f"read the snapshots in {self.folder}", error) from error
        if reduced.key_ids != self.keyring.key_ids:
            self._write_keys(reduced, self.unlock_key)
            self.keyring = reduced
        return not self.has_old_keys

    def _write_keys(self, keyring: Keyring, unlock_key: bytes | None) -> None:
        try:
            write_key_file(self.files, self.folder / _KEY, keyring, unlock_key)
        except OSError as error:
            raise DurabilityLost(f"write the key file in {self.folder}", error) from error

    def _graduate(self) -> None:
        if self.member.stage is MemberPhase.MEMBER:
            return
        self.member = MemberFile(self.member.raft_id, MemberPhase.MEMBER)
        try:
            self.member.write(self.files, self.folder / _MEMBER)
        except OSError as error:
            raise DurabilityLost(f"write to {self.folder}", error) from error


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state recovered from a state directory."""

    #: Metadata of the latest snapshot, or `NO_SNAPSHOT` if a joining member has none yet.
    snapshot: SnapshotMeta
    #: The snapshot's state, or None if it has none, like the bootstrap snapshot.
    state: BinaryIO | None
    #: The log, which may overlap the snapshot.
    log: RecoveredLog


def _lock(files: Files, folder: Path) -> FolderLock:
    lock = files.lock(folder / _LOCK)
    if lock is None:
        raise FolderInUse(folder)
    return lock


def _has_snapshot(folder: Path, files: Files) -> bool:
    try:
        return any(name.endswith(".snap") for name in files.list(folder / _SNAPSHOTS))
    except FileNotFoundError:
        return False


def is_founded(folder: Path, files: Files | None = None) -> bool:
    """Returns whether the directory has been bootstrapped or prepared for joining a cluster.

    Raises:
        MemberFileCorrupt: The member file cannot be read.
    """
    files = files or OsFiles()
    if _has_snapshot(folder, files):
        return True
    member = MemberFile.read(files, folder / _MEMBER)
    return member is not None and member.stage is not MemberPhase.FOUNDING


def is_locked(folder: Path, files: Files | None = None) -> bool:
    """Returns whether opening the directory requires the cluster's unlock key."""
    return is_sealed(files or OsFiles(), folder / _KEY)


def check_unlock_key(folder: Path, unlock_key: bytes, files: Files | None = None) -> None:
    """Raises `StateLocked` if the unlock key is wrong, or `DataKeyError` if the key file cannot be read."""
    read_key_file(files or OsFiles(), folder / _KEY, unlock_key)


def found_cluster(
    folder: Path,
    member: Member,
    *,
    files: Files | None = None,
    options: EngineOptions | None = None,
    write_state: SnapshotWriter | None = None,
    index: int = FOUNDING_INDEX,
    term: int = _FOUNDING_TERM,
    unlock_key: bytes | None = None,
) -> None:
    """Creates a single-member cluster in an empty directory.

    The initial membership is stored as a snapshot at index 1 rather than as a log entry. A joining member must
    therefore receive a snapshot, and can never replay the log from the start and conclude that it is alone.

    Args:
        folder: The state directory. Created if missing.
        member: The first member.
        files: The file system. Defaults to the real one.
        options: Provides the segment and chunk sizes.
        write_state: Writes the initial state when restoring a backup, like `StateMachine.snapshot`.
        index: The backup's index. The log continues from it, so stored indexes remain valid.
        term: The initial term. The first leader has a higher one.
        unlock_key: Seals the data key.

    Raises:
        AlreadyFounded: The directory already contains a cluster.
        FolderInUse: Another process has locked the directory.
        DurabilityLost: A disk operation failed.
    """
    if write_state is not None:
        index = max(index, FOUNDING_INDEX + 1)  # a snapshot at the bootstrap index has no state
    files = files or OsFiles()
    options = options or EngineOptions()
    try:
        lock = _begin_folder(folder, files)
        try:
            MemberFile(member.raft_id, MemberPhase.FOUNDING).write(files, folder / _MEMBER)
            keyring = create_key_file(files, folder / _KEY, unlock_key)
            if index > FOUNDING_INDEX:
                log = DurableLog(files, folder / _LOG, keyring, options)
                log.append((), HardState(term, 0, index))
                log.close()
            snapshots = SnapshotFolder(files, folder / _SNAPSHOTS, keyring, options.snapshot_chunk_bytes)
            meta = SnapshotMeta(index, term, Membership((member,)))
            snapshots.save(meta, write_state or (lambda _stream: None))
            MemberFile(member.raft_id, MemberPhase.MEMBER).write(files, folder / _MEMBER)
        finally:
            lock.release()
    except OSError as error:
        raise DurabilityLost(f"create a cluster in {folder}", error) from error


def prepare_joiner(folder: Path, raft_id: int, *, files: Files | None = None, unlock_key: bytes | None = None) -> None:
    """Prepares the directory of a joining member, which then waits for a snapshot from the leader.

    Args:
        folder: The state directory. Created if missing.
        raft_id: The random 63-bit ID that the member sends in its join request.
        files: The file system. Defaults to the real one.
        unlock_key: Seals the data key.

    Raises:
        AlreadyFounded: The directory already contains a cluster.
        FolderInUse: Another process has locked the directory.
        DurabilityLost: A disk operation failed.
    """
    files = files or OsFiles()
    try:
        lock = _begin_folder(folder, files)
        try:
            create_key_file(files, folder / _KEY, unlock_key)
            # Written last, because it marks the directory as initialised.
            MemberFile(raft_id, MemberPhase.JOINING).write(files, folder / _MEMBER)
        finally:
            lock.release()
    except OSError as error:
        raise DurabilityLost(f"prepare {folder} for a member", error) from error


def member_id(folder: Path, files: Files | None = None) -> int | None:
    """Returns the Raft ID in a directory, or None if it is uninitialised or predates the member file.

    Raises:
        MemberFileCorrupt: The member file cannot be read.
    """
    member = MemberFile.read(files or OsFiles(), folder / _MEMBER)
    return member.raft_id if member is not None and member.stage is not MemberPhase.FOUNDING else None


def _begin_folder(folder: Path, files: Files) -> FolderLock:
    """Locks an uninitialised directory and removes the leftovers of an interrupted attempt."""
    for path in (folder, folder / _LOG, folder / _SNAPSHOTS):
        files.make_folder(path)
    lock = _lock(files, folder)
    try:
        begun = MemberFile.read(files, folder / _MEMBER)
        if is_founded(folder, files) or (begun is None and files.list(folder / _LOG)):
            raise AlreadyFounded(folder)  # noqa: TRY301  # the lock is released in one place
        for path in (folder / _LOG, folder / _SNAPSHOTS):
            for name in files.list(path):
                files.remove(path / name)
        # Without a snapshot, the key protects no data worth keeping.
        if _KEY in files.list(folder):
            files.remove(folder / _KEY)
    except BaseException:
        lock.release()
        raise
    return lock


def open_storage(
    folder: Path,
    *,
    files: Files | None = None,
    options: EngineOptions,
    observer: Observer,
    unlock_key: bytes | None = None,
) -> tuple[Storage, RecoveredState]:
    """Locks a state directory and recovers its contents, repairing the effects of a crash.

    Raises:
        StorageError: The directory is unusable. It was not modified.
        DurabilityLost: A disk operation failed.
    """
    files = files or OsFiles()
    if not is_founded(folder, files):
        _check_never_founded(folder, files)
        raise NotFounded(folder)
    try:
        lock = _lock(files, folder)
        try:
            return _open_locked(folder, files, lock, options=options, observer=observer, unlock_key=unlock_key)
        except BaseException:
            lock.release()
            raise
    except OSError as error:
        raise DurabilityLost(f"read the state in {folder}", error) from error


def _open_locked(
    folder: Path,
    files: Files,
    lock: FolderLock,
    *,
    options: EngineOptions,
    observer: Observer,
    unlock_key: bytes | None,
) -> tuple[Storage, RecoveredState]:
    keyring = read_key_file(files, folder / _KEY, unlock_key)
    if not is_sealed(files, folder / _KEY):
        unlock_key = None
    member = MemberFile.read(files, folder / _MEMBER)
    snapshots = SnapshotFolder(files, folder / _SNAPSHOTS, keyring, options.snapshot_chunk_bytes)
    log = DurableLog(files, folder / _LOG, keyring, options, observer)
    contents = log.read()
    _complete_received(folder, snapshots, contents)
    if not snapshots.is_empty():
        meta, state = snapshots.open_latest()
        recovered = RecoveredState(
            meta, state if snapshots.has_state(meta) else None, log.recover(meta.index, contents)
        )
    elif member is not None and member.stage is MemberPhase.JOINING:
        recovered = RecoveredState(SnapshotMeta(0, 0, Membership(())), None, log.recover(0, contents))
    else:
        raise SnapshotCorrupt(folder / _SNAPSHOTS, 0, "this member had a snapshot, but it is missing")
    snapshots.remove_leftovers()
    if member is None:
        member = MemberFile(_only_member(folder, recovered.snapshot.membership), MemberPhase.FOUNDING)
    storage = Storage(folder, files, lock, log, snapshots, keyring, member, unlock_key)
    if recovered.snapshot.index:
        storage._graduate()  # noqa: SLF001  # a crash came before it was noted
    return storage, recovered


def _complete_received(folder: Path, snapshots: SnapshotFolder, contents: LogContents) -> None:
    """Completes a snapshot installation that crashed between writing the mark and renaming the file."""
    mark = contents.received
    if mark is None:
        return
    if snapshots.has_received(mark.index, mark.term):
        snapshots.install(mark.index, mark.term)
    elif snapshots.is_empty() or snapshots.open_latest()[0].index < mark.index:
        raise SnapshotCorrupt(
            folder / _SNAPSHOTS,
            0,
            f"the log continues from a received snapshot at index {mark.index}, which is missing",
        )


def _only_member(folder: Path, membership: Membership) -> int:
    """Returns the Raft ID for a directory from an older version, which only supported a single manager."""
    if len(membership.members) != 1:
        raise SnapshotCorrupt(folder / _MEMBER, 0, "the member file is missing")
    return membership.members[0].raft_id


def _check_never_founded(folder: Path, files: Files) -> None:
    try:
        names = files.list(folder / _LOG)
    except FileNotFoundError:
        return
    begun = MemberFile.read(files, folder / _MEMBER)
    if names and begun is None:
        raise SnapshotCorrupt(folder / _SNAPSHOTS, 0, "there is a log, but no snapshot")
