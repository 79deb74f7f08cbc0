"""Reads the cluster's state from a backup target, on a host that has no cluster yet."""

from __future__ import annotations

import io
from functools import partial
from typing import IO

from orch_agent.backups.repository import ResticRepository
from orch_agent.errors import RelayFailed
from orch_model.backups.repositories import STATE, unlocked
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupTarget, SavedBackup


async def read_newest_state(target: BackupTarget, recovery_key: str) -> tuple[SavedBackup, bytes, list[str]]:
    """Returns the newest backup of the state, its file, and any warnings. It writes nothing to the target.

    Raises:
        RelayFailed: with one of the codes that `BackupCall` lists.
    """
    repository = await ResticRepository(target, unlocked(STATE, recovery_key)).open()
    backups = await repository.backups()
    if not backups:
        raise RelayFailed("NOT_FOUND", "the target has no backup of a cluster's state", "check its URL")
    file = io.BytesIO()
    await repository.read_file(backups[-1].id, partial(append_to_state, file))
    return backups[-1], file.getvalue(), repository.warnings


def append_to_state(file: IO[bytes], data: bytes) -> None:
    """Writes part of the state to a file in memory, or raises `RelayFailed` if it is too large."""
    if file.tell() + len(data) > defaults.BACKUP_BYTES:
        raise RelayFailed("RESOURCE_EXHAUSTED", f"the state has more than {defaults.BACKUP_BYTES} bytes")
    file.write(data)
