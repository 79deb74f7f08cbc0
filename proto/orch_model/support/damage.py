"""Logs damaged state files without flooding the log: most of them are read again and again."""

import functools
from pathlib import Path

from orch_model.support import logs

_log = logs.get("state")


@functools.lru_cache(maxsize=1024)
def report_damage(path: Path, effect: str) -> None:
    """Logs once per process that a file is damaged, and what follows from that."""
    _log.warning("state.file_damaged", path=path, effect=effect)
