"""Gives a task the link /etc/mtab, as Docker does. Programs that use getmntent(3) read it."""

from contextlib import suppress
from pathlib import Path

from orch_agent.images.merged import Attributes, LayerWriter, PathProblem


def link_mtab(lower: tuple[str, ...], upper: str, work: str) -> None:
    """Links /etc/mtab to /proc/mounts in a task's writable layer, unless the image has its own link."""
    if any(Path(work).iterdir()):
        return  # The overlay has been mounted, so the task controls the layer.
    writer = LayerWriter(upper, lower)
    with suppress(PathProblem):  # /etc is not a directory
        present = writer.tree.lookup("/etc/mtab", follow=False)
        if present is None or not present.is_symlink:
            Path(upper + writer.make_directory("/etc", Attributes()), "mtab").symlink_to("/proc/mounts")
