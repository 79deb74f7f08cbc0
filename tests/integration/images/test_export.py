"""Exported archives can be loaded by orch, by other tools, and by nodes that already have some layers."""

import io
import json
import os
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

from orch_images import digests, reference
from orch_images.errors import ArchiveRefused, DigestMismatch, ImageNotFound
from orch_images.export import ArchiveWriter
from orch_images.model import ConfigDocument, ImageConfig, write_config
from orch_images.registry.pull import pull
from orch_images.registry.settings import Settings
from orch_images.store import ImageStore
from support.images.archives import ARCHITECTURE, OCI_INDEX, digest, directory_entry, docker_save, entry, tar
from support.images.registries import RealRegistry, image, index

pytestmark = pytest.mark.needs("root")


def built(store: ImageStore, name: str, *contents: bytes) -> str:
    """Creates an image with one layer per content, as a build does, and returns its ID."""
    diff_ids: list[str] = []
    with store.ingesting():
        chain = None
        for number, content in enumerate(contents):
            stage = store.layers.stage()
            (stage / "tree").mkdir()
            (stage / "tree" / f"file{number}").write_bytes(content)
            for path in (stage / "tree" / f"file{number}", stage / "tree"):
                os.utime(path, (0, 0))  # the same content gives the same layer, even a second later
            layer = store.layers.adopt(stage / "tree", chain)
            chain = layer.chain_id
            diff_ids.append(layer.diff_id)
        document = ConfigDocument(ImageConfig(architecture=ARCHITECTURE), tuple(diff_ids), (), "")
        return store.register(write_config(document), references=(reference.parse(name),)).id


def saved(store: ImageStore, *names: str, leave_out: tuple[str, ...] = (), with_origins: bool = False) -> bytes:
    written = io.BytesIO()
    ArchiveWriter(store, written.write, leave_out=leave_out, with_origins=with_origins).save(names)
    return written.getvalue()


def members(archive: bytes) -> list[str]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as found:
        return found.getnames()


def other_store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "other", durable=False)


def test_save_and_load_round_trip(store: ImageStore, tmp_path: Path) -> None:
    """The loaded image keeps its names, and saving it again gives identical bytes."""
    first, second = built(store, "web:1", b"base", b"one"), built(store, "web:2", b"base", b"two")
    store.tag("web:2", "web:latest")
    archive = saved(store, "web:1", "web:2", "web:latest")
    assert len([name for name in members(archive) if name.startswith("blobs/")]) == 2 + 3 + 2, (
        "the base layer is written once"
    )
    other = other_store(tmp_path)
    assert [info.id for info in other.load(io.BytesIO(archive))] == [first, second]
    assert other.resolve("web:latest").id == second
    assert saved(other, "web:1", "web:2", "web:latest") == archive
    by_id = other_store(tmp_path / "by-id")
    by_id.load(io.BytesIO(saved(store, first)))
    assert by_id.resolve(first).references == (), "an image saved by ID has no name"


def test_archive_is_an_oci_layout(store: ImageStore) -> None:
    """index.json refers to each blob by digest and size, and names the image as containerd does."""
    built(store, "web:1", b"base")
    with tarfile.open(fileobj=io.BytesIO(saved(store, "web:1"))) as archive:

        def blob(descriptor: dict[str, object]) -> bytes:
            file = archive.extractfile(f"blobs/sha256/{digests.hex_of(str(descriptor['digest']))}")
            assert file is not None
            raw = file.read()
            assert digests.of_bytes(raw) == descriptor["digest"]
            assert len(raw) == descriptor["size"]
            return raw

        index = archive.extractfile("index.json")
        assert index is not None
        (entry_,) = json.loads(index.read())["manifests"]
        assert entry_["annotations"] == {"io.containerd.image.name": "docker.io/library/web:1"}
        manifest = json.loads(blob(entry_))
        blob(manifest["config"])
        for layer in manifest["layers"]:
            blob(layer)
        layout = archive.extractfile("oci-layout")
        assert layout is not None
        assert json.loads(layout.read()) == {"imageLayoutVersion": "1.0.0"}


@pytest.mark.needs("podman")
def test_podman_loads_both_forms(store: ImageStore) -> None:
    """Podman loads the archive in both the Docker and the OCI format, with the same name and ID."""
    image_id = built(store, "web:1", b"base", b"top")
    for form in ("docker-archive", "oci-archive"):
        with tempfile.TemporaryDirectory(prefix="pm") as base:  # Podman needs short paths
            archive = Path(base) / "web.tar"
            archive.write_bytes(saved(store, "web:1"))
            words = ["podman", "--root", f"{base}/root", "--runroot", f"{base}/run", "--tmpdir", f"{base}/tmp",
                     "--storage-driver", "vfs", "--cgroup-manager", "cgroupfs", "--events-backend", "none"]  # fmt: skip
            pulled = subprocess.run(
                [*words, "pull", "-q", f"{form}:{archive}"], capture_output=True, text=True, timeout=60, check=False
            )
            assert pulled.stdout.split() == [digests.hex_of(image_id)], pulled.stderr
            subprocess.run([*words, "rmi", "--all", "--force"], capture_output=True, timeout=60, check=True)


def test_existing_layers_are_omitted(store: ImageStore, tmp_path: Path) -> None:
    """An archive without the base layer loads only on a node that already has that layer."""
    base, whole = built(store, "base:1", b"base" * 10_000), built(store, "web:1", b"base" * 10_000, b"one")
    has_base = other_store(tmp_path)
    has_base.load(io.BytesIO(saved(store, "base:1")))
    rest = tmp_path / "rest.tar"
    rest.write_bytes(saved(store, whole, leave_out=tuple(has_base.layers.chain_ids(100))))
    assert rest.stat().st_size < 20_000
    assert has_base.accept(rest, whole, "web:1").references == ("web:1",)
    assert has_base.resolve("base:1").id == base
    empty = other_store(tmp_path / "empty")
    with pytest.raises(ArchiveRefused, match="refers to the missing file"):
        empty.accept(rest, whole, "web:1")
    assert empty.list() == ()
    assert empty.layers.chain_ids(100) == []


def test_only_the_requested_image_is_accepted(store: ImageStore, tmp_path: Path) -> None:
    """A different image is rejected, and names in the archive are ignored."""
    expected, another = built(store, "postgres:16", b"one"), built(store, "web:1", b"two")
    other = other_store(tmp_path)
    path = tmp_path / "sent.tar"
    path.write_bytes(saved(store, "web:1"))
    with pytest.raises(DigestMismatch, match="is not the image"):
        other.accept(path, expected, "web:1")
    path.write_bytes(saved(store, "web:1", "postgres:16"))
    with pytest.raises(DigestMismatch, match="is not the image"):
        other.accept(path, another, "web:1")
    path.write_bytes(saved(store, "postgres:16"))
    assert other.accept(path, expected, "mine:1").references == ("mine:1",)
    assert [info.references for info in other.list()] == [("mine:1",)]


def test_imported_root_file_system_can_be_saved(store: ImageStore, tmp_path: Path) -> None:
    """The layer's digest is that of orch's repacked tar, whichever tool created the input."""
    unexpected = tar(
        entry("./etc/motd", b"hello", uname="somebody", mtime=5), directory_entry("./etc"), form=tarfile.GNU_FORMAT
    )
    info = store.import_rootfs(io.BytesIO(unexpected), "root:1")
    other = other_store(tmp_path)
    other.load(io.BytesIO(saved(store, "root:1")))
    assert other.resolve("root:1").id == info.id


def test_foreign_layers_are_reproduced(store: ImageStore, tmp_path: Path) -> None:
    """Layers from another tool are saved byte for byte, and a modified file is detected."""
    layer = tar(entry("f", b"x", uname="somebody"), form=tarfile.GNU_FORMAT)
    (received,) = store.load(io.BytesIO(docker_save(([layer], ["strange:1"]))))
    other = other_store(tmp_path)
    (again,) = other.load(io.BytesIO(saved(store, "strange:1")))
    assert again.id == received.id
    (Path(store.lower_dirs(received)[0]) / "f").write_bytes(b"y")
    with pytest.raises(DigestMismatch, match="remove the image from this node"):
        saved(store, "strange:1")


@pytest.mark.needs("docker-registry")
def test_pulled_image_keeps_its_digests(store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pulled image can be sent without its registry, and keeps its index and manifest digests."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    with RealRegistry(tmp_path) as registry:
        layer = tar(entry("f", b"x" * 5000, uname="somebody"), form=tarfile.GNU_FORMAT)
        content = image([layer])
        registry.push("team/app", "one", content)
        pinned = f"{registry.host}/team/app@{registry.push_manifest('team/app', '1', index(content), OCI_INDEX)}"
        name = f"{registry.host}/team/app:1"
        pulled = pull(store, name, lambda _text: None, Settings())
    other = other_store(tmp_path)
    other.load(io.BytesIO(saved(store, name)))
    assert other.resolve(name).id == pulled.id
    sent = tmp_path / "sent.tar"
    sent.write_bytes(saved(store, pinned, with_origins=True))
    fresh = other_store(tmp_path / "fresh")
    for expected, references in ((pulled.id, {name}), (pinned, {name, pinned})):
        accepted = fresh.accept(sent, expected, name)
        assert (accepted.manifest_digest, set(accepted.references)) == (digest(content.manifest), references)
    assert fresh.resolve(pinned).id == fresh.resolve(name).id == pulled.id
    fresh.collect_garbage()
    assert saved(fresh, pinned, with_origins=True) == sent.read_bytes()
    forged = f"{pinned.partition('@')[0]}@sha256:{'0' * 64}"
    with pytest.raises(DigestMismatch, match="does not match its digest"):
        other_store(tmp_path / "lied-to").accept(sent, forged, name)


def test_missing_image_writes_nothing(store: ImageStore) -> None:
    """All names are resolved before the first byte is written."""
    built(store, "web:1", b"base")
    written = io.BytesIO()
    with pytest.raises(ImageNotFound):
        ArchiveWriter(store, written.write).save(["web:1", "web:2"])
    assert written.getvalue() == b""


def test_every_descriptor_has_the_size_of_its_blob(store: ImageStore) -> None:
    """OCI tools check it, also for a layer that two images share."""
    built(store, "web:1", b"base", b"one")
    built(store, "web:2", b"base", b"two")
    with tarfile.open(fileobj=io.BytesIO(saved(store, "web:1", "web:2"))) as archive:
        content = {item.name[-64:]: file.read() for item in archive if (file := archive.extractfile(item))}
    for listed in json.loads(content["index.json"])["manifests"]:
        for layer in json.loads(content[listed["digest"][-64:]])["layers"]:
            assert layer["size"] == len(content[layer["digest"][-64:]])


def test_a_built_layer_keeps_its_links_and_holes(store: ImageStore, tmp_path: Path) -> None:
    """The node that receives it has the same link text, and needs no space for the holes."""
    (tree := store.layers.stage() / "tree").mkdir()
    os.symlink("./a//b/", tree / "link")  # noqa: PTH211
    with (tree / "sparse").open("wb") as file:
        file.write(b"start")
        file.seek(16 << 20)
        file.write(b"middle")
        file.truncate(32 << 20)
    content = (tree / "sparse").read_bytes()
    layer = store.layers.adopt(tree, None)
    info = store.register(write_config(ConfigDocument(ImageConfig(), (layer.diff_id,), (), "")))
    other = other_store(tmp_path)
    other.load(io.BytesIO(saved(store, info.id)))
    received = other.layers.tree(layer.chain_id)
    assert os.readlink(received / "link") == "./a//b/"  # noqa: PTH115
    assert digests.of_bytes((received / "sparse").read_bytes()) == digests.of_bytes(content)
    assert (received / "sparse").stat().st_blocks * 512 < 4 << 20
