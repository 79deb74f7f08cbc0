"""Creates and checks the IDs of the containers in which RUN steps run.

Each ID contains the PID and start time of the build process, so that the containers of a killed build can be detected.
"""

import os
import re
import secrets
from pathlib import Path

from orch_kernel.private_root import outside

#: Distinguishes build containers from task containers.
_PREFIX = "build-"
_ID = re.compile(rf"{_PREFIX}(\d+)-(\d+)-[0-9a-f]+\Z")
_EXITED_STATES = ("Z", "X")


def new_id() -> str:
    """Returns a new ID for a build container, which identifies the calling process as its owner."""
    return f"{_PREFIX}{os.getpid()}-{outside(lambda: _started_at(os.getpid()))}-{secrets.token_hex(8)}"


def is_in_use(container_id: str) -> bool:
    """Returns whether the container belongs to a running build."""
    match = _ID.match(container_id)
    return match is not None and _started_at(int(match[1])) == match[2]


def is_abandoned(container_id: str) -> bool:
    """Returns whether the container belongs to a build that was killed."""
    return container_id.startswith(_PREFIX) and not is_in_use(container_id)


def _started_at(pid: int) -> str:
    """Returns a process's start time in clock ticks (proc(5)), or "" if it has exited. This detects PID reuse."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return ""
    state, start_ticks = fields[0], fields[19]
    return "" if state in _EXITED_STATES else start_ticks
