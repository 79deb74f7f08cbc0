"""Which code a process runs, so that one that outlived an upgrade can be told."""

from __future__ import annotations

import os
import zlib

import orch_kernel


def code_version() -> str:
    """Return a checksum over the names, sizes and times of this package's files as they are on disk now."""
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
