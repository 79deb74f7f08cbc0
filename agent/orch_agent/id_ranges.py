"""Assigns ranges of host user and group IDs to tasks that run in a user namespace."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

#: The number of IDs in each task's range.
RANGE_SIZE = 1 << 16
#: The first ID of each range. All lie above the ranges of useradd and systemd (systemd.io/UIDS-GIDS) and below 2^31.
_STARTS = range(0x7000_0000, 0x7FFE_0000, RANGE_SIZE)
_NOBODY = 65534


@dataclass(frozen=True, slots=True)
class IdShift:
    """Translates IDs between a container and the host."""

    #: The host's ID for the container's root; 0 without a user namespace.
    root: int = 0

    @classmethod
    def for_task(cls, task_id: str) -> IdShift:
        """Returns a task's range. No file on disk has these IDs, so they need not be stored or reserved."""
        return cls(_STARTS[zlib.crc32(task_id.encode()) % len(_STARTS)])

    @classmethod
    def containing(cls, host_id: int) -> IdShift:
        """Returns the range that contains a host ID, or the identity mapping if there is none."""
        start = host_id - host_id % RANGE_SIZE
        return cls(start if start in _STARTS else 0)

    def to_host(self, inside: int) -> int:
        """Translates a container ID to a host ID. Unmapped IDs are treated as the container's `nobody`."""
        return self.root + (inside if self._maps(inside) else _NOBODY)

    def to_container(self, host_id: int) -> int:
        """Returns the ID that the container sees."""
        inside = host_id - self.root
        return inside if self._maps(inside) else _NOBODY

    def _maps(self, inside: int) -> bool:
        return not self.root or 0 <= inside < RANGE_SIZE
