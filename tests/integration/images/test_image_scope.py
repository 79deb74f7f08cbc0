"""What a team member or a hostile archive can put into the image store."""

import gzip
import io
import json
import lzma
import os
from collections.abc import Callable
from compression import zstd
from contextlib import suppress
from pathlib import Path

import pytest

from orch_images.digests import chain_ids, of_bytes
from orch_images.errors import ArchiveRefused, ImageError, ImageNotFound, LimitExceeded, NotPermitted
from orch_images.limits import UnpackLimits
from orch_images.reference import parse
from orch_images.registry.pull import name_to_pull, pull
from orch_images.selection import select
from orch_images.store import ImageStore
from orch_images.tar import compression
from orch_model.access.image_scope import ImageScope
from orch_model.images.shipped import shipped_subpath
from support.images.archives import config_of, directory_entry, docker_save, entry, oci_layout, tar
from support.images.registries import FaultyRegistry, image

pytestmark = pytest.mark.needs("root")


def test_only_stack_names_are_in_scope() -> None:
    """The scope excludes digests, other users' names, and registry names that merely start with the prefix."""
    scope = ImageScope("red", ("red_used",))
    for name in ("red_web", "red-2_web:1", "docker.io/library/red_web:1"):
        assert scope.refusal(name) is None
    foreign = ("redis", "redis:a_b", "red_hat/ubi", "red.example/a_b", "a_b", "index.docker.io/library/red_used:2")
    for name in (*foreign, f"red_web@sha256:{'0' * 64}"):
        assert scope.refusal(name), name


def test_layer_holds_only_what_its_digest_covers(tmp_path: Path) -> None:
    """A team member cannot plant a world-writable root directory under the digest of somebody else's layer."""
    layers = ImageStore(tmp_path, durable=False, scope=ImageScope("shop")).layers
    tree = layers.stage() / "diff"
    (tree / "folder").mkdir(parents=True)
    tree.chmod(0o777)
    assert layers.tree(layers.adopt(tree, None).chain_id).stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("compress", [gzip.compress, lzma.compress, zstd.compress])
def test_compression_bomb_is_stopped(compress: Callable[[bytes], bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the allowance, the limit applies to the compression ratio."""
    monkeypatch.setattr(compression, "EXPANSION_MARGIN_BYTES", 1024)

    def round_trip(data: bytes) -> bytes:
        source = compression.open_decompressed(io.BytesIO(compress(data)))[1]
        return b"".join(iter(lambda: source.read(65536), b""))

    assert round_trip(ordinary := os.urandom(100_000)) == ordinary
    with pytest.raises(LimitExceeded, match="compression bomb"):
        round_trip(bytes(1 << 20))


def test_limited_pull_moves_no_tag(store: ImageStore) -> None:
    """The image arrives under its digest, and the tag keeps the image that an admin gave it."""
    limited = ImageStore(store.root, durable=False, scope=ImageScope("shop"))
    with FaultyRegistry() as registry:
        name = f"{registry.host}/web:1"
        original = store.import_rootfs(io.BytesIO(tar(entry("a", b"admin"))), name)
        registry.put("1", image([tar(entry("a", b"other"))]))
        assert pull(limited, name_to_pull(limited, name, None), lambda _text: None).id != original.id
    assert store.resolve(name).id == original.id


def test_tag_cannot_shadow_an_id(store: ImageStore) -> None:
    """`sha256:HEX` is also a valid tag, but a task that is pinned to it gets the image with that ID."""
    pinned = store.import_rootfs(io.BytesIO(tar(entry("a", b"pinned"))), None)
    store.import_rootfs(io.BytesIO(tar(entry("a", b"other"))), pinned.id)
    assert store.resolve(pinned.id).id == pinned.id


def test_layers_count_towards_the_image_limit(store: ImageStore) -> None:
    """Layers that are each small enough are rejected when their sum is not."""
    raw, limits = tar(entry("a", bytes(100_000))), UnpackLimits(image_bytes=150_000)
    first, second = chain_ids((of_bytes(raw), of_bytes(raw)))
    store.layers.unpack(io.BytesIO(raw), diff_id=first, chain_id=first, limits=limits)
    with pytest.raises(LimitExceeded):
        store.layers.unpack(io.BytesIO(raw), diff_id=first, chain_id=second, parents=[first], limits=limits)


def test_a_layer_is_unpacked_only_above_its_real_parents(store: ImageStore) -> None:
    """An image that gives a chain ID as its first layer cannot store a later layer of others without its base."""
    layers = [tar(directory_entry("private", mode=0o700)), tar(entry("other")), tar(entry("private/key"))]
    chains = store.load(io.BytesIO(docker_save((layers[:2], ["bank_base"]))))[0].chain_ids
    alias = json.dumps({"rootfs": {"diff_ids": [chains[1], of_bytes(layers[2])]}}).encode()
    with suppress(ArchiveRefused):
        store.load(io.BytesIO(docker_save((layers[1:], ["shop_alias"]), config=alias)))
    (victim,) = store.load(io.BytesIO(docker_save((layers, ["bank_web"]))))
    assert Path(store.lower_dirs(victim)[0], "private").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    "settings",
    [
        {"Labels": dict.fromkeys(map(str, range(1001)), "")},
        {"Volumes": {f"/{number}": {} for number in range(251)}},
        {"Cmd": ["x" * (4 << 20)]},
    ],
    ids=["labels", "volumes", "size"],
)
def test_configuration_is_limited(store: ImageStore, settings: dict[str, object]) -> None:
    """No pull, load or build stores an image that would break the node's list of images or flood it with volumes."""
    with pytest.raises(LimitExceeded, match="the image has"):
        store.register(config_of([], **settings))


@pytest.mark.parametrize("repository", ["web", "web:1"])
def test_no_image_takes_the_digest_of_another(store: ImageStore, repository: str) -> None:
    """A service that is pinned to a digest would run that image instead of pulling the real one."""
    layer = tar(entry("a", b"forged"))
    name = f"{repository}@sha256:{'0' * 64}"
    for archive in (docker_save(([layer], [name])), oci_layout([layer], name), oci_layout([layer], name, nested=True)):
        with pytest.raises(ImageError, match="digest"):
            store.load(io.BytesIO(archive))
    with pytest.raises(ImageError, match="digest"):
        store.import_rootfs(io.BytesIO(layer), name)
    assert not store.list()
    (loaded,) = store.load(io.BytesIO(oci_layout([layer], "other:1")))
    genuine = f"{repository}@{loaded.manifest_digest}"
    store.load(io.BytesIO(oci_layout([layer], genuine)))
    assert store.resolve(genuine).id == loaded.id


def test_an_id_is_no_digest(store: ImageStore) -> None:
    """A registry's index also reads as the config of an empty image, whose ID is then the index's digest."""
    empty = store.register(b'{"schemaVersion": 2, "manifests": []}', references=[parse("web:other")])
    with pytest.raises(ImageNotFound):
        store.resolve(f"web@{empty.id}")


def test_a_team_cannot_read_shipped_content(store: ImageStore) -> None:
    """Not even through an image of its own that lists the layer, whose digest every user can look up."""
    content = tar(entry(f"{shipped_subpath('blog')}/key", b"private"))
    shipped = store.import_rootfs(io.BytesIO(content), "blog_shipped-conf:1", platform="linux/s390x")
    assert select(store, shipped.id) == shipped, "it suits every platform"
    limited = ImageStore(store.root, durable=False, scope=ImageScope("shop"))
    config = json.loads(config_of([])) | {"rootfs": {"type": "layers", "diff_ids": shipped.chain_ids}}
    (forged,) = limited.load(io.BytesIO(docker_save(([tar()], ["shop_x:1"]), config=json.dumps(config).encode())))
    for each in (shipped, forged):
        assert store.shipped_for(each) == "blog"
        with pytest.raises(NotPermitted, match="only the services of that stack"):
            limited.lower_dirs(each)
        with pytest.raises(NotPermitted):
            limited.layers.write(each.chain_ids[0], bytearray().extend)
