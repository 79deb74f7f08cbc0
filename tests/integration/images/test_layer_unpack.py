import contextlib
import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from orch_images.errors import ArchiveRefused
from orch_images.layers.safe_path import OPAQUE_XATTR
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarStream
from support.images.archives import directory_entry, entry, hardlink, symlink, tar
from support.process_state import in_child

pytestmark = pytest.mark.needs("root")
LIMITS = UnpackLimits()


def unpack(target: Path, *entries: tuple[tarfile.TarInfo, bytes], whiteouts: bool = True) -> Path:
    target.mkdir(exist_ok=True)
    stream = TarStream(io.BytesIO(tar(*entries)), LIMITS)
    Extractor(str(target), LIMITS, whiteouts=whiteouts).extract(stream)
    return target


def is_whiteout(path: Path) -> bool:
    status = path.lstat()
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0


@in_child
def test_metadata_is_preserved(tmp_path: Path) -> None:
    """A file gets its entry's owner, mode (including setuid), time and attributes, regardless of the umask."""
    os.umask(0o077)
    root = unpack(
        tmp_path / "root",
        directory_entry("d", mode=0o1777, mtime=5),
        entry("d/f", b"hello", mode=0o6755, uid=12, gid=34, mtime=99, pax_headers={"SCHILY.xattr.user.a": "b"}),
        entry("deep/er/g", b""),
        symlink("l", "/etc/passwd"),
        entry("pipe", type=tarfile.FIFOTYPE, mode=0o620),
    )
    status = (root / "d/f").stat()
    assert (stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid) == (0o6755, 12, 34)
    assert status.st_mtime_ns == 99 * 10**9
    assert os.getxattr(root / "d/f", "user.a") == b"b"
    assert (root / "d/f").read_bytes() == b"hello"
    assert (stat.S_IMODE((root / "d").stat().st_mode), (root / "d").stat().st_mtime) == (0o1777, 5)
    assert stat.S_IMODE((root / "deep/er").stat().st_mode) == 0o755
    assert str((root / "l").readlink()) == "/etc/passwd"
    assert stat.S_ISFIFO((root / "pipe").stat().st_mode)


HOSTILE = {
    "parent": [entry("../evil", b"x")],
    "parent inside": [entry("a/../../evil", b"x")],
    "through an absolute link": [symlink("a", "OUTSIDE"), entry("a/evil", b"x")],
    "through a relative link": [symlink("a", "../outside"), entry("a/evil", b"x")],
    "through a link to a link": [symlink("b", "../outside"), symlink("a", "b"), entry("a/evil", b"x")],
    "directory over a link": [symlink("a", "../outside"), directory_entry("a/evil")],
    "hard link out": [hardlink("a", "../outside/secret")],
    "hard link through a link": [symlink("s", "../outside"), hardlink("a", "s/secret")],
    "hard link to nothing": [hardlink("a", "none")],
    "hard link to a directory": [directory_entry("d"), hardlink("a", "d")],
    "hard link to the root": [hardlink("a", ".")],
    "device": [entry("sda", type=tarfile.BLKTYPE, devmajor=8)],
    "character device": [entry("mem", type=tarfile.CHRTYPE, devmajor=1, devminor=1)],
    "overlay attribute": [directory_entry("d", pax_headers={"SCHILY.xattr.trusted.overlay.redirect": "/etc"})],
    "user overlay attribute": [entry("d", pax_headers={"SCHILY.xattr.user.overlay.opaque": "y"})],
    "whiteout of the parent": [directory_entry("d"), entry("d/.wh...", b"")],
    "whiteout of nothing": [entry(".wh.", b"")],
    "file as root": [entry("./", b"", type=tarfile.SYMTYPE, linkname="../outside")],
    "file as a directory": [entry("f", b"x"), entry("f/g", b"x")],
    "full directory replaced by a file": [entry("d/f", b"x"), entry("d", b"x")],
    "deep": [entry("a/" * 300 + "f", b"x")],
    "link loop": [symlink("a", "b"), symlink("b", "a"), entry("a/evil")],
}
#: containerd refuses these too, or they exceed a limit. The others are unpacked inside the root.
REFUSED = ("hard link", "whiteout", "file as a directory", "deep", "link loop")


@pytest.mark.parametrize("name", HOSTILE)
def test_nothing_leaves_the_root(tmp_path: Path, name: str) -> None:
    """No archive can write, link or read anything outside the target directory."""
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "secret").write_text("secret")
    entries = HOSTILE[name]
    for info, _ in entries:
        info.linkname = info.linkname.replace("OUTSIDE", str(outside))
    with pytest.raises(ArchiveRefused) if name.startswith(REFUSED) else contextlib.nullcontext():
        unpack(tmp_path / "root", *entries)
    for path in (tmp_path / "root").iterdir():
        assert stat.S_IFMT(path.lstat().st_mode) not in (stat.S_IFCHR, stat.S_IFBLK)
        assert os.listxattr(path, follow_symlinks=False) == []
    assert sorted(path.name for path in tmp_path.iterdir()) == ["outside", "root"]
    assert [path.name for path in outside.iterdir()] == ["secret"]
    assert (outside / "secret").stat().st_nlink == 1


def test_absolute_names_are_taken_from_the_root_of_the_archive(tmp_path: Path) -> None:
    """A leading slash means the archive's own root."""
    assert (unpack(tmp_path / "root", entry("/etc/x", b"y")) / "etc/x").read_bytes() == b"y"


def test_last_duplicate_wins(tmp_path: Path) -> None:
    """A later entry replaces an earlier one with the same name. Links are replaced, not followed."""
    outside = tmp_path / "victim"
    outside.write_text("untouched")
    root = unpack(
        tmp_path / "root",
        entry("a", b"1"),
        entry("a", b"2"),
        symlink("b", str(outside)),
        entry("b", b"3"),
        directory_entry("a"),
    )
    assert (root / "a").is_dir()
    assert (root / "b").read_bytes() == b"3"
    assert outside.read_text() == "untouched"


def test_hard_links_are_one_file(tmp_path: Path) -> None:
    """Hard links share an inode, even across directories."""
    root = unpack(tmp_path / "root", entry("a/b/f", b"x"), hardlink("c/g", "a/b/f"))
    assert (root / "a/b/f").stat().st_ino == (root / "c/g").stat().st_ino


def test_whiteouts_are_converted_for_overlayfs(tmp_path: Path) -> None:
    """`.wh.x` becomes a 0:0 device and `.wh..wh..opq` the opaque attribute. The layer's own files remain."""
    root = unpack(
        tmp_path / "root",
        entry("d/.wh.gone"),
        entry("e/.wh..wh..opq"),
        entry("kept", b"new"),
        entry(".wh.kept"),
        entry(".wh.dir"),
        directory_entry("dir"),
        entry("both/f"),
        entry(".wh.both"),
        entry(".wh.above"),
        entry("above/f"),
        entry("dev", type=tarfile.CHRTYPE),
    )
    assert is_whiteout(root / "d/gone")
    assert os.getxattr(root / "e", OPAQUE_XATTR) == b"y"
    assert (root / "kept").read_bytes() == b"new"
    assert os.getxattr(root / "dir", OPAQUE_XATTR) == b"y"
    assert os.getxattr(root / "both", OPAQUE_XATTR) == b"y"
    assert (root / "above/f").exists()
    assert os.getxattr(root / "above", OPAQUE_XATTR) == b"y"
    assert is_whiteout(root / "dev")


def test_in_a_root_file_system_whiteout_names_are_ordinary(tmp_path: Path) -> None:
    """Whiteout names have no special meaning in an archive that is not a layer."""
    root = unpack(tmp_path / "root", entry(".wh.x", b"y"), whiteouts=False)
    assert (root / ".wh.x").read_bytes() == b"y"


def test_labels_of_other_hosts_are_dropped(tmp_path: Path) -> None:
    """Security attributes other than capabilities are host-specific and are dropped."""
    headers = {"SCHILY.xattr.security.selinux": "system_u", "SCHILY.xattr.security.ima": "x"}
    root = unpack(tmp_path / "root", entry("f", b"", pax_headers=headers))
    assert os.listxattr(root / "f") == []


def test_no_descriptor_stays_open(tmp_path: Path) -> None:
    """Unpacking many directories, or failing, leaves no descriptor behind."""
    unpack(tmp_path / "a", *(entry(f"d{n}/e/f", b"") for n in range(100)))
    with pytest.raises(ArchiveRefused):
        unpack(tmp_path / "b", *(entry(f"d{n}/e/f", b"") for n in range(50)), entry("d0/e/f/x"))
    opened = (link.resolve() for link in Path("/proc/self/fd").iterdir())
    assert [path for path in opened if path.is_relative_to(tmp_path)] == []


def test_empty_link_target_is_rejected(tmp_path: Path) -> None:
    """symlink(2) would fail on an empty target."""
    with pytest.raises(ArchiveRefused, match="the archive's link 'a' has an empty target"):
        unpack(tmp_path, symlink("a", ""))
