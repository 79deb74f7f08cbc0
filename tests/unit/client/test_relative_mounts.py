"""Which relative mounts stay bind mounts, are shipped or become volumes, and how a directory is read for its volume."""

import io
import os
import shutil
import tarfile
import tracemalloc
from collections.abc import Callable, Collection
from pathlib import Path

import pytest

import orch
from orch._relative_mounts import archive
from orch._relative_mounts.classification import classify, volume_key, volume_name
from orch._relative_mounts.local_files import FileChangedError
from orch._relative_mounts.replacement import _replace
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME, Mount


def load(project: Path, *mounts: str) -> orch.LoadedStack:
    """Loads a stack with the services s0, s1 and so on, each with one mount, such as ``./data:ro``, at /m."""
    lines = []
    for index, mount in enumerate(mounts):
        source, colon, option = mount.partition(":")
        lines.append(f"  s{index}: {{image: web, volumes: ['{source}:/m{colon}{option}']}}\n")
    (project / "compose.yaml").write_text("services:\n" + "".join(lines))
    return orch.load_stack(project / "compose.yaml", name="shop", environment={})


def outcome(project: Path, mounts: str, deployed: str = "", volumes: Collection[str] = ()) -> str:
    """Classifies some mounts, and returns for each "shipped", its source on the node, or its volume's directory.

    In `deployed`, an absolute path is a bind mount, a relative path is that directory's volume, and ``-`` is nothing.
    """
    stack = load(project, *mounts.split())
    earlier = {}
    for index, text in enumerate(deployed.split()):
        source = text.removesuffix(":ro")
        mount = Mount(type=MOUNT_TYPE_BIND, source=source, read_only=source != text)
        if source.startswith("."):
            mount.type, mount.source = MOUNT_TYPE_VOLUME, volume_name(stack, str(project / source))
        if source != "-":
            earlier[f"shop_s{index}", "/m"] = mount
    existing = {volume_name(stack, str(project / each)) for each in volumes}
    classes = classify(stack, earlier, {str(project / "data/file")}, existing)
    found = classes.bound | dict.fromkeys(classes.shipped, "shipped")
    for directory, users in classes.in_volumes.items():
        found |= dict.fromkeys(users, os.path.relpath(directory, project))
    return " ".join(found[mount] for mount in stack.relative_mounts)


@pytest.mark.parametrize(
    ("mounts", "deployed", "volumes", "expected"),
    [
        ("./data ./conf:ro ./data/file", "", "", "data shipped shipped"),
        ("./data:ro ./data ./data/sub:ro ./data/sub/x .:ro ./database", "", "", "data data data data shipped database"),
        # Data stays in its volume when an outer mount is added or removed, and when its last writer is removed.
        ("./data .", "./data", "data", "data ."),
        ("./data", "", ".", "."),
        ("./data:ro ./data:ro", "./data:ro", "data", "data data"),
        ("./static:ro ./data", ".:ro .", ".", ". ."),
        # Adding :ro ships a directory, although its volume exists.
        ("./data:ro ./data/sub:ro", "./data ./data:ro", "data", "shipped shipped"),
        (".:ro ./data", ". .", ".", "shipped ."),
        # What is deployed as a bind mount, even from another checkout, stays one. New services share it.
        ("./data ./data:ro ./data/sub", "/old/data", "", "/old/data /old/data /old/data/sub"),
        ("./data/file:ro ../common .", "/old/data/file:ro /common /old", "", "/old/data/file /common /old"),
        ("./data", "/old/mydata", "", "data"),
    ],
)
def test_classification(tmp_path: Path, mounts: str, deployed: str, volumes: str, expected: str) -> None:
    """Services share what they share under Compose, and no change of the file separates them from their data."""
    assert outcome(tmp_path, mounts, deployed, volumes.split()) == expected


def test_a_bind_mount_of_the_same_path(tmp_path: Path) -> None:
    """It stays when its service is renamed. But one that the file writes as an absolute path affects no other."""
    assert outcome(tmp_path, "./data", f"- {tmp_path}/data") == f"{tmp_path}/data"
    assert outcome(tmp_path, f"./data {tmp_path}/data", f"./data {tmp_path}/data", ["data"]) == "data"


def test_volume_keys_are_readable_and_distinct(tmp_path: Path) -> None:
    """They are valid names, whatever the path."""
    stack = load(tmp_path, "./data")
    paths = ["data", "a/b", "a.b", "a b", ".data", "../data", ".", "..", "project", "é", "x" * 200, "x" * 201]
    keys = [volume_key(stack, str(tmp_path / path)) for path in paths]
    keys.append(volume_key(stack, str(tmp_path / keys[4].removeprefix("dir."))))
    assert keys[:2] == ["dir.data", "dir.a.b"]
    assert len(set(keys)) == len(keys)
    assert all(VOLUME_NAME.match(key) and len(key) < 64 for key in keys)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A directory whose archive has several chunks."""
    (tmp_path / "data/sub").mkdir(parents=True)
    (tmp_path / "data/a").write_text("one")
    (tmp_path / "data/big").write_bytes(bytes(4 << 20))
    (tmp_path / "data/sub/z").write_text("last")
    for path in (tmp_path / "data", *tmp_path.glob("data/**/*")):
        os.utime(path, (1000, 1000))  # A later change shows even if the file system's clock is coarse.
    return tmp_path / "data"


def test_the_archive_keeps_links_and_skips_pipes(data: Path) -> None:
    """It also has the mode of the directory itself."""
    (data / "link").symlink_to("/etc/passwd")
    (data / "same").hardlink_to(data / "a")
    os.mkfifo(data / "pipe")
    data.chmod(0o700)
    with tarfile.open(fileobj=io.BytesIO(b"".join(archive.archive(str(data))))) as tar:
        assert tar.getnames() == [".", "a", "big", "link", "same", "sub", "sub/z"]
        assert (tar.getmember(".").mode, tar.getmember("link").linkname) == (0o700, "/etc/passwd")
        assert tar.getmember("same").islnk()


@pytest.mark.parametrize(
    "change",
    [
        lambda data: (data / "a").write_text("two"),
        lambda data: (data / "new").touch(),
        lambda data: (data / "a").unlink(),
        lambda data: shutil.rmtree(data / "sub"),
        lambda data: os.truncate(data / "big", 0),
    ],
)
def test_a_change_during_the_upload_fails_it(data: Path, change: Callable[[Path], object]) -> None:
    """That includes the files that have already been sent."""
    chunks = archive.archive(str(data))
    next(chunk for chunk in chunks if len(chunk) > 100_000)  # This is the start of the large file.
    change(data)
    with pytest.raises(FileChangedError):
        list(chunks)


def test_large_files_need_little_memory(data: Path) -> None:
    """The archive is streamed, and the fingerprint does not read them."""
    os.truncate(data / "big", 64 << 20)
    tracemalloc.start()
    try:
        assert sum(map(len, archive.archive(str(data)))) > 64 << 20
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    before = archive.fingerprint(str(data))
    with (data / "big").open("r+b") as file:
        file.write(b"x")
    assert archive.fingerprint(str(data)) == before


def test_the_fingerprint_is_the_same_in_a_fresh_checkout(data: Path, tmp_path: Path) -> None:
    """It changes with an edit of the same size, and is empty for a directory that has only a placeholder."""
    checkout = shutil.copytree(data, tmp_path / "checkout", copy_function=shutil.copyfile)
    (checkout / ".git").write_text("gitdir: elsewhere")
    assert archive.fingerprint(str(checkout)) == archive.fingerprint(str(data))
    (checkout / "a").write_text("two")
    assert archive.fingerprint(str(checkout)) != archive.fingerprint(str(data))
    shutil.rmtree(checkout)
    assert not archive.fingerprint(str(checkout))
    checkout.mkdir()
    (checkout / ".gitkeep").touch()
    assert not archive.fingerprint(str(checkout))


def test_advice_to_remove_a_service_says_what_data_it_leaves_behind(tmp_path: Path) -> None:
    """A database may mount ./init.sql, and have its data in its image's VOLUME."""
    stack = load(tmp_path, "./data", f"{tmp_path}/conf")
    deployed = {("shop_s0", "/m"): Mount(type=MOUNT_TYPE_BIND, source="/srv/shop/data")}
    differences = dict(_replace(stack, deployed, set(), []).differences)
    for service in ("shop_s0", "shop_s1"):
        assert f"`orch service rm {service}`" in differences[service]
        assert "anonymous volumes then start empty" in differences[service]
    assert "without the node's files" in differences["shop_s0"]
