"""Nothing that a container puts in place of a file makes the node wait."""

import io
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orch_agent.containers.copy_worker import copy_in, copy_out
from orch_agent.containers.messages import CopyIn, CopyOut
from orch_agent.volumes import reading
from orch_images.layers.merged import copy_from_image
from orch_kernel import untrusted_files
from support.leases import leased


@pytest.fixture
def root(tmp_path: Path) -> Iterator[int]:
    """A descriptor of `tmp_path`."""
    descriptor = os.open(tmp_path, os.O_PATH)
    yield descriptor
    os.close(descriptor)


@pytest.mark.parametrize("create", [os.mkfifo, os.mkdir])
def test_only_regular_files_are_opened(tmp_path: Path, root: int, create: Callable[[Path], None]) -> None:
    """Opening a FIFO would wait for a writer."""
    create(tmp_path / "file")
    with pytest.raises(OSError, match="not a regular file"):
        untrusted_files.open_confined(root, "file")
    with pytest.raises(OSError, match="not a regular file"):
        untrusted_files.read_from_container(os.getpid(), str(tmp_path / "file"), 10)


def test_reads_are_bounded(tmp_path: Path) -> None:
    """A huge file is cut off, and nothing is read from procfs, whose files show more to the agent than to a task."""
    with (tmp_path / "file").open("wb") as file:
        file.truncate(1 << 40)
    assert untrusted_files.read_from_container(os.getpid(), str(tmp_path / "file"), 10) == bytes(10)
    assert untrusted_files.read_from_container(os.getpid(), "/proc/meminfo", 10) == b""


def test_copies_name_a_leased_file(tmp_path: Path, root: int) -> None:
    """`orch cp`, the export of a volume and a copy from an image fail with the reason, and work afterwards."""
    for name in ("data", "volume"):
        (tmp_path / name).mkdir()
    (tmp_path / "data/file").write_text("content")
    archive = io.BytesIO()
    copy_out(CopyOut(root, "/data/file"), archive)
    copies: list[Callable[[], object]] = [
        lambda: copy_out(CopyOut(root, "/data/file"), io.BytesIO()),
        lambda: copy_in(CopyIn(root, "/data/file", "file"), io.BytesIO(archive.getvalue())),
        lambda: reading.pack(str(tmp_path), len, exact=False, on_data=lambda _: None),
        lambda: copy_from_image([str(tmp_path)], "/data", tmp_path / "volume"),
    ]
    with leased(tmp_path / "data/file"):
        for copy in copies:
            with pytest.raises(OSError, match=r"holds a lease.*file'"):
                copy()
    for copy in copies:
        copy()
