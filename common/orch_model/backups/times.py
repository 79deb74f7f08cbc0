"""Chooses backups by their time."""

from __future__ import annotations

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
    """Returns the backups up to `at_ms`, and any warning. With 0, those from the future count only as a last resort."""
    if at_ms:  # times are shown in whole seconds, and such a time must select its backup
        return [each for each in backups if each.time_unix_ms // 1000 <= at_ms // 1000], []
    past = [each for each in backups if each.time_unix_ms <= now_ms + defaults.BACKUP_FUTURE_MS]
    if len(past) in (0, len(backups)):
        return list(backups), []
    why = f"a backup of {subject_of(backups[-1].repository)} is dated in the future, and is left out"
    return past, [f"{why}; check the clock, or choose it with {at_option(backups[-1])}"]
