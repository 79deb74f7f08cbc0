"""A container cannot hide the size of its writable layer, or keep the layer from being removed."""

import os
from pathlib import Path

from orch_images.files import remove_tree
from orch_images.layers.size_limit import LayerLimit

LIMIT_BYTES = 1 << 20


def _violation(upper: Path) -> str:
    return LayerLimit(str(upper), 0, LIMIT_BYTES).violation()


def _nest(top: Path, name: str, depth: int, data: bytes) -> None:
    fd = os.open(top, os.O_RDONLY)
    for _ in range(depth):
        os.mkdir(name, dir_fd=fd)
        parent, fd = fd, os.open(name, os.O_RDONLY, dir_fd=fd)
        os.close(parent)
    with os.fdopen(os.open("file", os.O_WRONLY | os.O_CREAT, dir_fd=fd), "wb") as file:
        file.write(data)
    os.close(fd)


def test_links_and_holes_do_not_count(tmp_path: Path) -> None:
    """Only allocated space counts, and only once."""
    (tmp_path / "file").write_bytes(os.urandom(LIMIT_BYTES * 3 // 4))
    os.truncate(tmp_path / "file", 100 * LIMIT_BYTES)
    (tmp_path / "hard").hardlink_to(tmp_path / "file")
    (tmp_path / "soft").symlink_to("/usr")
    assert _violation(tmp_path) == ""


def test_empty_files_count(tmp_path: Path) -> None:
    """The limit also restricts the number of inodes."""
    for number in range(300):
        (tmp_path / str(number)).touch()
    assert "limit of 1 MiB" in _violation(tmp_path)


def test_long_paths_count(tmp_path: Path) -> None:
    """A file whose path is longer than PATH_MAX is found."""
    _nest(tmp_path, "d" * 250, 20, os.urandom(LIMIT_BYTES + 1))
    assert "limit of 1 MiB" in _violation(tmp_path)


def test_very_deep_tree_is_reported_and_removed(tmp_path: Path) -> None:
    """Nesting beyond Python's recursion limit stops neither the check nor the cleanup."""
    _nest(tmp_path, "d", 1200, b"")
    violation = LayerLimit(str(tmp_path), 0, 100 * LIMIT_BYTES).violation()
    remove_tree(tmp_path / "d")
    assert "levels deep" in violation
    assert not list(tmp_path.iterdir())
