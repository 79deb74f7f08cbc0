"""Reads the cluster's state from a backup target, on a host that has no cluster yet, and lists its backups."""

import io
import time
from collections.abc import Sequence
from functools import partial
from typing import IO, Final

from orch_agent.backups.failures import DAMAGED, ResticFailed
from orch_agent.backups.repository import ResticRepository
from orch_agent.errors import RelayFailed
from orch_model.backups.repositories import STATE, unlocked
from orch_model.backups.times import at_option, backups_until
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupTarget, SavedBackup

_PUT_BACK: Final = "put back an earlier version of the directory `state` at the target"
#: More than the default minimum age keeps at one backup a minute.
_LISTED_STATES: Final = 20_000


async def read_newest_state(
    target: BackupTarget, recovery_key: str, at_ms: int = 0
) -> tuple[SavedBackup, bytes, list[str]]:
    """Returns the newest backup of the state up to `at_ms`, its file, and any warnings. It changes nothing.

    Raises:
        RelayFailed: with one of the codes that `BackupCall` lists.
    """
    repository = await ResticRepository(target, unlocked(STATE, recovery_key)).open()
    listed = await repository.backups()
    if not listed and repository.warnings:
        raise RelayFailed(DAMAGED.code, "every backup of the state is damaged", _PUT_BACK)
    if not listed:
        raise RelayFailed("NOT_FOUND", "the target has no backup of a cluster's state", "check its URL")
    backups, warnings = backups_until(listed, at_ms, int(time.time() * 1000))
    if not backups:
        raise RelayFailed("NOT_FOUND", "no backup of the state is that old", f"the oldest is {at_option(listed[0])}")
    *earlier, newest = backups
    file = io.BytesIO()
    try:
        await repository.read_file(newest.id, partial(append_to_state, file))
    except ResticFailed as error:
        if error.fault is not DAMAGED:
            raise
        advice = f"try the state before it: {at_option(earlier[-1])}" if earlier else _PUT_BACK
        raise RelayFailed(error.code, error.reason, advice) from error
    return newest, file.getvalue(), repository.warnings + warnings


def short_listing(states: Sequence[SavedBackup]) -> list[SavedBackup]:
    """Returns the newest backups of the state, in a form that fits into one message.

    The leader only needs to know which images any state names, so the last entry has all of those.
    """
    listed = [
        SavedBackup(
            id=each.id,
            repository=each.repository,
            time_unix_ms=each.time_unix_ms,
            size_bytes=each.size_bytes,
            generation=each.generation,
        )
        for each in states[-_LISTED_STATES:]
    ]
    if listed:
        listed[-1].image_ids.extend(sorted({image_id for each in states for image_id in each.image_ids}))
    return listed


def append_to_state(file: IO[bytes], data: bytes) -> None:
    """Writes part of the state to a file in memory, or raises `RelayFailed` if it is too large."""
    if file.tell() + len(data) > defaults.BACKUP_BYTES:
        raise RelayFailed("RESOURCE_EXHAUSTED", f"the state has more than {defaults.BACKUP_BYTES} bytes")
    file.write(data)
