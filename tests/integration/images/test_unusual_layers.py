"""Layers that containerd unpacks are unpacked, and can be written again byte for byte."""

import contextlib
import io
import json
import os
import stat
import subprocess
import tarfile
from compression import zstd
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_images.errors import ArchiveRefused
from orch_images.layers.merged import Attributes, LayerWriter, MergedTree
from orch_images.model import read_config
from orch_images.store import ImageStore
from orch_images.tar.compression import open_decompressed
from support.images.archives import directory_entry, docker_save, entry, hardlink, symlink, tar

pytestmark = pytest.mark.needs("root")
Entry = tuple[tarfile.TarInfo, bytes]


def device(name: str) -> Entry:
    return entry(name, type=tarfile.CHRTYPE, devmajor=5, devminor=1)


def load(store: ImageStore, *layers: bytes) -> dict[str, Path]:
    """Loads an image, checks that its layers keep their bytes, and returns its visible paths."""
    (image,) = store.load(io.BytesIO(docker_save((list(layers), ["unusual:1"]))))
    for chain_id, layer in zip(image.chain_ids, layers, strict=True):
        written = io.BytesIO()
        store.layers.write(chain_id, written.write)
        assert written.getvalue() == layer
    tree = MergedTree(store.lower_dirs(image))
    return {node.path[1:]: Path(node.source) for node in tree.walk(tree.root())}


XATTRS = {"SCHILY.xattr.user.a": "b", "SCHILY.xattr.trusted.overlay.origin": "x"}
#: Layers, and the regular files of the image. Each of those contains "x".
CASES = {
    "device and hard links": ([tar(device("dev/a"), hardlink("b", "dev/a"), hardlink("c", "b"))], []),
    "device over a lower file": ([tar(entry("a", b"old")), tar(device("a"))], []),
    "own link": ([tar(directory_entry("usr/lib"), symlink("lib", "usr/lib"), entry("lib/a", b"x"))], ["usr/lib/a"]),
    "dangling absolute link": ([tar(symlink("var/run", "/run"), entry("var/run/a", b"x"))], ["run/a"]),
    "changed link": (
        [tar(symlink("l", "a"), entry("l/f", b"x"), symlink("l", "b"), entry("l/f", b"x"))],
        ["a/f", "b/f"],
    ),
    "lower link": ([tar(entry("d/a", b"x"), symlink("l", "d")), tar(entry("l/b", b"x"), entry("l/.wh.a"))], ["d/b"]),
    "directory over a lower link": (
        [tar(directory_entry("d"), symlink("l", "d")), tar(directory_entry("l"), entry("l/b", b"x"))],
        ["l/b"],
    ),
    "implied directory over a lower file": ([tar(entry("a")), tar(entry("a/b/c", b"x"))], ["a/b/c"]),
    "hard link to a lower file": ([tar(entry("d/a", b"x")), tar(hardlink("b", "/d/a"))], ["b", "d/a"]),
    "hard link to itself": ([tar(entry("a", b"x"), hardlink("a", "./a"))], ["a"]),
    "dot-dot": ([tar(entry("../a", b"x"), entry("d/../b", b"x"))], ["a", "b"]),
    "file over a full directory": ([tar(entry("d/e/f", b"old"), entry("d", b"x"))], ["d"]),
    "aufs": (
        [
            tar(
                entry(".wh..wh.aufs"),
                directory_entry(".wh..wh.orph"),
                entry(".wh..wh.plnk/1.2", b"x"),
                hardlink("a", ".wh..wh.plnk/1.2"),
            )
        ],
        ["a"],
    ),
    "attributes on a link": ([tar(entry("l", type=tarfile.SYMTYPE, linkname="a", pax_headers=XATTRS))], []),
    "no padding or end marker": ([tar(entry("a", b"x"))[:513]], ["a"]),
    "empty layer": ([tar(entry("a", b"x")), b""], ["a"]),
    "extreme time and owner": ([tar(entry("a", b"x", mtime=2**60, uid=2**32 - 1))], ["a"]),
    "global header": ([tarfile.TarInfo.create_pax_global_header({"path": "b"}) + tar(entry("a", b"x"))], ["a"]),
    "name like bzip2": ([tar(entry("BZh9", b"x"))], ["BZh9"]),
    "hard link without its directory": ([tar(entry("a", b"x"), hardlink("d/e/b", "a"))], ["a", "d/e/b"]),
    "hard link to a dangling link": ([tar(symlink("l", "gone"), hardlink("m", "l"))], []),
    "whiteout below a new file": ([tar(entry("d/a")), tar(entry("d", b"x"), entry("d/.wh.a"))], ["d"]),
    "opaque marker below a new file": ([tar(entry("d/a")), tar(entry("d", b"x"), entry("d/.wh..wh..opq"))], ["d"]),
    "opaque directory over a lower link": (
        [
            tar(entry("d/a", b"x"), symlink("l", "d")),
            tar(directory_entry("l"), entry("l/.wh..wh..opq"), symlink("l/a", "b")),
        ],
        ["d/a"],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_unusual_layer(store: ImageStore, name: str) -> None:
    """The image has exactly the expected files."""
    layers, expected = CASES[name]
    found = {key: path for key, path in load(store, *layers).items() if not path.is_symlink() and not path.is_dir()}
    assert sorted(found) == expected
    assert all(path.read_bytes() == b"x" for path in found.values())


def test_implied_directories_keep_lower_attributes(store: ImageStore) -> None:
    """A layer with tmp/a but no entry for tmp leaves the directory writable."""
    status = load(store, tar(directory_entry("tmp", mode=0o1777, uid=7)), tar(entry("tmp/a")))["tmp"].stat()
    assert (stat.S_IMODE(status.st_mode), status.st_uid) == (0o1777, 7)


@pytest.mark.parametrize("version", ["gnu", "oldgnu", "0.0", "0.1", "1.0"])
def test_sparse_formats(store: ImageStore, tmp_path: Path, version: str) -> None:
    """Files keep their content and their holes in every format of GNU tar, also with a map of several blocks."""
    names = {"long" * 40: 60, "hole": 0, "one": 1}
    for name, extents in names.items():
        with (tmp_path / name).open("wb") as file:
            for number in range(extents):
                file.seek(number * 32768 + 9000)
                file.write(b"data %d" % number)
            file.truncate(2_000_001)
    options = [f"--format={version}"] if "gnu" in version else ["--format=posix", f"--sparse-version={version}"]
    found = load(store, subprocess.check_output(["tar", "-cS", *options, "-C", str(tmp_path), *names]))
    assert found.keys() == names.keys()
    for name, path in found.items():
        assert path.read_bytes() == (tmp_path / name).read_bytes()
        assert path.stat().st_blocks * 512 < 1_000_000


@pytest.mark.parametrize(
    ("extents", "size"), [("0,1,0,1", 9), ("8,2", 9), ("0,1", 9), ("0", 9), ("-1,2", 9), ("0,2", 2**50)]
)
def test_invalid_sparse_maps(store: ImageStore, extents: str, size: int) -> None:
    """Inconsistent maps and files beyond the size limit are rejected."""
    with pytest.raises(ArchiveRefused):
        load(store, tar(entry("a", b"xx", pax_headers={"GNU.sparse.map": extents, "GNU.sparse.size": str(size)})))


_PATHS = st.lists(st.sampled_from(["a", "b", "a", "b", "..", ".wh.a", ".wh..wh..opq"]), min_size=1, max_size=3).map(
    "/".join
)
_ENTRIES = st.one_of(
    st.builds(entry, _PATHS, st.binary(max_size=4)),
    st.builds(directory_entry, _PATHS),
    st.builds(device, _PATHS),
    st.builds(symlink, _PATHS, _PATHS | st.just("../../../../outside")),
    st.builds(hardlink, _PATHS, _PATHS),
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(_ENTRIES, max_size=5), min_size=2, max_size=3))
def test_random_stacks(tmp_path_factory: pytest.TempPathFactory, layers: list[list[Entry]]) -> None:
    """Any stack of layers is rejected or keeps its bytes, and never touches a file outside the store."""
    root = tmp_path_factory.mktemp("stack")
    victim = root / "outside" / "a"
    victim.parent.mkdir()
    victim.touch()
    before = victim.stat(), victim.parent.stat().st_ctime_ns
    with contextlib.suppress(ArchiveRefused):
        load(ImageStore(root / "images", durable=False), *(tar(*layer) for layer in layers))
    assert (victim.stat(), victim.parent.stat().st_ctime_ns) == before


def test_copies_skip_devices_and_overlay_attributes(tmp_path: Path) -> None:
    """COPY --from and new volumes skip device nodes, keep holes, and do not copy the markers of rootless overlays."""
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "d").mkdir(parents=True)
    target.mkdir()
    os.mknod(source / "null", stat.S_IFCHR, os.makedev(1, 3))
    os.setxattr(source / "d", "user.overlay.opaque", b"y")
    (source / "holes").write_bytes(b"x")
    os.truncate(source / "holes", 1 << 20)
    tree, writer = MergedTree([str(source)]), LayerWriter(str(target), [])
    for node in tree.walk(tree.root()):
        writer.copy(node, node.path, Attributes())
    assert sorted(path.name for path in target.iterdir()) == ["d", "holes"]
    assert os.listxattr(target / "d") == []
    assert (target / "holes").read_bytes() == (source / "holes").read_bytes()
    assert (target / "holes").stat().st_blocks < 1000


def test_zstd_may_start_with_a_skippable_frame() -> None:
    """The output of pzstd is recognised."""
    assert open_decompressed(io.BytesIO(b"\x50\x2a\x4d\x18\x01\0\0\0?" + zstd.compress(b"tar")))[1].read(9) == b"tar"


def test_configs_are_read_as_docker_reads_them() -> None:
    """Field names match in any case, a command may be a string, and invalid text is replaced."""
    raw = json.dumps({"Config": {"cmd": "sh", "labels": {"Key": "?\ud800"}}, "rootfs": {"type": ""}}).encode()
    config = read_config(raw.replace(b"?", b"\xff")).config
    assert (config.cmd, config.labels) == (("sh",), {"Key": "\ufffd\ufffd"})
