"""Watches the memory of a node's long-lived processes."""

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from orch_playground.layout import NodeLayout
from orch_playground.power import processes_of_part
from orch_playground.processes import ProcessId


class MemoryWatch:
    """Measures how far some parts of a node have grown since the watch was created.

    It reads the kernel's high-water mark of the resident memory, so it misses no peak, however short.
    """

    def __init__(self, node: NodeLayout, parts: Iterable[str]) -> None:
        self._node = node
        self._processes = {part: processes_of_part(node, part)[0] for part in parts}
        self._initial_bytes = {part: _status_bytes(process, "VmRSS") for part, process in self._processes.items()}
        self.reset()

    def reset(self) -> None:
        """Forgets the peaks so far. See /proc/pid/clear_refs in proc(5)."""
        for process in self._processes.values():
            with suppress(FileNotFoundError, ProcessLookupError):
                Path(f"/proc/{process.pid}/clear_refs").write_text("5", encoding="ascii")

    def growth_bytes(self) -> dict[str, int]:
        """Returns by how much each part's peak since the last `reset` exceeds its initial size."""
        peaks = {part: _status_bytes(process, "VmHWM") for part, process in self._processes.items()}
        return {part: max(0, peak - self._initial_bytes[part]) for part, peak in peaks.items()}

    def take_ended(self) -> list[str]:
        """Returns the parts whose process has ended, and watches their new processes from now on."""
        ended = [part for part, process in self._processes.items() if not process.is_alive()]
        for part in ended:
            self._processes[part] = next(iter(processes_of_part(self._node, part)), self._processes[part])
        return ended


def _status_bytes(process: ProcessId, key: str) -> int:
    """Returns a size from /proc/PID/status, or 0 if the process has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        if found := re.search(rf"{key}:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text(encoding="ascii")):
            return int(found[1]) * 1024
    return 0
