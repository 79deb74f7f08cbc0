"""Assigns ranges of host user and group IDs to tasks that run in a user namespace."""

import zlib
from dataclasses import dataclass

#: The number of IDs in each task's range.
RANGE_SIZE = 1 << 16
#: The first ID of each range. All lie above the ranges of useradd and systemd (systemd.io/UIDS-GIDS) and below 2^31.
_STARTS = range(0x7000_0000, 0x7FFE_0000, RANGE_SIZE)
_NOBODY = 65534


@dataclass(frozen=True, slots=True)
class IdShift:
    """The mapping of user and group IDs between a container's user namespace and the host, as a fixed offset."""

    #: The host's ID for the container's root; 0 without a user namespace.
    root: int = 0

    @classmethod
    def for_name(cls, name: str) -> IdShift:
        """Returns the ID mapping whose host range is chosen by a hash of `name`, which is a team's name or a task ID.

        No file on disk has these IDs, so the range need not be stored or reserved.
        """
        return cls(_STARTS[zlib.crc32(name.encode()) % len(_STARTS)])

    @classmethod
    def containing(cls, host_id: int) -> IdShift:
        """Returns the ID mapping whose host range contains `host_id`, or the identity mapping if no task range does."""
        start = host_id - host_id % RANGE_SIZE
        return cls(start if start in _STARTS else 0)

    def to_host(self, inside: int) -> int:
        """Translates a container ID to a host ID. Unmapped IDs are treated as the container's `nobody`."""
        return self.root + (inside if self._maps(inside) else _NOBODY)

    def to_container(self, host_id: int) -> int:
        """Translates a host user or group ID to the ID that the container sees. Unmapped IDs become `nobody`."""
        inside = host_id - self.root
        return inside if self._maps(inside) else _NOBODY

    def _maps(self, inside: int) -> bool:
        return not self.root or 0 <= inside < RANGE_SIZE
