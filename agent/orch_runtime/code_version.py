"""A checksum of the installed code, used to detect a supervisor that predates an upgrade."""

from __future__ import annotations

import os
import zlib

import orch_kernel


def code_version() -> str:
    """Returns a checksum of the paths, sizes and modification times of this package and `orch_kernel`."""
    checksum = 0
    pending = [os.path.dirname(__file__), *orch_kernel.__path__]
    while pending:
        with os.scandir(pending.pop()) as entries:
            for entry in sorted(entries, key=lambda entry: entry.name):
                if entry.is_dir(follow_symlinks=False):
                    if entry.name != "__pycache__":
                        pending.append(entry.path)
                elif entry.name.endswith(".py"):
                    status = entry.stat()
                    checksum = zlib.crc32(f"{entry.path} {status.st_size} {status.st_mtime_ns}".encode(), checksum)
    return f"{checksum:08x}"
