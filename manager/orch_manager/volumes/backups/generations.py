"""Keeps a cluster that has been replaced by a restore from writing to the backup target.

`orch backup resume` starts a new generation, which is stored with every backup. So an old manager that is switched on
again finds a newer generation than its own at the target. A rehearsal never resumes backups, and displaces nobody.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from orch_manager.clock import Clock
from orch_manager.volumes.backups.steps import BackupSteps, StepFailed
from orch_model.backups.causes import Cause
from orch_model.backups.repositories import STATE
from orch_proto.backups_pb2 import BackupSettings, SavedBackup

#: Backups that start within this time share one look at the target.
_RECHECK_MS: Final = 60_000


def newest_generation(backups: Iterable[SavedBackup]) -> int:
    """Returns the highest generation of some backups, or 0."""
    return max((backup.generation for backup in backups), default=0)


class GenerationCheck:
    """Looks for a newer generation among the target's backups of the state.

    A backup can slip through, if the target cannot be listed or has only just been taken over. Restores leave such a
    backup out; see `backups_until`.
    """

    def __init__(self, steps: BackupSteps, clock: Clock) -> None:
        self._steps = steps
        self._clock = clock
        self._lock = asyncio.Lock()
        self._checked = BackupSettings()
        self._checked_at_ms = 0
        self._is_taken_over = False

    async def require_newest(self, what: str, settings: BackupSettings) -> None:
        """Raises `StepFailed` if another cluster has taken over the target."""
        async with self._lock:
            if settings != self._checked:
                self._checked, self._checked_at_ms, self._is_taken_over = settings, 0, False
            if abs(self._clock.unix_ms() - self._checked_at_ms) >= _RECHECK_MS:
                with suppress(StepFailed):  # A fault of the leader's node must not stop the backups of other nodes.
                    states = await self._steps.list_backups(what, settings, STATE)
                    self._is_taken_over = newest_generation(states) > settings.generation
                self._checked_at_ms = self._clock.unix_ms()
        if self._is_taken_over:
            advice = (
                "if that cluster replaces this one, run `orch cluster leave --force` on this one's managers; "
                "otherwise erase that cluster, and run `orch backup resume --force` here"
            )
            raise StepFailed(what, "a restored cluster has taken over the backup target", advice, Cause.TAKEN_OVER)
