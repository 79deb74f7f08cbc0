"""A helper process that packs or unpacks a volume. It can reach only the volume's directory.

It takes one JSON argument, ``{"work": "pack" or "unpack", "directory", "exact"}``. The archive goes through standard
output or input. Each line on standard error is a JSON event: progress, a `VolumeReport`, or a final error.

Packing reports the size, waits for a line of input, writes the archive and reports warnings. Unpacking reports once the
data is on disk. With `exact`, the last report of either has the fingerprint.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from orch_agent.charging import MEMORY_BYTES_MAX, limit_memory
from orch_agent.volumes import reading, unpacking
from orch_agent.volumes.store import VolumeError
from orch_images import files
from orch_images.errors import ImageError
from orch_kernel import KernelError, private_root, process
from orch_proto import defaults


def _emit(**event: object) -> None:
    print(json.dumps(event), file=sys.stderr, flush=True)  # noqa: T201 -- the protocol with the parent


class _Progress:
    """Counts bytes, and reports the count at intervals."""

    def __init__(self, phase: str) -> None:
        self._phase = phase
        self._next_s = 0.0
        self.done_bytes = 0

    def __call__(self, size_bytes: int) -> None:
        self.done_bytes += size_bytes
        if (now_s := time.monotonic()) >= self._next_s:
            self._next_s = now_s + defaults.TRANSFER_PROGRESS_MS / 1000
            _emit(progress={"phase": self._phase, "done_bytes": self.done_bytes})


def _pack(directory: str, *, exact: bool) -> None:
    _emit(report={"size_bytes": reading.measure(directory)})
    if not sys.stdin.readline():
        return
    if exact:
        files.sync_tree(Path(directory))  # until the switch, this copy has to survive a power loss
    progress = _Progress("PHASE_COPYING")
    with open(1, "wb", buffering=defaults.RELAY_CHUNK_BYTES) as output:
        warnings = reading.pack(directory, output.write, exact=exact, on_data=progress)
    _emit(report={"size_bytes": progress.done_bytes, "warnings": warnings})
    if exact:
        _emit(report={"fingerprint": reading.fingerprint(directory, _Progress("PHASE_VERIFYING"))})


def _unpack(directory: str, *, exact: bool) -> None:
    progress = _Progress("PHASE_COPYING")
    with open(0, "rb", buffering=0) as source:
        unpacking.unpack(source, directory, exact=exact, on_data=progress)
    files.sync_tree(Path(directory))
    found = reading.fingerprint(directory, _Progress("PHASE_VERIFYING"), from_disk=True) if exact else ""
    _emit(report={"size_bytes": progress.done_bytes, "fingerprint": found})


def main() -> None:
    """Does the work that the command-line argument describes."""
    request = json.loads(sys.argv[1])
    try:
        process.prctl(process.PR_SET_PDEATHSIG, signal.SIGKILL)
        limit_memory()
        for pipe in (0, 1):
            with suppress(OSError):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, defaults.MIB)
        if not os.geteuid():  # orchd is always root, at least in a user namespace
            private_root.enter(writable=[Path(request["directory"])], readable=(), hidden=())
        (_pack if request["work"] == "pack" else _unpack)(request["directory"], exact=request["exact"])
    except (ImageError, VolumeError, KernelError, OSError) as error:
        code = "INVALID_ARGUMENT" if isinstance(error, ImageError) else "FAILED_PRECONDITION"
        _emit(error=str(error), code="RESOURCE_EXHAUSTED" if isinstance(error, unpacking.NoSpace) else code)
        sys.exit(1)
    except MemoryError:
        why = f"its hard links or attributes need more than {MEMORY_BYTES_MAX >> 30} GiB of memory"
        _emit(error=f"{why}; copy its files with a task instead", code="FAILED_PRECONDITION")
        sys.exit(1)


if __name__ == "__main__":
    main()
