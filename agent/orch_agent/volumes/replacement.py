"""Atomically replaces the directories of several volumes with new ones.

A database must not start with its tables from one moment and its log from another. So a journal is written first, and
after a crash, the next caller that finds the journal finishes the replacement. The caller must hold the lock of the
volumes' directory.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from orch_images import files
from orch_support import loggers
from orch_support.state_files import remove_file, sync_directory, write_file

log = loggers.get("volumes")


class Replacement(msgspec.Struct, frozen=True):
    """The journal entry for swapping one volume's directory with a staging directory that has its new data.

    `volume`, `staging` and `keep_as` are names of entries in the volumes' directory.
    """

    volume: str
    staging: str
    #: The inode of the directory with the new data, which shows whether the two directories have been swapped yet.
    inode: int
    #: The volume name under which the old directory is kept. If this is empty, the old directory stays at `staging`.
    keep_as: str


class Replacer:
    """Swaps the volume directories below `root` with staging directories, either all of them or none.

    `mark_kept` is called with each old directory that is kept, just before it is renamed to become a volume itself.
    """

    def __init__(self, root: Path, mark_kept: Callable[[Path], None]) -> None:
        self._root = root
        self._journal = root / ".replacing"
        self._mark_kept = mark_kept

    def replace(self, replacements: Sequence[Replacement]) -> None:
        """Swaps each volume's directory with its staging directory, or raises OSError and swaps none."""
        self.finish()
        write_file(self._journal, msgspec.json.encode(replacements))
        self._swap_all(replacements)
        try:
            self._keep_old(replacements)
        except OSError as error:  # The new data is in place, and the next call of `finish` does the rest.
            log.warning("volume.replacement_unfinished", error=error)

    def finish(self) -> None:
        """Completes an interrupted replacement from its journal, if there is one.

        Until this succeeds, staging directories must not be deleted, because they may contain data that has to be kept.
        """
        if not self._journal.exists():
            return
        try:
            replacements = msgspec.json.decode(self._journal.read_bytes(), type=list[Replacement])
        except msgspec.DecodeError as error:
            advice = "save the .staging directories beside it, and remove it"
            raise OSError(f"{self._journal} is damaged; {advice}") from error
        self._swap_all(replacements)
        self._keep_old(replacements)

    def _swap_all(self, replacements: Sequence[Replacement]) -> None:
        try:
            for each in replacements:
                if not self._is_swapped(each):
                    self._swap(each)
        except OSError:
            # Roll back, because the tasks are about to start again, and it would be too late to finish the swap after
            # that.
            for each in filter(self._is_swapped, replacements):
                self._swap(each)
            remove_file(self._journal)
            raise

    def _keep_old(self, replacements: Sequence[Replacement]) -> None:
        for each in replacements:
            old = self._root / each.staging
            if each.keep_as and old.exists():
                self._mark_kept(old)
                old.rename(self._root / each.keep_as)
        sync_directory(self._root)
        remove_file(self._journal)

    def _is_swapped(self, replacement: Replacement) -> bool:
        staging = self._root / replacement.staging
        return not staging.exists() or staging.stat().st_ino != replacement.inode

    def _swap(self, replacement: Replacement) -> None:
        staging, volume = self._root / replacement.staging, self._root / replacement.volume
        if not volume.exists():
            staging.rename(volume)
        elif not staging.exists():
            volume.rename(staging)
        else:
            files.exchange(staging, volume)
