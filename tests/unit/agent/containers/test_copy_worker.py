"""Copies follow Docker's rules and never escape the container's root."""

import io
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from orch_agent.containers.copy_worker import ContainerUnpacker, Destination, base_name, copy_in, copy_out
from orch_agent.containers.messages import CopyIn, CopyOut
from orch_images.layers.size_limit import LayerLimit
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarStream
from orch_support.helper_protocol import HelperError
from support.images import archives

JOB: dict[str, Any] = {"source_name": "", "contents_only": False, "source_is_directory": False, "keep_owners": True}


@pytest.fixture
def root(tmp_path: Path) -> Iterator[tuple[Path, int]]:
    """A root directory and its descriptor, with a sibling directory that must not change."""
    directory = tmp_path / "root"
    (directory / "data").mkdir(parents=True)
    (tmp_path / "neighbour").mkdir()
    descriptor = os.open(directory, os.O_PATH)
    yield directory, descriptor
    os.close(descriptor)
    assert list((tmp_path / "neighbour").iterdir()) == []


def make_tar(*entries: tuple[str, bytes | None]) -> io.BytesIO:
    """Builds a tar archive. Entries without content become directories."""
    target = io.BytesIO()
    with tarfile.open(fileobj=target, mode="w") as tar:
        for name, content in entries:
            info = tarfile.TarInfo(name)
            info.uid, info.gid, info.mode = os.getuid(), os.getgid(), 0o755 if content is None else 0o640
            info.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            info.size = len(content or b"")
            tar.addfile(info, io.BytesIO(content or b""))
    target.seek(0)
    return target


def extract(descriptor: int, fields: dict[str, Any], archive: io.BytesIO) -> None:
    copy_in(CopyIn(descriptor, **fields), archive)


def file_in(descriptor: int, path: str, content: bytes = b"new") -> None:
    extract(descriptor, {**JOB, "path": path, "source_name": "f"}, make_tar(("f", content)))


def names_out(descriptor: int, path: str, *, follow_link: bool = False) -> dict[str, tarfile.TarInfo]:
    target = io.BytesIO()
    copy_out(CopyOut(descriptor, path, follow_link=follow_link), target)
    target.seek(0)
    with tarfile.open(fileobj=target) as tar:
        return {info.name: info for info in tar}


def test_file_destinations(root: tuple[Path, int]) -> None:
    """A file is copied into a directory, to a new name or over a file, but not into a missing directory."""
    directory, descriptor = root
    file_in(descriptor, "/data")
    assert (directory / "data/f").read_bytes() == b"new"
    assert (directory / "data/f").stat().st_mode & 0o777 == 0o640
    file_in(descriptor, "/data/other")
    assert (directory / "data/other").read_bytes() == b"new"
    inode = (directory / "data/other").stat().st_ino
    file_in(descriptor, "/data/other", b"newer")
    assert (directory / "data/other").read_bytes() == b"newer"
    assert (directory / "data/other").stat().st_ino == inode, "bind mounts need the file to be overwritten in place"
    for missing in ("/no/where", "/nowhere/"):
        with pytest.raises(HelperError) as caught:
            file_in(descriptor, missing)
        assert caught.value.kind == "NOT_FOUND"


def test_directory_destinations(root: tuple[Path, int]) -> None:
    """A directory or its contents are copied into a directory or to a new name, but never over a file."""
    directory, descriptor = root
    request = {**JOB, "source_name": "t", "source_is_directory": True}
    entries = (("t", None), ("t/sub", None), ("t/sub/a", b"A"))
    extract(descriptor, {**request, "path": "/data"}, make_tar(*entries))
    extract(descriptor, {**request, "path": "/fresh"}, make_tar(*entries))
    extract(descriptor, {**request, "path": "/data", "contents_only": True}, make_tar(*entries))
    for place in ("data/t/sub/a", "fresh/sub/a", "data/sub/a"):
        assert (directory / place).read_bytes() == b"A"
    with pytest.raises(HelperError, match="cannot overwrite a file"):
        extract(descriptor, {**request, "path": "/fresh/sub/a"}, make_tar(*entries))


@pytest.mark.parametrize("target", ["../../neighbour", "{outside}"])
def test_symlinks_cannot_escape_the_root(root: tuple[Path, int], target: str) -> None:
    """Absolute links and links with ".." resolve inside the root, so nothing outside is read or written."""
    directory, descriptor = root
    (directory / "data/link").symlink_to(target.format(outside=directory.parent / "neighbour"))
    (directory.parent / "secret").write_text("secret")
    (directory / "data/peek").symlink_to(directory.parent / "secret")
    with pytest.raises(HelperError):
        file_in(descriptor, "/data/link/f")
    with pytest.raises(HelperError):
        names_out(descriptor, "/data/peek", follow_link=True)
    assert names_out(descriptor, "/data/peek")["peek"].issym()


def test_kernel_file_systems_are_not_written(root: tuple[Path, int]) -> None:
    """Nothing is written to procfs through any link, and magic links are not followed."""
    descriptor = os.open("/", os.O_PATH)
    try:
        with pytest.raises(HelperError) as caught:
            file_in(descriptor, "/proc/sys/x")
        assert caught.value.kind == "PERMISSION_DENIED"
        with pytest.raises(HelperError):
            names_out(descriptor, f"/proc/{os.getpid()}/cwd/", follow_link=True)
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("name", ["t/../../evil", "other"])
def test_escaping_entry_names_are_refused(root: tuple[Path, int], name: str) -> None:
    """An entry that contains ".." or lies outside the copied directory is refused."""
    _, descriptor = root
    with pytest.raises(HelperError) as caught:
        extract(
            descriptor,
            {**JOB, "path": "/data", "source_name": "t", "source_is_directory": True},
            make_tar(("t", None), (name, b"x")),
        )
    assert caught.value.kind == "INVALID_ARGUMENT"


def test_directory_is_archived_completely(root: tuple[Path, int]) -> None:
    """Files, symbolic links, hard links and FIFOs are archived without opening anything that could block."""
    directory, descriptor = root
    (directory / "data/a").write_text("A")
    (directory / "data/hard").hardlink_to(directory / "data/a")
    (directory / "data/link").symlink_to("a")
    os.mkfifo(directory / "data/pipe")
    found = names_out(descriptor, "/data")
    assert set(found) == {"data", "data/a", "data/hard", "data/link", "data/pipe"}
    assert found["data/a"].size == 1
    assert found["data/hard"].islnk()
    assert found["data/pipe"].isfifo()


def test_invalid_archive_is_reported(root: tuple[Path, int]) -> None:
    """Input that is not a tar archive is refused with a clear error."""
    _, descriptor = root
    with pytest.raises(HelperError, match="tar archive is malformed"):
        extract(descriptor, {**JOB, "path": "/data"}, io.BytesIO(b"nonsense" * 200))


def test_names_of_copies() -> None:
    """A copy is named after the last component of its path."""
    assert [base_name(path) for path in ("/a/b", "/a/b/", "/a/b/.", "/", "a/..")] == ["b", "b", "b", ".", "."]


def test_file_swapped_for_a_fifo_is_not_written(root: tuple[Path, int]) -> None:
    """If the container replaces the destination after it was checked, the copy fails without writing anything."""
    directory, descriptor = root
    os.mkfifo(directory / "data/f")
    reader = os.open(directory / "data/f", os.O_RDONLY | os.O_NONBLOCK)
    unpacker = ContainerUnpacker(descriptor, Destination("/data/f", "f", in_place=True), keep_owners=True)
    tar = TarStream(make_tar(("f", b"secret")), UnpackLimits())
    with pytest.raises(OSError, match="regular file"):
        unpacker.extract_all(tar)
    assert os.read(reader, 10) == b""
    os.close(reader)


def test_extended_attributes_are_copied(root: tuple[Path, int]) -> None:
    """User attributes are copied in both directions, including binary values. Overlayfs attributes are not."""
    directory, descriptor = root
    (directory / "data/a").write_text("A")
    value = b"\xff\x00=\n"
    try:
        for path in (directory / "data", directory / "data/a"):
            os.setxattr(path, "user.colour", value)
    except OSError:
        pytest.skip("this file system has no extended attributes")
    os.setxattr(directory / "data/a", "user.overlay.opaque", b"y")
    packed = io.BytesIO()
    copy_out(CopyOut(descriptor, "/data", follow_link=False), packed)
    packed.seek(0)
    extract(descriptor, {**JOB, "path": "/copy", "source_name": "data", "source_is_directory": True}, packed)
    for path in (directory / "copy", directory / "copy/a"):
        assert os.listxattr(path) == ["user.colour"]
        assert os.getxattr(path, "user.colour") == value
    hostile = io.BytesIO()
    with tarfile.open(fileobj=hostile, mode="w", format=tarfile.PAX_FORMAT) as tar:
        info = tarfile.TarInfo("f")
        info.uid, info.gid = os.getuid(), os.getgid()
        info.pax_headers = {"SCHILY.xattr.trusted.overlay.opaque": "y", "SCHILY.xattr.user.overlay.opaque": "y"}
        tar.addfile(info)
    hostile.seek(0)
    extract(descriptor, {**JOB, "path": "/data", "source_name": "f"}, hostile)
    assert os.listxattr(directory / "data/f") == []


@pytest.mark.needs("root")
def test_devices_are_skipped_and_parents_are_created(root: tuple[Path, int]) -> None:
    """An archive may hold device nodes, and need not list its directories."""
    directory, descriptor = root
    device = archives.entry("null", type=tarfile.CHRTYPE, devmajor=1, devminor=3)
    raw = archives.tar(device, archives.hardlink("alias", "null"), archives.entry("a/b/c", b"x"))
    extract(descriptor, {**JOB, "path": "/data"}, io.BytesIO(raw))
    assert sorted(path.name for path in (directory / "data").rglob("*")) == ["a", "b", "c"]


def test_link_into_proc_is_not_written(tmp_path: Path) -> None:
    """The copy has all capabilities, so it must not write to a file such as /proc/1/oom_score_adj for a container."""
    name = Path(f"/proc/{os.getpid()}/comm")
    (tmp_path / "link").symlink_to(name)
    descriptor = os.open("/", os.O_PATH)
    try:
        with pytest.raises(HelperError, match="kernel"):
            file_in(descriptor, str(tmp_path / "link"), name.read_bytes().strip())
    finally:
        os.close(descriptor)


def test_a_copy_stays_within_the_limit_of_the_layer(root: tuple[Path, int]) -> None:
    """A file that is replaced counts once. What a refused copy leaves behind lets the container run."""
    directory, descriptor = root
    request = {**JOB, "path": "/data", "source_name": "", "layer": (str(directory), 1 << 20)}
    for _ in range(2):
        extract(descriptor, request, make_tar(*[("large", bytes(600_000))] * 2))
    for entries in ([("other", bytes(600_000))], [(f"empty-{number}", b"") for number in range(200)]):
        with pytest.raises(HelperError, match="no space left in the container's writable layer"):
            extract(descriptor, request, make_tar(*entries))
        assert not LayerLimit(str(directory), 0, 1 << 20).violation()
    with pytest.raises(HelperError, match="no space left"):
        extract(descriptor, {**request, "path": "/data/large", "source_name": "f"}, make_tar(("f", bytes(1 << 20))))


def test_a_negative_size_makes_no_room_in_the_layer(root: tuple[Path, int]) -> None:
    """The size of an entry without content is whatever the archive says."""
    directory, descriptor = root
    pipe = tarfile.TarInfo("pipe")
    pipe.type, pipe.size = tarfile.FIFOTYPE, -(1 << 40)
    archive = io.BytesIO(pipe.tobuf(tarfile.GNU_FORMAT) + make_tar(("large", bytes(2 << 20))).getvalue())
    with pytest.raises(HelperError):
        extract(descriptor, {**JOB, "path": "/data", "layer": (str(directory), 1 << 20)}, archive)
    assert not (directory / "data/large").exists()


@pytest.mark.parametrize("path", ["/data", "/data/file"])
def test_a_file_that_does_not_fit_leaves_the_old_one(root: tuple[Path, int], path: str) -> None:
    """The refusal comes before anything changes."""
    directory, descriptor = root
    (directory / "data/file").write_text("precious")
    request = {**JOB, "path": path, "source_name": "file", "layer": (str(directory), 1 << 20)}
    with pytest.raises(HelperError, match="no space left"):
        extract(descriptor, request, make_tar(("file", bytes(2 << 20))))
    assert (directory / "data/file").read_text() == "precious"


def test_a_tree_that_is_too_deep_is_not_cut_off_silently(
    root: tuple[Path, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy, export or commit that would lack files fails."""
    monkeypatch.setattr("orch_agent.containers.copy_worker.MAX_DEPTH", 2)
    (root[0] / "data/a/b/c/d").mkdir(parents=True)
    with pytest.raises(HelperError, match="more than 2 directories deep"):
        names_out(root[1], "/data")


@pytest.mark.parametrize("path", ["/proc/self/map_files", "/proc/self/exe", "/proc/self/maps", "/sys/kernel"])
def test_nothing_is_copied_out_of_a_kernel_file_system(path: str) -> None:
    """The helper has the host's capabilities, so the kernel would tell it what it hides from the container."""
    descriptor = os.open("/", os.O_PATH)
    with pytest.raises(HelperError, match="kernel file system"):
        copy_out(CopyOut(descriptor, path, follow_link=False), io.BytesIO())
    os.close(descriptor)
