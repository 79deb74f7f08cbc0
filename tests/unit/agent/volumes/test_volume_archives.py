"""A volume survives packing and unpacking, by orch and by GNU tar, and a bad archive is refused."""

import gzip
import io
import os
import stat
import struct
import subprocess
import sys
import tarfile
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from orch_agent.volumes import reading, unpacking
from orch_agent.volumes.errors import NoSpace, VolumeError, VolumeInUse
from orch_agent.volumes.store import StagedData, VolumeStore
from orch_agent.volumes.unpacking import unpack
from orch_images.errors import ImageError

NO_ID = 2**32 - 1
RULES = ((1, 7, NO_ID), (2, 5, 4242), (4, 5, NO_ID), (16, 5, NO_ID), (32, 0, NO_ID))
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *rule) for rule in RULES)
XATTRS = ("--xattrs", "--xattrs-include=*")


def ignore(_size_bytes: int) -> None:
    pass


def fingerprint(directory: Path) -> str:
    return reading.fingerprint(str(directory), ignore)


def packed(directory: Path) -> bytes:
    archive = io.BytesIO()
    assert not reading.pack(str(directory), archive.write, exact=False, on_data=ignore)
    return archive.getvalue()


def unpacked(archive: bytes, directory: Path) -> Path:
    directory.mkdir()
    unpack(io.BytesIO(archive), str(directory), exact=False, on_data=ignore)
    return directory


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A directory with every kind of entry and metadata."""
    top = tmp_path / "tree"
    (deep := top / ("d" * 200) / ("e" * 200)).mkdir(parents=True)
    (deep / os.fsdecode(b"not-utf-8-\xff")).write_bytes(b"deep")
    (top / "data").write_bytes(os.urandom(600_001))
    (top / "empty").touch()
    (top / "hard").hardlink_to(top / "data")
    (top / "link").symlink_to("/etc/" + "x" * 150)
    os.mkfifo(top / "pipe", 0o640)
    for name, offsets in (("sparse", (0, 5 << 20, 9 << 30)), ("hole", ())):
        with (top / name).open("wb") as file:
            for offset in offsets:
                os.pwrite(file.fileno(), b"island", offset)
            file.truncate(10 << 30 if offsets else 1 << 20)
    (top / "shared").mkdir()
    (top / "shared/older").touch()
    try:
        os.setxattr(top / "data", "user.a=b%", b"\0\xff\n")
        os.setxattr(top / "shared", "system.posix_acl_default", ACL)
        os.setxattr(top / "empty", "system.posix_acl_access", ACL)
    except OSError:
        pytest.skip("the file system has no extended attributes")
    if not os.geteuid():
        for path in (top, top / "data", top / "link"):
            os.chown(path, 3_000_000, 999, follow_symlinks=False)
    (top / "data").chmod(0o4750)
    top.chmod(0o2700)
    os.utime(top / "empty", ns=(0, -2_000_000_000))
    os.utime(top / "shared/older", (0, 10**10))  # more nanoseconds than 64 bits hold
    return top


def test_a_round_trip_keeps_everything(tree: Path, tmp_path: Path) -> None:
    """Content, holes, links, owners, modes, times and attributes come back, also from a compressed archive."""
    archive = packed(tree)
    copy = unpacked(gzip.compress(archive, 1), tmp_path / "copy")
    assert len(archive) < 1 << 20
    assert fingerprint(copy) == fingerprint(tree)
    assert (copy / "sparse").stat().st_blocks < 1000
    assert (copy / "hard").samefile(copy / "data")
    assert stat.S_IMODE((copy / "data").stat().st_mode) == 0o4750
    assert os.getxattr(copy / "data", "user.a=b%") == b"\0\xff\n"
    assert not os.listxattr(copy / "shared/older")


@pytest.mark.needs("root")
def test_the_acls_of_samba_are_never_dropped_silently(tree: Path, tmp_path: Path) -> None:
    """A move keeps them, and an export warns."""
    os.setxattr(tree / "data", "security.NTACL", b"acl")
    assert reading.pack(str(tree), len, exact=False, on_data=ignore)
    reading.pack(str(tree), (archive := io.BytesIO()).write, exact=True, on_data=ignore)
    (copy := tmp_path / "copy").mkdir()
    unpack(io.BytesIO(archive.getvalue()), str(copy), exact=True, on_data=ignore)
    assert os.getxattr(copy / "data", "security.NTACL") == b"acl"


def test_gnu_tar_extracts_an_export(tree: Path, tmp_path: Path) -> None:
    """GNU tar restores the same tree, without a warning."""
    (copy := tmp_path / "copy").mkdir()
    os.removexattr(tree / "shared", "system.posix_acl_default")  # GNU tar lets older files inherit it
    command = ["tar", "xp", *XATTRS, "--warning=no-timestamp", "-C", str(copy)]
    assert not subprocess.run(command, input=packed(tree), capture_output=True, check=True).stderr
    assert fingerprint(copy) == fingerprint(tree)


@pytest.mark.parametrize(
    "options", ["--sparse-version=0.0", "--sparse-version=0.1", "--acls --numeric-owner -z", "--format=gnu"]
)
def test_archives_of_gnu_tar_are_imported(tree: Path, tmp_path: Path, options: str) -> None:
    """Every sparse format works. GNU's own format has no attributes and only whole seconds."""
    has_pax = "gnu" not in options
    pax = ("--format=posix", *(() if "acls" in options else XATTRS))
    command = ["tar", "cS", *(pax if has_pax else ()), *options.split(), "-C", str(tree), "."]
    copy = unpacked(subprocess.run(command, capture_output=True, check=True).stdout, tmp_path / "copy")
    assert (copy / "sparse").stat().st_size == 10 << 30
    assert (copy / "data").read_bytes() == (tree / "data").read_bytes()
    assert not has_pax or os.getxattr(copy / "empty", "system.posix_acl_access") == ACL
    assert not has_pax or "acls" in options or fingerprint(copy) == fingerprint(tree)


@pytest.mark.parametrize(
    "change",
    [
        lambda top: os.pwrite(file := os.open(top / "sparse", os.O_WRONLY), b"x", 7 << 30) and os.close(file),
        lambda top: (top / "pipe").chmod(0o600),
        lambda top: os.setxattr(top / "hole", "user.new", b""),
        lambda top: (top / "empty").rename(top / "other"),
    ],
)
def test_the_fingerprint_notices_a_difference(tree: Path, change: Callable[[Path], object]) -> None:
    """One byte, mode, attribute or name is enough, even if the times are the same."""
    before, times = fingerprint(tree), {path: path.stat().st_mtime_ns for path in (tree, tree / "sparse")}
    change(tree)
    for path, mtime_ns in times.items():
        os.utime(path, ns=(0, mtime_ns))
    assert fingerprint(tree) != before


def test_a_file_with_too_many_holes_keeps_its_content(
    tree: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its smallest holes are stored as zeros."""
    monkeypatch.setattr(reading, "_MAX_EXTENTS", 2)
    assert fingerprint(unpacked(packed(tree), tmp_path / "copy")) == fingerprint(tree)


def test_a_truncated_archive_is_refused(tmp_path: Path) -> None:
    """That includes one that ends between two entries, an empty one, and one with zeros in the middle or at the end."""
    (top := tmp_path / "top").mkdir()
    for name in "ab":
        (top / name).write_bytes(b"x" * 700)
    archive = packed(top)
    cut = [archive[:end] for end in range(0, len(archive) - 1023, 256)]
    cut.append(archive[: archive.index(b"xxx") + 100] + bytes(3 << 20))  # preallocated, then interrupted
    for number, damaged in enumerate([*cut, gzip.compress(archive)[:-4], bytes(10240), archive + archive]):
        with pytest.raises(ImageError):
            unpacked(damaged, tmp_path / str(number))


@pytest.mark.parametrize(
    "entries",
    [
        [("../outside/new", tarfile.REGTYPE, "")],
        [("{outside}/new", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, "{outside}"), ("link/new", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, "{outside}"), ("link", tarfile.DIRTYPE, "")],
        [("link", tarfile.SYMTYPE, "{outside}"), ("hard", tarfile.LNKTYPE, "link/secret")],
        [("hard", tarfile.LNKTYPE, "../outside/secret")],
        [("hard", tarfile.LNKTYPE, "{outside}/secret")],
        [(".", tarfile.SYMTYPE, "{outside}")],
        [("disk", tarfile.BLKTYPE, "")],
        [("a/" * 300 + "deep", tarfile.REGTYPE, "")],
        [("a", tarfile.DIRTYPE, ""), ("a", tarfile.SYMTYPE, "{outside}")],
    ],
)
def test_a_hostile_archive_is_refused(tmp_path: Path, entries: list[tuple[str, bytes, str]]) -> None:
    """Nothing outside the directory is written, changed or linked."""
    (outside := tmp_path / "outside").mkdir()
    (outside / "secret").touch()
    before, archive = fingerprint(outside), io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, kind, target in entries:
            info = tarfile.TarInfo(name.format(outside=outside))
            info.type, info.linkname = kind, target.format(outside=outside)
            info.uid, info.gid = os.getuid(), os.getgid()
            tar.addfile(info)
    with pytest.raises((ImageError, VolumeError)):
        unpacked(archive.getvalue(), tmp_path / "copy")
    assert fingerprint(outside) == before
    assert (outside / "secret").stat().st_nlink == 1


def test_a_file_that_cannot_fit_is_refused_before_it_is_written(tmp_path: Path) -> None:
    """Its header is enough."""
    info = tarfile.TarInfo("huge")
    info.size = 1 << 55
    with pytest.raises(NoSpace):
        unpacked(info.tobuf() + bytes(2048), tmp_path / "copy")


def test_unlisted_directories_count_towards_the_space_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One entry can create hundreds of them, so a small archive could otherwise use up the disk's reserve."""
    checks: list[int] = []
    monkeypatch.setattr(unpacking, "STEP_BYTES", 100 * 4096)
    monkeypatch.setattr(unpacking, "require_space", lambda _directory, size_bytes: checks.append(size_bytes))
    info = tarfile.TarInfo("d/" * 250 + "file")
    info.uid, info.gid = os.getuid(), os.getgid()
    unpacked(info.tobuf() + bytes(1024), tmp_path / "copy")
    assert len(checks) == 2


@pytest.mark.slow
def test_memory_does_not_grow_with_the_number_of_files(tmp_path: Path) -> None:
    """Neither side remembers the files or directories that it has passed."""

    def peak_bytes(count: int) -> int:
        top, copy, archive = (tmp_path / f"{name}{count}" for name in ("top", "copy", "archive"))
        for number in range(count):
            (top / f"{number:0200}").mkdir(parents=True)
        copy.mkdir()
        tracemalloc.start()
        try:
            with archive.open("w+b", buffering=0) as file:
                reading.pack(str(top), file.write, exact=False, on_data=ignore)
                file.seek(0)
                unpack(Trickle(file), str(copy), exact=False, on_data=ignore)
            fingerprint(copy)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(600) < peak_bytes(100) + 60_000


class Trickle:
    """Reads little at a time, so that buffers do not hide other memory."""

    def __init__(self, file: io.FileIO) -> None:
        self._file = file

    def read(self, size: int, /) -> bytes:
        return self._file.read(min(size, 4096))


def test_a_commit_replaces_a_volume_only_if_it_may(tmp_path: Path) -> None:
    """The labels stay, the marker of an interrupted first fill goes, and a restart removes what was staged."""
    store = VolumeStore(tmp_path)
    data = Path(store.ensure("db", labels={"a": "b"}).path)
    (data / "old").touch()
    (data.parent / "populating").touch()
    ((staged := store.stage("db")) / "new").touch()
    with pytest.raises(VolumeInUse):
        store.commit([StagedData("db", staged, labels={}, replace=True)], mounting_tasks=lambda _: ["db.1"])
    with pytest.raises(VolumeError, match="not empty"):
        store.commit([StagedData("db", staged, labels={}, replace=False)], mounting_tasks=lambda _: [])
    store.commit([StagedData("db", staged, labels={}, replace=True)], mounting_tasks=lambda _: [])
    assert store.inspect("db").labels == {"a": "b"}
    VolumeStore(tmp_path)
    assert {path.name for path in tmp_path.rglob("*")} == {".lock", "db", "volume.json", "_data", "new"}


_WITH_A_MOUNT = """
import pathlib, subprocess, sys, pytest
from orch_agent.volumes.errors import VolumeInUse
from orch_agent.volumes.store import StagedData, VolumeStore
store = VolumeStore(root := pathlib.Path(sys.argv[1]))
store.ensure("db")
store.ensure("d")
staged = store.stage("db")
for point in (root / "db" / sys.argv[2], store.stage("other")):
    point.mkdir(exist_ok=True)
    subprocess.run(["mount", "--bind", sys.argv[3], point], check=True)
for change in (
    lambda: store.remove("db"),
    lambda: store.stage("db"),
    lambda: store.commit([StagedData("db", staged, labels={}, replace=True)], mounting_tasks=lambda _: []),
):
    with pytest.raises(VolumeInUse, match="unmount it first"):
        change()
store.remove("d")
assert VolumeStore(root).names() == ["db"]
"""


@pytest.mark.needs("root")
@pytest.mark.parametrize("point", ["_data", "_data/my share"])
def test_a_file_system_that_is_mounted_in_a_volume_keeps_its_files(tmp_path: Path, point: str) -> None:
    """The volume is neither removed nor replaced, and a leftover that cannot go does not prevent a start."""
    (share := tmp_path / "share").mkdir()
    (share / "file").touch()
    command = ["unshare", "--mount", sys.executable, "-c", _WITH_A_MOUNT, str(tmp_path / "volumes"), point, str(share)]
    subprocess.run(command, check=True)
    assert (share / "file").exists()
