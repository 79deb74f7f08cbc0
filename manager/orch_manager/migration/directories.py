"""Replaces the contents of a manager's state directory during a datastore migration, in crash-safe steps.

DIR/next/       the next datastore's files. `plan` is written last; without it they are leftovers
DIR/incoming/   the same files, once the old datastore's files are gone
DIR/obsolete/   one file for each cluster state in etcd that is still to be erased
DIR.retired     this node's member IDs on former datastores. It is outside DIR, so that it survives if
                an old copy of DIR is restored
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from orch_proto.datastore_pb2 import DatastoreAccess
from orch_proto.raft_pb2 import StagedMigration
from orch_support.state_files import remove_file, remove_temporary_files, sync_directory, write_file

_PLAN: Final = "plan"
_NOT_DATASTORE_FILES: Final = ("audit", "events", "next", "obsolete")


class StateDirectory:
    """Stages, switches and discards the datastore files in a manager's state directory during a migration.

    All methods block, and raise `OSError` if the disk fails.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._next = path / "next"
        self._incoming = path / "incoming"
        self._obsolete = path / "obsolete"
        self._retired = path.with_name(f"{path.name}.retired")

    def stage(self, staged: StagedMigration, write: Callable[[Path], None]) -> None:
        """Prepares the next datastore's files in `DIR/next`, by calling `write` with that path.

        The plan, `staged`, is written last and marks the directory as complete. After an error, the directory is
        removed.
        """
        try:
            write(self._next)
            write_file(self._next / _PLAN, staged.SerializeToString())
        except BaseException:
            shutil.rmtree(self._next, ignore_errors=True)
            raise

    def discard(self, staged: StagedMigration) -> None:
        """Deletes the files staged for a failed migration, and notes that its target state in etcd must be erased."""
        self._mark_obsolete(staged.new_access)
        remove_file(self._next / _PLAN)
        shutil.rmtree(self._next)

    def switch(self, staged: StagedMigration) -> None:
        """Replaces the files of the old datastore, which must be stopped, with the staged files.

        The first step records the old member ID as retired. If the manager crashes after that, `recover` completes the
        switch.
        """
        # The file cannot be replaced, because its directory is root's. orchd has created it, and synced that directory.
        with self._retired.open("a") as file:
            file.write(f"\n{staged.old_member_id}\n")  # A crash may have left the last line incomplete.
            file.flush()
            os.fsync(file.fileno())
        self._mark_obsolete(staged.old_access)
        for old in self.path.iterdir():
            if old.name in _NOT_DATASTORE_FILES:
                continue
            if old.is_dir():
                shutil.rmtree(old)
            else:
                old.unlink()
        sync_directory(self.path)
        self._next.rename(self._incoming)
        sync_directory(self.path)
        self._move_in()

    def recover(self) -> StagedMigration | None:
        """Cleans up after a restart: completes an interrupted switch, and removes incompletely staged files.

        Returns the staged migration whose outcome is still unknown, or None if there is none.
        """
        if self._incoming.exists():
            self._move_in()
        staged = _read(self._next / _PLAN, StagedMigration)
        if not staged.old_member_id:
            shutil.rmtree(self._next, ignore_errors=True)
            return None
        if staged.old_member_id not in self.retired_ids():
            return staged
        self.switch(staged)
        return None

    def retired_ids(self) -> set[int]:
        """Returns the Raft member IDs that this node had on the datastores that it has migrated away from."""
        words = self._retired.read_bytes().split() if self._retired.exists() else []
        return {int(word) for word in words if word.isdigit()}

    def obsolete_states(self) -> list[DatastoreAccess]:
        """Returns the access details of the cluster states that migrations have left in etcd, still to be erased."""
        states = (_read(path, DatastoreAccess) for path in self._obsolete.glob("[!.]*"))
        return [access for access in states if access.state_id]

    def mark_erased(self, access: DatastoreAccess) -> None:
        """Records that an obsolete cluster state has been erased from etcd, so that `obsolete_states` omits it."""
        remove_file(self._obsolete / access.state_id.encode().hex())

    def _mark_obsolete(self, access: DatastoreAccess) -> None:
        if access.state_id:
            self._obsolete.mkdir(mode=0o700, exist_ok=True)
            remove_temporary_files(self._obsolete)
            write_file(self._obsolete / access.state_id.encode().hex(), access.SerializeToString())
            sync_directory(self.path)

    def _move_in(self) -> None:
        remove_file(self._incoming / _PLAN)
        for new in list(self._incoming.iterdir()):
            new.rename(self.path / new.name)
        sync_directory(self.path)
        self._incoming.rmdir()


def _read[Message: (DatastoreAccess, StagedMigration)](path: Path, kind: type[Message]) -> Message:
    """Returns the protobuf message in a file, or an empty message if the file is missing or damaged."""
    try:
        return kind.FromString(path.read_bytes())
    except FileNotFoundError, DecodeError:
        return kind()
