"""The files that Docker adds to every container (its "init layer"), and that images therefore rely on."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from orch_images.layers.merged import Attributes, LayerWriter, PathProblem


def write_init_files(upper: str, lower: Sequence[str]) -> None:
    """Adds Docker's "init layer": /.dockerenv, which programs use to detect a container, and /etc/mtab.

    Idempotent. A file is skipped if it conflicts with the image's content.

    Args:
        upper: the task's writable layer, not yet mounted.
        lower: the image's layers, topmost first.
    """
    writer = LayerWriter(upper, lower)
    with suppress(PathProblem):
        writer.write_file("/.dockerenv", b"", Attributes())
    with suppress(PathProblem, FileExistsError):
        etc = writer.make_directory("/etc", Attributes())
        Path(f"{upper}{etc}/mtab").symlink_to("/proc/mounts")
