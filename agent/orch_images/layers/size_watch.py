"""Decides when a writable layer has to be measured, without touching its files. `size_limit` measures it."""

import os
import time

#: How often callers should check. Most checks cost one statvfs(2), however many layers there are.
CHECK_INTERVAL_S = 1.0
#: Deeper nesting is treated as a violation, because the walk holds one file descriptor per level.
DEPTH_MAX = 256
#: The minimum charge per file, so that empty files cannot exhaust inodes.
ENTRY_BYTES = 4096
_MEASURE_INTERVAL_S = 60.0


def free_space(path: str | os.PathLike[str]) -> int:
    """Returns the free bytes of the file system at `path`, counting `ENTRY_BYTES` for each free inode."""
    disk = os.statvfs(path)
    return disk.f_bfree * disk.f_frsize + disk.f_ffree * ENTRY_BYTES


class LayerWatch:
    """Estimates how much room a running container's writable layer has left between two measurements.

    `upper` is the overlay's upper directory, and `pid` is the container's first process.
    """

    def __init__(self, upper: str, pid: int, limit_bytes: int) -> None:
        """Starts watching; the first check measures the layer."""
        self.upper = upper
        self.pid = pid
        self.limit_bytes = limit_bytes
        self._room_bytes = 0
        self._free_bytes = 0
        self._measure_at_s = 0.0

    def is_due(self, free_bytes: int) -> bool:
        """Returns whether it is time to measure the layer again, given the current `free_space` of its file system.

        A measurement is due once usage of the whole file system has grown by more than the layer had left under its
        limit. One is also due every minute, because deletions elsewhere can hide growth.
        """
        self._room_bytes -= max(self._free_bytes - free_bytes, 0)
        self._free_bytes = free_bytes
        return self._room_bytes < 0 or time.monotonic() >= self._measure_at_s

    def record(self, room_bytes: int | None) -> str:
        """Takes the result of `LayerLimit.measure`. Returns a message if the layer exceeds its limit, or else ""."""
        if room_bytes is None:
            return f"the writable layer has directories nested more than {DEPTH_MAX} levels deep"
        self._room_bytes = room_bytes
        # All layers become due at the same moment, so that an idle node starts its helpers only once a minute.
        self._measure_at_s = (time.monotonic() // _MEASURE_INTERVAL_S + 1) * _MEASURE_INTERVAL_S
        if room_bytes >= 0:
            return ""
        return f"the writable layer exceeds its limit of {self.limit_bytes / (1 << 20):g} MiB"
