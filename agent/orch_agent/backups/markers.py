"""Shows whether nodes share a directory target: one creates a file there, and the others must find it."""

import asyncio
import os
from pathlib import Path
from typing import Final

from orch_agent.client_threads import run_for_client
from orch_agent.errors import RelayFailed
from orch_model.backups.targets import is_directory
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupCall

MARKER_STEPS: Final = (BackupCall.STEP_CREATE_MARKER, BackupCall.STEP_FIND_MARKER, BackupCall.STEP_REMOVE_MARKER)
_ADVICE: Final = "mount a shared, writable directory there on every node"


async def serve_marker(call: BackupCall) -> None:
    """Runs one of `MARKER_STEPS`.

    Raises:
        RelayFailed: the marker is missing, or the directory cannot be written.
    """
    if not is_directory(call.target) or not call.marker.isalnum():
        raise RelayFailed("INVALID_ARGUMENT", "the call needs a directory and a marker")
    try:
        async with asyncio.timeout(defaults.BACKUP_TARGET_ANSWER_MS / 1000):
            await run_for_client("backups", lambda: _apply(call))
    except TimeoutError as error:
        raise RelayFailed("DEADLINE_EXCEEDED", f"{call.target.url} does not answer", "check its file server") from error
    except OSError as error:
        code = "NOT_FOUND" if isinstance(error, FileNotFoundError) else "FAILED_PRECONDITION"
        raise RelayFailed(code, f"cannot write to {call.target.url}: {error.strerror}", _ADVICE) from error


def _apply(call: BackupCall) -> None:
    path = Path(call.target.url, f".orch-test-{call.marker}")
    if call.step == BackupCall.STEP_CREATE_MARKER:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.touch(mode=0o600, exist_ok=False)
    elif call.step == BackupCall.STEP_FIND_MARKER:
        os.utime(path, follow_symlinks=False)
    else:
        path.unlink()
