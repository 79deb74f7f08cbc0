"""Links in a small layer cannot cause unlimited work."""

import io
from pathlib import Path

import pytest

from orch_images.errors import ArchiveRefused, LimitExceeded
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarStream
from support.images.archives import directory_entry, entry, hardlink, symlink, tar

pytestmark = pytest.mark.needs("root")


def unpack(target: Path, layer: bytes, *lower: Path) -> None:
    limits = UnpackLimits(unpacked_bytes=1_000_000)
    target.mkdir()
    extractor = Extractor(str(target), limits, whiteouts=True, lower=[str(item) for item in lower])
    extractor.extract(TarStream(io.BytesIO(layer), limits))


def test_copies_from_lower_layers_count_against_the_limit(tmp_path: Path) -> None:
    """Each hard link to another name of one lower file copies that file again."""
    unpack(tmp_path / "lower", tar(entry("big", b"x" * 400_000), *(hardlink(f"a{n}", "big") for n in range(9))))
    with pytest.raises(LimitExceeded):
        unpack(tmp_path / "upper", tar(*(hardlink(f"b{n}", f"a{n}") for n in range(9))), tmp_path / "lower")


def test_maze_of_links_is_rejected(tmp_path: Path) -> None:
    """Without a limit, every entry behind these links costs 60,000 lookups."""
    links = (symlink(f"l{n}", "d/../" * 800 + f"l{n + 1}") for n in range(39))
    with pytest.raises(ArchiveRefused, match="links"):
        unpack(tmp_path / "layer", tar(directory_entry("d"), *links, entry("l0/file")))
