import io
import os
import shutil
from pathlib import Path

import pytest

from orch_builder.dockerfile.changes import apply_changes
from orch_builder.errors import DockerfileError
from orch_images import files
from orch_images.errors import ArchiveRefused, ImageInUse, ImageNotFound, InvalidReference, StoreCorrupt
from orch_images.layers.snapshots import Snapshots
from orch_images.model import HealthCheck, read_config, write_config
from orch_images.store import ImageStore
from support.building import wait_for_trash
from support.images.archives import ARCHITECTURE, directory_entry, docker_save, entry, tar

pytestmark = pytest.mark.needs("root")
ROOTFS = tar(directory_entry("./"), directory_entry("./etc"), entry("./etc/hostname", b"x"))


def test_root_file_system_becomes_an_image(store: ImageStore) -> None:
    """An imported tar becomes a single-layer image with the requested configuration changes."""
    changes = [
        'CMD ["/bin/app", "-v"]',
        "ENV A=1 B='x y'",
        "EXPOSE 80",
        "WORKDIR /srv",
        "USER 5",
        "LABEL a.b=c",
        "HEALTHCHECK --interval=5s --retries=2 CMD true",
        "STOPSIGNAL SIGINT",
    ]
    info = store.import_rootfs(io.BytesIO(ROOTFS), "base:12", configure=lambda config: apply_changes(config, changes))
    assert info.references == ("base:12",)
    assert len(info.diff_ids) == 1
    assert info.diff_ids == info.chain_ids
    config = info.config
    assert config.command == ("/bin/app", "-v")
    assert config.env[1:] == ("A=1", "B=x y")
    assert config.env[0].startswith("PATH=")
    assert (config.exposed_ports, config.working_dir, config.user) == (("80/tcp",), "/srv", "5")
    assert (dict(config.labels), config.stop_signal, config.architecture) == ({"a.b": "c"}, "SIGINT", ARCHITECTURE)
    assert config.healthcheck == HealthCheck(test=("CMD-SHELL", "true"), interval_s=5.0, retries=2)
    assert Path(store.lower_dirs(info)[0], "etc/hostname").read_bytes() == b"x"


@pytest.mark.parametrize("change", ["RUN true", "COPY a b", "EVN A=1", "WORKDIR rel", "EXPOSE http"])
def test_change_that_is_not_configuration_is_rejected(store: ImageStore, change: str) -> None:
    """Instructions that would change files, and malformed ones, are rejected before anything is kept."""
    with pytest.raises(DockerfileError, match="--change:1: "):
        store.import_rootfs(io.BytesIO(ROOTFS), "base:12", configure=lambda config: apply_changes(config, [change]))
    assert store.list() == ()


@pytest.mark.parametrize("raw", [b"", bytes(1024), ROOTFS[:700], b"x" * 5000])
def test_import_rejects_invalid_archives(store: ImageStore, raw: bytes) -> None:
    """Empty, truncated and non-tar files are rejected."""
    with pytest.raises(ArchiveRefused):
        store.import_rootfs(io.BytesIO(raw), "base")
    store.collect_garbage()
    assert list((store.root / "layers").iterdir()) == []


def test_config_round_trips(store: ImageStore) -> None:
    """Encoding and decoding a config is lossless, so image IDs are stable."""
    document = store.document(
        store.import_rootfs(
            io.BytesIO(ROOTFS), "base", configure=lambda config: apply_changes(config, ["CMD a", "VOLUME /v"])
        )
    )
    raw = write_config(document)
    assert read_config(raw) == document
    assert write_config(read_config(raw)) == raw


def test_image_is_deleted_with_its_last_name(store: ImageStore) -> None:
    """An image's files are deleted only when its last name is removed."""
    info = store.import_rootfs(io.BytesIO(ROOTFS), "a")
    store.tag("a", "b:2")
    first = store.remove("a", in_use=())
    assert (first.untagged, first.deleted_id) == (("a:latest",), None)
    assert store.resolve("b:2").id == info.id
    second = store.remove("b:2", in_use=())
    assert (second.deleted_id, second.freed_bytes) == (info.id, 1)
    assert list((store.root / "layers").iterdir()) == []
    with pytest.raises(ImageNotFound):
        store.resolve(info.id)


def test_image_in_use_keeps_its_files(store: ImageStore) -> None:
    """An image that a task uses is not removed. Forcing only untags it."""
    info = store.import_rootfs(io.BytesIO(ROOTFS), "a")
    with pytest.raises(ImageInUse, match="used by a task"):
        store.remove("a", in_use=(info.id,))
    assert store.remove("a", in_use=(info.id,), force=True).deleted_id is None
    assert store.lower_dirs(store.resolve(info.id))
    assert store.list()[0].references == ()


def test_id_with_several_names_needs_force(store: ImageStore) -> None:
    """An image with several names is not removed by its ID without force."""
    info = store.import_rootfs(io.BytesIO(ROOTFS), "a")
    store.tag("a", "b")
    with pytest.raises(ImageInUse, match="2 names"):
        store.remove(info.id, in_use=())
    assert store.remove(info.id, in_use=(), force=True).untagged == ("a:latest", "b:latest")


def test_tag_with_a_digest_is_rejected(store: ImageStore) -> None:
    """A digest cannot be given as a name."""
    store.import_rootfs(io.BytesIO(ROOTFS), "a")
    with pytest.raises(InvalidReference):
        store.tag("a", "b@sha256:" + "0" * 64)


def test_layers_are_not_collected_during_ingest(store: ImageStore) -> None:
    """Unreferenced layers are removed only after all loads and builds have finished."""
    store.import_rootfs(io.BytesIO(ROOTFS), "a")
    with store.ingesting():
        assert store.remove("a", in_use=()).freed_bytes == 0
        assert len(list((store.root / "layers").iterdir())) == 1
    assert store.collect_garbage() == 1
    assert list((store.root / "layers").iterdir()) == []


def test_damaged_file_is_reported(store: ImageStore) -> None:
    """A damaged or missing file causes an error that names it."""
    info = store.import_rootfs(io.BytesIO(ROOTFS), "a")
    blob = store.root / "blobs/sha256" / info.id[7:]
    blob.write_bytes(blob.read_bytes() + b" ")
    with pytest.raises(StoreCorrupt, match="damaged"):
        store.resolve("a")
    (store.root / "images.json").write_text('{"version": 2}')
    with pytest.raises(StoreCorrupt, match=r"images\.json has version 2"):
        store.list()


def test_missing_layer_is_reported(store: ImageStore) -> None:
    """An image with a missing layer cannot be used."""
    info = store.import_rootfs(io.BytesIO(ROOTFS), "a")
    shutil.rmtree(next((store.root / "layers").iterdir()))
    with pytest.raises(StoreCorrupt, match="is missing"):
        store.lower_dirs(info)


def test_tasks_share_image_layers(tmp_path: Path, store: ImageStore) -> None:
    """Ten tasks with the same image add only empty directories."""
    big = tar(entry("big", os.urandom(4 * 2**20)))
    (info,) = store.load(io.BytesIO(docker_save(([big], ["web"]))))
    snapshots = Snapshots(tmp_path / "snapshots")
    before = {path: path.stat().st_ino for path in map(Path, store.lower_dirs(info))}
    for n in range(10):
        upper, work = snapshots.prepare(f"task{n}")
        assert not [*Path(upper).iterdir(), *Path(work).iterdir()]
    added = sum(path.stat().st_blocks * 512 for path in (tmp_path / "snapshots").rglob("*"))
    assert added < 256 * 1024
    assert {path: path.stat().st_ino for path in map(Path, store.lower_dirs(info))} == before
    snapshots.close()


def test_snapshot_life_cycle(tmp_path: Path) -> None:
    """Preparing is idempotent. Removal is immediate, and files are deleted in the background."""
    snapshots = Snapshots(tmp_path)
    upper, _ = snapshots.prepare("t1")
    Path(upper, "f").write_text("x")
    Path(upper, "out").symlink_to("/etc")
    assert snapshots.prepare("t1")[0] == upper
    assert Path(upper, "f").exists()
    snapshots.remove("t1")
    assert not Path(upper).exists()
    snapshots.remove("t1")
    wait_for_trash(tmp_path)
    assert list((tmp_path / "trash").iterdir()) == []
    assert Path("/etc/passwd").exists()
    assert list(Path(snapshots.prepare("t1")[0]).iterdir()) == []
    snapshots.close()


def test_snapshots_of_dead_tasks_are_swept(tmp_path: Path) -> None:
    """After a crash, orphaned snapshots and leftover trash are removed."""
    first = Snapshots(tmp_path)
    for name in ("a", "b", "c"):
        first.prepare(name)
    first.close()
    (tmp_path / "trash" / "old.1").mkdir()
    second = Snapshots(tmp_path)
    assert second.sweep({"b"}) == ("a", "c")
    wait_for_trash(tmp_path)
    assert [path.name for path in (tmp_path / "tasks").iterdir()] == ["b"]
    assert list((tmp_path / "trash").iterdir()) == []
    second.close()


@pytest.mark.parametrize("task_id", ["", ".", "..", "a/b", "../x", "a\0", "x" * 200])
def test_task_id_cannot_leave_the_directory(tmp_path: Path, task_id: str) -> None:
    """An ID that is not a plain file name is rejected."""
    snapshots = Snapshots(tmp_path)
    with pytest.raises(ValueError, match="not a valid task ID"):
        snapshots.prepare(task_id)
    snapshots.close()


def test_import_for_another_platform(store: ImageStore) -> None:
    """The config records the requested platform."""
    config = store.document(store.import_rootfs(io.BytesIO(ROOTFS), "a", platform="linux/arm/v6")).config
    assert (config.os, config.architecture, config.variant) == ("linux", "arm", "v6")


def test_a_layer_that_cannot_be_deleted_does_not_block_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An immutable file stays in the trash, and later layers are still deleted."""
    remove_tree = files.remove_tree

    def remove(path: Path) -> None:
        if path.name == "immutable":
            raise PermissionError(path)
        remove_tree(path)

    monkeypatch.setattr(files, "remove_tree", remove)
    (tmp_path / "trash" / "immutable").mkdir(parents=True)
    snapshots = Snapshots(tmp_path)
    for name in ("a", "b"):
        snapshots.prepare(name)
        snapshots.remove(name)
        wait_for_trash(tmp_path, "immutable")
    snapshots.close()
