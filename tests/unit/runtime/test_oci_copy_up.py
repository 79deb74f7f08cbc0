"""The `tmpcopyup` mount option."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from orch_runtime.oci.copy_up import copy_up


def test_tree_is_copied_unchanged(tmp_path: Path) -> None:
    """Files, directories, symlinks and FIFOs keep their permissions, and symlinks are not followed."""
    (tmp_path / "secret").write_text("of the host")
    source = tmp_path / "rootfs/var/lib"
    (source / "deep/er").mkdir(parents=True)
    (source / "deep/file").write_text("content" * 300_000)
    (source / "deep/file").chmod(0o4751)
    (source / "deep/er").chmod(0o1711)
    (source / "link").symlink_to(tmp_path / "secret")
    os.mkfifo(source / "pipe")
    copy = tmp_path / "copy"
    copy.mkdir()
    root_fd, tree = os.open(tmp_path / "rootfs", os.O_PATH), os.open(copy, os.O_PATH)
    try:
        copy_up(root_fd, "/var/lib", tree)
        copy_up(root_fd, "/nothing", tree)
    finally:
        os.close(root_fd)
        os.close(tree)
    assert (copy / "deep/file").read_text() == "content" * 300_000
    assert stat.S_IMODE((copy / "deep/file").stat().st_mode) == 0o4751
    assert stat.S_IMODE((copy / "deep/er").stat().st_mode) == 0o1711
    assert (copy / "link").readlink() == tmp_path / "secret"
    assert stat.S_ISFIFO((copy / "pipe").lstat().st_mode)
