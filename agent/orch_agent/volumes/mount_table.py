"""Reads the node's mount table without accessing the mounted file systems, since a file server may not respond."""

import os
import re
from pathlib import Path

_OCTAL_ESCAPE = re.compile(rb"\\([0-7]{3})")


def mounted_paths() -> list[bytes]:
    """Returns the mount point of each of the node's mounts."""
    paths = []
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]:
        escaped = line.split(b" ")[4]  # The kernel writes white space and backslashes in octal.
        paths.append(_OCTAL_ESCAPE.sub(lambda escape: bytes([int(escape[1], 8)]), escaped))
    return paths


def mount_in(directory: Path) -> str:
    """Returns the path of one mount point at or below a directory, or "" if nothing is mounted there."""
    inside = os.fsencode(directory.parent.resolve() / directory.name) + b"/"
    for point in mounted_paths():
        if (point + b"/").startswith(inside):
            return point.decode(errors="replace")
    return ""
