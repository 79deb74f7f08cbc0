"""Ids of the containers that RUN runs in. Each names the process that builds, so that others see when it was killed."""

import os
import re
import secrets
from pathlib import Path

#: Tells them from the containers of tasks.
_PREFIX = "build-"
_ID = re.compile(rf"{_PREFIX}(\d+)-(\d+)-[0-9a-f]+\Z")
_ENDED = ("Z", "X")


def new_id() -> str:
    """An id for a container of this process."""
    return f"{_PREFIX}{os.getpid()}-{_started_at(os.getpid())}-{secrets.token_hex(8)}"


def is_in_use(container_id: str) -> bool:
    """Whether it is a container of a build that goes on; False for one of a task, too."""
    match = _ID.match(container_id)
    return match is not None and _started_at(int(match[1])) == match[2]


def is_abandoned(container_id: str) -> bool:
    """Whether it is a container of a build that was killed."""
    return container_id.startswith(_PREFIX) and not is_in_use(container_id)


def _started_at(pid: int) -> str:
    """When a process began, in the kernel's ticks (proc(5)), as its number may be another's by now; empty: it ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return ""
    return "" if fields[0] in _ENDED else fields[19]
