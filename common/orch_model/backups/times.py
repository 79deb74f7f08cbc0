"""Chooses backups by their time."""

from collections.abc import Sequence
from datetime import UTC, datetime

from orch_model.backups.repositories import subject_of
from orch_proto import defaults
from orch_proto.backups_pb2 import SavedBackup


def backup_time(unix_ms: int) -> str:
    """Formats a backup's time. Without the seconds, ``--at`` would take it for the backup before."""
    return f"{datetime.fromtimestamp(unix_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def at_option(backup: SavedBackup) -> str:
    """Returns the option that selects a backup."""
    return f"--at {backup_time(backup.time_unix_ms)}"


def backups_until(backups: Sequence[SavedBackup], at_ms: int, now_ms: int) -> tuple[list[SavedBackup], list[str]]:
    """Returns the backups from which to restore as of `at_ms`, or as of now if that is 0, and any warnings.

    Both lists of backups have the oldest first. A backup that follows one of a newer generation comes from a cluster
    that had already been replaced, so its data is outdated. It counts only if `at_ms` is exactly its time.
    """
    backups, warnings = _until(backups, at_ms, now_ms)
    usable = []
    generation = 0
    for backup in backups:
        generation = max(generation, backup.generation)
        if backup.generation == generation or backup.time_unix_ms // 1000 == at_ms // 1000:
            usable.append(backup)
    if backups and backups[-1] is not usable[-1]:
        why = f"a later backup of {subject_of(backups[-1].repository)} is left out, because its cluster was replaced"
        warnings.append(f"{why}; to use it anyway, choose it with {at_option(backups[-1])}")
    return usable, warnings


def _until(backups: Sequence[SavedBackup], at_ms: int, now_ms: int) -> tuple[list[SavedBackup], list[str]]:
    """Returns the backups up to `at_ms`, and any warning. With 0, those from the future count only as a last resort."""
    if at_ms:  # times are shown in whole seconds, and such a time must select its backup
        return [each for each in backups if each.time_unix_ms // 1000 <= at_ms // 1000], []
    past = [each for each in backups if each.time_unix_ms <= now_ms + defaults.BACKUP_FUTURE_MS]
    if len(past) in (0, len(backups)):
        return list(backups), []
    why = f"a backup of {subject_of(backups[-1].repository)} is dated in the future, and is left out"
    return past, [f"{why}; check the clock, or choose it with {at_option(backups[-1])}"]
