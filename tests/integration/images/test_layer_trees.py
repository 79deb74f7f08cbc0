import hashlib
import io
import os
import random
import stat
import tarfile
from pathlib import Path

import pytest

from orch_images.errors import ArchiveRefused, StoreCorrupt
from orch_images.layers.merged import Attributes, LayerWriter, MergedTree, PathProblem
from orch_images.layers.pack import write_layer
from orch_images.layers.safe_path import OPAQUE_XATTR
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarStream

pytestmark = pytest.mark.needs("root")
LIMITS = UnpackLimits()


def written(root: Path) -> bytes:
    parts: list[bytes] = []
    write_layer(str(root), parts.append)
    return b"".join(parts)


def whiteout(path: Path) -> None:
    os.mknod(path, stat.S_IFCHR, os.makedev(0, 0))


def make_tree(root: Path, seed: int) -> None:
    """Creates a tree with every kind of entry. The seed determines its content, but not the creation order."""
    rng = random.Random(seed)
    names = [f"{rng.choice('abcdé')}{n}" for n in range(12)]
    (root / "d" / ("n" * 150)).mkdir(parents=True)
    random.shuffle(names)
    for name in names:
        (root / "d" / name).write_bytes(name.encode() * 300)
        os.utime(root / "d" / name, (7, 7))
    os.link(root / "d" / min(names), root / "zlink")
    (root / "sym").symlink_to("/" + "t" * 200)
    os.utime(root / "sym", (7, 7), follow_symlinks=False)
    os.mkfifo(root / "pipe", 0o600)
    whiteout(root / "gone")
    os.setxattr(root / "d", OPAQUE_XATTR, b"y")
    os.setxattr(root / "d", "trusted.overlay.impure", b"y")
    os.setxattr(root / "zlink", "user.a", b"\xff\x00b")
    os.chown(root / "zlink", 70000, 3)
    (root / "zlink").chmod(0o4755)
    for path in (root / "pipe", root / "d" / ("n" * 150), root / "d"):
        os.utime(path, (7, 7))


def describe(root: Path) -> dict[str, tuple[object, ...]]:
    found: dict[str, tuple[object, ...]] = {}
    for path in sorted(root.rglob("*")):
        status = path.lstat()
        retained = [name for name in os.listxattr(path, follow_symlinks=False) if name != "trusted.overlay.impure"]
        found[str(path.relative_to(root))] = (
            status.st_mode,
            (status.st_uid, status.st_gid),
            status.st_rdev,
            int(status.st_mtime) if not stat.S_ISCHR(status.st_mode) else 0,
            path.read_bytes() if path.is_file() and not path.is_symlink() else None,
            str(path.readlink()) if path.is_symlink() else None,
            status.st_nlink if stat.S_ISREG(status.st_mode) else 0,
            {name: os.getxattr(path, name, follow_symlinks=False) for name in retained},
        )
    return found


def test_equal_trees_give_equal_tars(tmp_path: Path) -> None:
    """The tar of a layer depends on the tree alone, not on the order in which it was made."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        make_tree(tmp_path / name, seed=3)
    assert written(tmp_path / "a") == written(tmp_path / "b")


def test_layer_survives_being_packed_and_unpacked(tmp_path: Path) -> None:
    """Packing and unpacking preserves owners, modes, times, links, attributes, whiteouts and opaque directories."""
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    make_tree(source, seed=1)
    stream = TarStream(io.BytesIO(written(source)), LIMITS)
    Extractor(str(target), LIMITS, whiteouts=True).extract(stream)
    assert describe(target) == describe(source)


def test_another_reader_understands_the_tar(tmp_path: Path) -> None:
    """Other programs can read the tar, and its whiteouts use the OCI form."""
    make_tree(tmp_path, seed=2)
    with tarfile.open(fileobj=io.BytesIO(written(tmp_path))) as archive:
        members = {member.name: member for member in archive}
    assert ".wh.gone" in members
    assert "d/.wh..wh..opq" in members
    assert members["zlink"].islnk()
    assert members["d/" + "n" * 150].isdir()
    assert not any(key.startswith("SCHILY.xattr.trusted") for member in members.values() for key in member.pax_headers)


def test_features_that_a_tar_cannot_hold_are_rejected(tmp_path: Path) -> None:
    """A layer with overlayfs redirects is rejected, because its tar would describe a different tree."""
    (tmp_path / "d").mkdir()
    os.setxattr(tmp_path / "d", "trusted.overlay.redirect", b"/x")
    with pytest.raises(StoreCorrupt, match="redirect_dir=off"):
        written(tmp_path)


# ---- the merged view -------------------------------------------------------------------------------


@pytest.fixture
def layers(tmp_path: Path) -> tuple[Path, Path]:
    """Two layers, topmost first, with links that would escape if resolved on the host."""
    top, low = tmp_path / "top", tmp_path / "low"
    for layer in (top, low):
        (layer / "etc").mkdir(parents=True)
    (low / "etc/passwd").write_text("low")
    (low / "etc/gone").write_text("low")
    (low / "lib").symlink_to("usr/lib")
    (low / "usr/lib").mkdir(parents=True)
    (low / "usr/lib/x").write_text("x")
    (low / "abs").symlink_to("/etc")
    (low / "up").symlink_to("../../../../etc/passwd")
    (low / "loop").symlink_to("loop")
    whiteout(top / "etc/gone")
    (top / "etc/new").write_text("top")
    (low / "hidden").mkdir()
    (low / "hidden/below").write_text("low")
    (top / "hidden").mkdir()
    os.setxattr(top / "hidden", OPAQUE_XATTR, b"y")
    (low / "was").mkdir()
    (low / "was/inner").write_text("low")
    (top / "was").write_text("now a file")
    return top, low


def content(tree: MergedTree, path: str) -> str | None:
    node = tree.lookup(path)
    return Path(node.source).read_text() if node else None


def test_merged_view_applies_whiteouts_and_confines_links(layers: tuple[Path, Path]) -> None:
    """The merged view hides deleted files and resolves links against its own root."""
    tree = MergedTree([str(layer) for layer in layers])
    assert content(tree, "/etc/passwd") == "low"
    assert content(tree, "/etc/gone") is None
    assert content(tree, "/lib/x") == "x"
    assert content(tree, "/abs/passwd") == "low"
    assert content(tree, "/up") == "low"
    assert content(tree, "/lib/../../../etc/new") == "top"
    assert content(tree, "/hidden/below") is None
    assert content(tree, "/was") == "now a file"
    assert tree.resolve("/lib/none/../other") == "/usr/lib/other"
    with pytest.raises(PathProblem, match="too many links"):
        tree.lookup("/loop")
    with pytest.raises(PathProblem, match="which is a file"):
        tree.lookup("/was/inner")


def test_writer_follows_links_and_copies_up(layers: tuple[Path, Path], tmp_path: Path) -> None:
    """Writing through a link creates the file at its target, in directories copied up from below."""
    low = layers[1]
    (low / "usr/lib").chmod(0o711)
    os.chown(low / "usr", 5, 6)
    upper = tmp_path / "upper"
    upper.mkdir()
    writer = LayerWriter(str(upper), [str(layer) for layer in layers])
    writer.write_file("/lib/deep/new", b"content", Attributes(uid=9, gid=9))
    writer.write_file("/abs/passwd", b"changed", Attributes(mode=0o600))
    assert (upper / "usr/lib/deep/new").read_bytes() == b"content"
    assert not (upper / "lib").exists()
    assert stat.S_IMODE((upper / "usr/lib").stat().st_mode) == 0o711
    assert ((upper / "usr").stat().st_uid, (upper / "usr").stat().st_gid) == (5, 6)
    assert (upper / "usr/lib/deep").stat().st_uid == 9
    assert content(writer.tree, "/etc/passwd") == "changed"
    assert content(MergedTree([str(layer) for layer in layers]), "/etc/passwd") == "low"
    with pytest.raises(PathProblem, match="is a directory"):
        writer.write_file("/usr", b"", Attributes())
    with pytest.raises(PathProblem, match="is a file"):
        writer.make_directory("/etc/passwd", Attributes())


@pytest.mark.parametrize("operation", ["copy", "hard_link", "write_file", "symlink", "read"])
def test_link_that_appears_after_a_lookup_is_not_followed(tmp_path: Path, operation: str) -> None:
    """Reads and writes do not rely on an earlier lookup having found a real directory."""
    for name in ("upper", "outside"):
        (tmp_path / name).mkdir()
    (tmp_path / "outside/file").write_text("canary")
    writer = LayerWriter(str(tmp_path / "upper"), ())
    writer.write_file("/source", b"", Attributes())
    writer.write_file("/d/file", b"", Attributes())
    source, file = writer.tree.lookup("/source"), writer.tree.lookup("/d/file")
    assert source is not None
    assert file is not None
    (tmp_path / "upper/d").rename(tmp_path / "moved")
    (tmp_path / "upper/d").symlink_to(tmp_path / "outside")
    operations = {
        "copy": lambda: writer.copy(source, "/d/new", Attributes()),
        "hard_link": lambda: writer.hard_link(source, "/d/new"),
        "write_file": lambda: writer.write_file("/d/new", b"", Attributes()),
        "symlink": lambda: writer.symlink("/d/new", "target"),
        "read": file.open,
    }
    with pytest.raises((ArchiveRefused, OSError), match=r"'d' is not a directory|symbolic links"):
        operations[operation]()
    assert [path.name for path in (tmp_path / "outside").iterdir()] == ["file"]


@pytest.mark.parametrize("name", ["..", "a\0b", "\ud800"])
def test_impossible_names_are_refused(tmp_path: Path, name: str) -> None:
    """A name that no file can have gives an error that names it."""
    with pytest.raises(PathProblem, match="is not a valid file name"):
        LayerWriter(str(tmp_path), ()).write_file(f"/{name}", b"", Attributes())


def test_packed_bytes_never_change(tmp_path: Path) -> None:
    """Nodes keep built layers unpacked, so later versions must pack them into the bytes that have their digest."""
    make_tree(tmp_path, 1)
    os.mknod(tmp_path / "null", stat.S_IFCHR, os.makedev(1, 3))
    os.utime(tmp_path / "null", (7, 7))
    for path in tmp_path.rglob("*"):
        if not path.is_symlink():
            path.chmod(0o750)
    assert (
        hashlib.sha256(written(tmp_path)).hexdigest()
        == "bad652bfb7c55dfab825e6c63220d26268c39bf5743c4d576c97a0163176bcf8"
    )
