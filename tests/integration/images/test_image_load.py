import gzip
import io
import json
import lzma
import os
import random
import signal
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest

from orch_images.errors import ArchiveRefused, DigestMismatch, ImageNotFound, LimitExceeded
from orch_images.export import ArchiveWriter
from orch_images.limits import UnpackLimits
from orch_images.store import ImageStore
from support.images.archives import config_of, directory_entry, docker_save, entry, oci_layout, tar

pytestmark = pytest.mark.needs("root")
BASE = tar(directory_entry("bin"), entry("bin/tool", b"tool", mode=0o755))
TOP = tar(entry("etc/conf", b"conf"), entry("bin/.wh.tool"))


class Pipe(io.RawIOBase):
    """A non-seekable stream, like an upload."""

    def __init__(self, raw: bytes) -> None:
        super().__init__()
        self._inner = io.BytesIO(raw)

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        return self._inner.read(min(size, 1000) if size >= 0 else size)


def assert_nothing_left(store: ImageStore) -> None:
    assert store.list() == ()
    assert list((store.root / "layers").iterdir()) == []
    assert list((store.root / "staging").iterdir()) == []
    assert list((store.root / "blobs" / "sha256").iterdir()) == []


@pytest.mark.parametrize("wrap", [bytes, gzip.compress, lzma.compress])
def test_docker_archives_load_from_streams_in_every_compression(store: ImageStore, wrap: object) -> None:
    """A `docker save` archive loads from a stream that cannot seek, plain or compressed."""
    assert callable(wrap)
    (info,) = store.load(Pipe(wrap(docker_save(([BASE, TOP], ["web:1", "me/web"])))))  # type: ignore[arg-type]
    assert info.references == ("me/web:latest", "web:1")
    assert info.size_bytes == 8
    top, base = store.lower_dirs(info)
    assert Path(top, "etc/conf").read_bytes() == b"conf"
    assert Path(base, "bin/tool").read_bytes() == b"tool"
    assert store.resolve("docker.io/library/web:1").id == info.id
    assert store.resolve(info.id[:19]).id == info.id


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("compress", [False, True])
def test_oci_layouts_load(store: ImageStore, *, nested: bool, compress: bool) -> None:
    """An OCI layout loads with or without compressed layers. This machine's platform is chosen from an index."""
    raw = oci_layout([BASE, TOP], "host:5000/app:2", nested=nested, compress=compress, platforms=("s390x", "riscv64"))
    (info,) = store.load(io.BytesIO(raw))
    assert info.references == ("host:5000/app:2",)
    assert store.resolve(f"host:5000/app@{info.manifest_digest}").id == info.id
    assert len(store.lower_dirs(info)) == 2


def test_archive_of_several_images_shares_their_layers(store: ImageStore) -> None:
    """Images of one archive are all loaded, and a layer they have in common is unpacked once."""
    item, two = store.load(io.BytesIO(docker_save(([BASE], ["one"]), ([BASE, TOP], ["two"]))))
    assert [info.references for info in store.list()] == [("one:latest",), ("two:latest",)]
    assert len(list((store.root / "layers").iterdir())) == 2
    assert store.unique_bytes() == {item.id: 0, two.id: 4}
    assert (store.resolve(item.id).size_bytes, store.resolve(two.id).size_bytes) == (4, 8)


def test_loading_again_changes_nothing(store: ImageStore) -> None:
    """Loading the same archive twice results in one image."""
    raw = docker_save(([BASE], ["web"]))
    assert store.load(io.BytesIO(raw)) == store.load(io.BytesIO(raw))
    assert len(store.list()) == 1


def test_corrupt_layer_is_rejected(store: ImageStore) -> None:
    """A layer that does not match its digest is rejected, and nothing of the image is kept."""
    with pytest.raises(DigestMismatch):
        store.load(io.BytesIO(oci_layout([BASE, TOP], "web:1", compress=False, corrupt=True)))
    store.collect_garbage()
    assert_nothing_left(store)


@pytest.mark.parametrize("as_docker", [False, True])
def test_blob_must_match_its_name(store: ImageStore, *, as_docker: bool) -> None:
    """A manifest, config or layer under blobs/sha256 must match the digest in its name."""
    whole = io.BytesIO()
    layers = [tar(entry("a", b"a")), tar(entry("b", b"b" * 2000))]
    store.load(io.BytesIO(oci_layout(layers, "docker.io/library/web:1")))
    ArchiveWriter(store, whole.write).save(["web:1"])
    with tarfile.open(fileobj=io.BytesIO(whole.getvalue() if as_docker else oci_layout(layers, "x/web:1"))) as archive:
        members = {info.name: archive.extractfile(info).read() for info in archive}  # type: ignore[union-attr]
    promising = [name for name in members if name.startswith("blobs/")]
    assert len(promising) == 4
    for number, name in enumerate(promising):
        raw = members[name]
        if as_docker and b"layers" in raw:
            continue  # the other format's manifest, which is never read
        changed = {**members, name: bytes([raw[0] ^ 1]) + raw[1:]}
        fresh = ImageStore(store.root / f"fresh{number}", durable=False)
        with pytest.raises(ArchiveRefused):
            fresh.load(io.BytesIO(tar(*(entry(*item) for item in changed.items()))))
        assert fresh.list() == ()


def test_layer_must_match_its_diff_id(store: ImageStore) -> None:
    """A `docker save` archive is rejected if a layer does not match the config's diff ID."""
    with pytest.raises(DigestMismatch):
        store.load(io.BytesIO(docker_save(([TOP], ["web"]), config=config_of([BASE]))))
    store.collect_garbage()
    assert_nothing_left(store)


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"no archive at all" * 100,
        tar(entry("readme", b"x")),
        tar(entry("manifest.json", b"{}")),
        tar(entry("manifest.json", b"[]")),
        tar(entry("manifest.json", b"\xff")),
        tar(entry("manifest.json", b"[" * 100_000)),
        tar(entry("manifest.json", json.dumps([{"Config": "x", "Layers": []}]).encode())),
        tar(entry("manifest.json", json.dumps([{"Config": "../../etc/passwd", "Layers": []}]).encode())),
        tar(entry("manifest.json", json.dumps([{"Config": 3}]).encode())),
        tar(entry("index.json", json.dumps({"manifests": [{"digest": "sha256:../../x"}]}).encode())),
        tar(entry("index.json", b'{"manifests":[]}')),
        docker_save(([BASE], ["Not A Name"])),
        docker_save(([BASE], ["web"]), config=config_of([BASE, TOP])),
        docker_save(([BASE], ["web"]), config=config_of([BASE]).replace(b'"linux"', b'"windows"')),
        docker_save(([BASE], ["web"]), config=config_of([BASE], Env="A=1")),
        docker_save(([tar(entry("x", b"y"), entry("x/y"))], ["web"])),
        docker_save(([BASE], ["web"]))[:3000],
        gzip.compress(docker_save(([BASE], ["web"])))[:200],
    ],
)
def test_invalid_archive_leaves_nothing(store: ImageStore, raw: bytes) -> None:
    """A malformed or hostile archive causes one clear error and leaves no files."""
    with pytest.raises(ArchiveRefused):
        store.load(io.BytesIO(raw))
    store.collect_garbage()
    assert_nothing_left(store)


def test_compression_bomb_is_stopped(tmp_path: Path) -> None:
    """Unpacking stops as soon as a layer exceeds the limit."""
    store = ImageStore(tmp_path / "images", durable=False, unpack_limits=UnpackLimits(unpacked_bytes=4 * 2**20))
    bomb = tar(entry("zeros", bytes(32 * 2**20)))
    with pytest.raises(LimitExceeded, match="unpacks to more than 4194304 bytes"):
        store.load(io.BytesIO(oci_layout([bomb], "bomb:1")))
    store.collect_garbage()
    assert_nothing_left(store)


LOADER = """
import pathlib, sys
from orch_images.export import ArchiveWriter
from orch_images.store import ImageStore
store = ImageStore(pathlib.Path(sys.argv[1]), durable=False)
print("ready", flush=True)
store.load(pathlib.Path(sys.argv[2]))
print("loaded", flush=True)
"""


@pytest.mark.slow
def test_killed_load_leaves_no_partial_layer(tmp_path: Path) -> None:
    """After SIGKILL at any point, the store has only complete images and no leftovers, and loading works."""
    layers = [tar(*(entry(f"d{n}/f{k}", os.urandom(500)) for k in range(300))) for n in range(3)]
    archive = tmp_path / "archive.tar"
    archive.write_bytes(docker_save((layers, ["web:1"])))
    root = tmp_path / "images"
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    killed_midway = 0
    for kills in range(100):
        if kills >= 8 and killed_midway:
            break
        process = subprocess.Popen(
            [sys.executable, "-c", LOADER, str(root), str(archive)], stdout=subprocess.PIPE, text=True
        )
        with process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            time.sleep(rng.uniform(0, 0.08))
            process.send_signal(signal.SIGKILL)
            killed_midway += process.stdout.read() == ""
        store = ImageStore(root, durable=False)
        assert list((root / "staging").iterdir()) == [], f"seed {seed}"
        for info in store.list():
            assert [len(list(Path(lower).rglob("f*"))) for lower in store.lower_dirs(info)] == [300] * 3, f"seed {seed}"
            store.remove(info.id, in_use=(), force=True)
        assert list((root / "layers").iterdir()) == [], f"seed {seed}"
    assert killed_midway > 0, f"seed {seed}: the loader was never caught at work"
    assert store.load(archive)[0].references == ("web:1",)


@pytest.mark.slow
def test_concurrent_loads(tmp_path: Path) -> None:
    """Processes that load the same archive concurrently all succeed and create one image."""
    archive = tmp_path / "archive.tar"
    archive.write_bytes(docker_save(([BASE, TOP], ["web:1"])))
    command = [sys.executable, "-c", LOADER, str(tmp_path / "images"), str(archive)]
    processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for _ in range(4)]
    assert [process.wait(timeout=50) for process in processes] == [0, 0, 0, 0]
    store = ImageStore(tmp_path / "images", durable=False)
    assert len(store.list()) == 1
    assert len(store.lower_dirs(store.list()[0])) == 2


def test_missing_image_error_has_suggestions(store: ImageStore) -> None:
    """The error suggests similar names and ways to get the image."""
    store.load(io.BytesIO(docker_save(([BASE], ["hello-web:1"]))))
    with pytest.raises(ImageNotFound, match=r"did you mean hello-web:1.*orch image load"):
        store.resolve("hello-wbe:1")
    with pytest.raises(ImageNotFound):
        store.resolve("../../etc/passwd")
