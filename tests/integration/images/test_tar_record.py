"""A layer's tar can be reproduced byte for byte from its unpacked files, whichever tool wrote it."""

import io
import random
import tarfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_images.errors import ArchiveRefused, StoreCorrupt
from orch_images.layers.store import LayerStore
from orch_images.layers.tar_record import TarRecorder
from orch_images.limits import DEFAULT_UNPACK_LIMITS
from support.images.archives import digest, directory_entry, entry, hardlink, symlink, tar

pytestmark = pytest.mark.needs("root")


FORMS = [tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT]


@pytest.fixture
def layers(tmp_path: Path) -> LayerStore:
    return new_layers(tmp_path)


def new_layers(location: Path) -> LayerStore:
    for name in ("layers", "staging"):
        (location / name).mkdir()
    return LayerStore(location / "layers", location / "staging", durable=False)


def reproduce(layers: LayerStore, raw: bytes) -> bytes:
    """Unpacks a tar and returns the store's reproduction of it."""
    name = digest(raw)
    layers.unpack(io.BytesIO(raw), diff_id=name, chain_id=name, limits=DEFAULT_UNPACK_LIMITS)
    written = io.BytesIO()
    layers.write(name, written.write)
    return written.getvalue()


@pytest.mark.parametrize("form", FORMS)
def test_every_kind_of_entry(layers: LayerStore, form: int) -> None:
    """Owner names, ordering, long names, links, non-empty whiteouts, padding and trailers are reproduced."""
    noise = random.Random(1).randbytes(200_001)
    raw = tar(
        entry("b/late", noise, uname="somebody", mtime=3),
        directory_entry("./b", uid=7),
        entry("b/" + "n" * 90 + "/" + "m" * 60, b"long"),
        hardlink("link", "b/late"),
        symlink("soft", "../../etc/passwd"),
        entry("b/.wh.gone", b"a whiteout with content"),
        entry("b/.wh..wh..opq"),
        entry("empty"),
        form=form,
    )
    raw += b"\0" * 9000 + b"and more" * 9000
    assert reproduce(layers, raw) == raw


def test_overwritten_files_are_reproduced(layers: LayerStore) -> None:
    """A file's earlier content is part of the tar but not of the unpacked layer."""
    raw = tar(
        entry("a", b"first"),
        entry("other", b"x"),
        hardlink("link", "a"),
        entry("a", b"second one"),
        entry("link", b"no link any more"),
        entry("a", b""),
        hardlink("a", "other"),
        entry("a", b"last"),
        entry("a/", type=tarfile.DIRTYPE, mode=0o755),
    )
    assert reproduce(layers, raw) == raw
    tree = layers.tree(digest(raw))
    assert sorted(path.name for path in tree.iterdir()) == ["a", "link", "other"]


_NAMES = st.sampled_from(["a", "b", "./a", "c/a", "c/b", "c", "c/.wh.a", ".wh.b"])
_ENTRIES = st.one_of(
    st.builds(entry, _NAMES, st.binary(max_size=1200)),
    st.builds(directory_entry, _NAMES),
    st.builds(hardlink, _NAMES, _NAMES),
    st.builds(symlink, _NAMES, _NAMES),
)


@settings(max_examples=150, deadline=None)
@given(st.lists(_ENTRIES, max_size=12), st.sampled_from(FORMS), st.binary(max_size=600))
def test_any_accepted_tar_is_reproduced(
    tmp_path_factory: pytest.TempPathFactory, entries: list[tuple[tarfile.TarInfo, bytes]], form: int, tail: bytes
) -> None:
    """Entries may appear in any order and any number of times."""
    raw = tar(*entries, form=form) + tail
    try:
        again = reproduce(new_layers(tmp_path_factory.mktemp("record")), raw)
    except ArchiveRefused:
        return
    assert again == raw


def test_damaged_record_is_reported(layers: LayerStore) -> None:
    """A truncated record or a missing file causes an error with advice."""
    raw = tar(entry("a", b"x" * 5000), entry("b", b"y"))
    assert reproduce(layers, raw) == raw
    location = layers.tree(digest(raw)).parent
    record = location / "tar.record"
    whole = record.read_bytes()
    record.write_bytes(whole[:-20])
    with pytest.raises(StoreCorrupt, match="pull or load it again"):
        layers.write(digest(raw), lambda _data: None)
    record.write_bytes(whole)
    (location / "diff" / "b").unlink()
    with pytest.raises(StoreCorrupt, match="pull or load it again"):
        layers.write(digest(raw), lambda _data: None)


def test_oversized_record_is_dropped(tmp_path: Path) -> None:
    """The layer remains usable without its record."""
    recorder = TarRecorder(tmp_path, max_bytes=10_000)
    for _ in range(10):
        recorder.raw(random.Random(2).randbytes(70_000))
    recorder.finish()
    recorder.close()
    assert not list(tmp_path.iterdir())
