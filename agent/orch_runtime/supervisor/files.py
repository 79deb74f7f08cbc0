"""Atomic file writes and descriptor helpers."""

from __future__ import annotations

import errno
import os

from orch_kernel import KernelError


def replace_file(path: str, data: bytes) -> None:
    """Replaces a file atomically.

    Raises:
        KernelError: The write failed, usually because the disk is full. The old file is unchanged.
    """
    try:
        fd = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            if os.write(fd, data) < len(data):
                raise KernelError("write", errno.ENOSPC, path)
        finally:
            os.close(fd)
        os.rename(f"{path}.new", path)
    except OSError as error:
        raise KernelError("write", error.errno or 0, path) from error


def close_all(descriptors: list[int]) -> None:
    """Closes the descriptors, skipping any that are -1."""
    for fd in descriptors:
        if fd >= 0:
            os.close(fd)
