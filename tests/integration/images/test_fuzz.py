"""Randomly corrupted archives are unpacked or rejected without touching anything outside the target."""

import io
import random
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from orch_images.errors import ImageError
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarStream

pytestmark = pytest.mark.needs("root")


_LIMITS = UnpackLimits(entries=50, unpacked_bytes=100_000)
_NAMES = ["a", "b", "..", ".", "", "dir", "link", ".wh.a", ".wh..wh..opq", "etc", "secret", "a" * 120, "\u00e9"]
_PATH = st.lists(st.sampled_from(_NAMES), min_size=1, max_size=4).map("/".join)
_TARGETS = st.sampled_from(
    ["..", "../..", "../outside", "/", "/outside", "a", "dir", "link", "link/a", "../outside/secret", "", "."]
)
_KINDS = st.sampled_from(
    [tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.CHRTYPE, tarfile.FIFOTYPE, b"Z"]
)
_ENTRY = st.tuples(_PATH, _KINDS, _TARGETS, st.binary(max_size=40), st.integers(0, 0o7777))
_FORMATS = st.sampled_from([tarfile.PAX_FORMAT, tarfile.GNU_FORMAT, tarfile.USTAR_FORMAT])
_ARCHIVES = st.tuples(st.lists(_ENTRY, max_size=8), _FORMATS, st.integers(0, 1 << 32))
SECRET = b"what was there before"


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    """A directory on a tmpfs, with a decoy outside the extraction target."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(prefix="orch-fuzz-", dir=memory if memory.is_dir() else None) as directory:
        outside = Path(directory) / "outside"
        outside.mkdir()
        (outside / "secret").write_bytes(SECRET)
        yield Path(directory)


def archive(entries: list[tuple[str, bytes, str, bytes, int]], form: int, seed: int) -> bytes:
    """Returns a tar of the entries. Half of the results are corrupted, truncated or both."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=form) as tar:
        for name, kind, target, content, mode in entries:
            info = tarfile.TarInfo(name)
            info.type, info.linkname, info.mode = kind, target, mode
            info.size = len(content) if kind == tarfile.REGTYPE else 0
            try:
                tar.addfile(info, io.BytesIO(content))
            except ValueError, UnicodeError:
                continue  # a name that this format cannot hold
    raw = bytearray(buffer.getvalue())
    draw = random.Random(seed)
    if seed & 1:
        for _ in range(draw.randint(1, 4)):
            raw[draw.randrange(min(len(raw), 4096))] = draw.randrange(256)
    if seed & 2:
        del raw[draw.randrange(len(raw)) :]
    return bytes(raw)


def extract(location: Path, raw: bytes) -> None:
    """Extracts an archive and checks that nothing outside the target has changed."""
    root = location / "root"
    root.mkdir()
    try:
        Extractor(str(root), _LIMITS, whiteouts=True).extract(TarStream(io.BytesIO(raw), _LIMITS))
    except ImageError:
        pass  # a clean rejection
    finally:
        assert {path.name for path in location.iterdir()} == {"outside", "root"}
        assert [path.name for path in (location / "outside").iterdir()] == ["secret"]
        assert (location / "outside" / "secret").read_bytes() == SECRET
        assert (location / "outside" / "secret").stat().st_nlink == 1
        shutil.rmtree(root)


@settings(max_examples=100, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(_ARCHIVES)
def test_random_archives(place: Path, found: tuple[list[tuple[str, bytes, str, bytes, int]], int, int]) -> None:
    """Path traversal, escaping links and broken headers cause no crash and no write outside the target."""
    extract(place, archive(*found))


@pytest.mark.long
@pytest.mark.timeout(1800)
@settings(max_examples=100_000, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(_ARCHIVES)
def test_hundred_thousand_archives(
    place: Path, found: tuple[list[tuple[str, bytes, str, bytes, int]], int, int]
) -> None:
    """None of 100,000 random archives causes a crash or a write outside the target."""
    extract(place, archive(*found))
