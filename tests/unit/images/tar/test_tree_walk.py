"""A container that changes a tree cannot lead the walk out of it."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_images.tar.reader import TarEntryKind
from orch_images.tar.tree import walk


@pytest.fixture
def top(tmp_path: Path) -> Iterator[int]:
    """A descriptor of a tree with two directories, beside one that must not be read."""
    for name in ("top/a/own", "top/b/own", "outside/secret"):
        (tmp_path / name).mkdir(parents=True)
    descriptor = os.open(tmp_path / "top", os.O_PATH)
    yield descriptor
    os.close(descriptor)


def test_a_directory_that_becomes_a_link_is_not_followed(tmp_path: Path, top: int) -> None:
    """That holds whether the walk has reached it, or has only listed it."""
    files = walk(top, "", is_sorted=True, is_live=True)
    assert next(files).name == "a"
    for name in "ab":
        (tmp_path / "top" / name).rename(tmp_path / name)
        (tmp_path / "top" / name).symlink_to(tmp_path / "outside")
    assert {file.name: file.kind for file in files} == {"a/own": TarEntryKind.DIRECTORY, "b": TarEntryKind.SYMLINK}


def test_only_a_live_tree_may_lose_files(tmp_path: Path, top: int) -> None:
    """A layer would get another digest."""
    live, layer = (walk(top, "", is_sorted=True, is_live=is_live) for is_live in (True, False))
    assert next(live).name == next(layer).name == "a"
    shutil.rmtree(tmp_path / "top")
    assert list(live) == []
    with pytest.raises(FileNotFoundError):
        list(layer)
