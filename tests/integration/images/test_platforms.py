"""Pull, load and tasks get the right image of a multi-platform index."""

import io
import json
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from orch_images import files, host_platform
from orch_images.errors import ArchiveRefused, ImageNotFound
from orch_images.export import ArchiveWriter
from orch_images.model import ImageInfo
from orch_images.registry.pull import describe, pull
from orch_images.registry.settings import Settings
from orch_images.selection import offered_platforms, select
from orch_images.store import ImageStore
from orch_model.images.platforms import ImagePlatform, can_run
from support.images.archives import OCI_INDEX, OCI_MANIFEST, config_of, digest, entry, tar
from support.images.registries import FaultyRegistry, image

pytestmark = [pytest.mark.needs("root"), pytest.mark.slow]
V2_FLAGS = "flags : cx16 lahf_lm popcnt pni sse4_1 sse4_2 ssse3 avx avx512f"


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyRegistry]:
    """A registry, seen from a node whose CPU supports amd64/v2."""
    monkeypatch.setattr(host_platform, "host_platform", lambda: host_platform.detect("x86_64", V2_FLAGS))
    with FaultyRegistry() as running:
        yield running


def publish(registry: FaultyRegistry, tree: str | list[Any]) -> dict[str, Any]:
    """Publishes an image for a platform, or an index for a list, under the tag 1. Returns its descriptor."""
    if isinstance(tree, list):
        raw = json.dumps({"schemaVersion": 2, "manifests": [publish(registry, item) for item in tree]}).encode()
        registry.manifests["1"] = registry.manifests[digest(raw)] = (raw, OCI_INDEX)
        return {"mediaType": OCI_INDEX, "digest": digest(raw), "size": len(raw)}
    architecture, _, variant = tree.partition("/")
    platform = {"os": "linux", "architecture": architecture, "variant": variant}
    layers = [tar(entry("platform", tree.encode()))]
    content = image(layers, config=json.dumps(json.loads(config_of(layers)) | platform).encode())
    return {
        "mediaType": OCI_MANIFEST,
        "digest": registry.put("1", content),
        "size": len(content.manifest),
        "platform": platform,
    }


def pulled(store: ImageStore, registry: FaultyRegistry, platform: str = "") -> ImageInfo:
    return pull(store, f"{registry.host}/app:1", lambda _text: None, Settings(), platform=platform)


@pytest.mark.parametrize(
    ("tree", "best"),
    [
        (["386", "amd64/v3", "amd64", "amd64/v2"], "amd64/v2"),
        (["amd64/v4", "386", "amd64/v1"], "amd64"),
        (["unknown", "arm64", "i386"], "386"),
        (["386", ["arm64"], ["386"], [[[["x86_64"]]]]], "amd64"),
        ("386", "386"),
    ],
)
def test_best_supported_image_is_taken(
    store: ImageStore, registry: FaultyRegistry, tree: str | list[Any], best: str
) -> None:
    """Order and nesting do not matter. Pull, load and the later lookup agree."""
    top = publish(registry, tree)
    info = pulled(store, registry)
    assert str(info.config.platform) == f"linux/{best}"
    assert select(store, f"{registry.host}/app@{top['digest']}", best_only=True) == info
    blobs = {*registry.blobs.values(), *(raw for raw, _ in registry.manifests.values())}
    members = [entry(f"blobs/sha256/{digest(raw)[7:]}", raw) for raw in blobs]
    layout = tar(entry("index.json", json.dumps({"manifests": [top]}).encode()), *members)
    assert [item.id for item in store.load(io.BytesIO(layout))] == [info.id]


@pytest.mark.parametrize(
    ("tree", "offered"),
    [
        (["amd64", "arm/v6"], ["linux/amd64", "linux/arm/v6"]),
        (["riscv64", ["amd64"]], ["linux/riscv64", "linux"]),
        ("amd64/v3", ["linux/amd64"]),
    ],
)
def test_a_node_and_the_registry_agree_on_the_platforms_of_a_digest(
    store: ImageStore, registry: FaultyRegistry, tree: str | list[Any], offered: list[str]
) -> None:
    """They include those that the node has not pulled, and never exclude a node that would accept the image."""
    pin = f"{registry.host}/app@{publish(registry, tree)['digest']}"
    assert [str(each) for each in describe(pin)[1]] == offered
    info = pulled(store, registry)
    assert [str(each) for each in offered_platforms(store, pin, info)] == offered
    assert [str(each) for each in offered_platforms(store, info.id, info)] == ["linux/amd64"]


def test_a_known_digest_is_described_with_one_request(registry: FaultyRegistry) -> None:
    """That is what it takes to resolve the tag."""
    known = publish(registry, "amd64")["digest"]
    assert describe(f"{registry.host}/app:1", known_digest=known)[0].digest == known
    assert [path for path, _ in registry.seen] == ["/v2/app/manifests/1"]


def test_a_tag_resolves_although_its_config_is_out_of_reach(registry: FaultyRegistry) -> None:
    """The platform then stays unknown."""
    published = publish(registry, "amd64")["digest"]
    registry.blobs_at = "127.0.0.1:1"
    found, platforms = describe(f"{registry.host}/app:1")
    assert (found.digest, platforms) == (published, [])


def test_requested_platform(store: ImageStore, registry: FaultyRegistry) -> None:
    """A request falls back to older variants, never to another architecture."""
    publish(registry, ["386", "arm/v5", "arm/v6", "arm/v8"])
    assert str(pulled(store, registry, "linux/arm").config.platform) == "linux/arm/v6"
    with pytest.raises(ArchiveRefused, match=r"is for linux/386, .*not for linux/amd64"):
        pulled(store, registry, "linux/amd64")


def test_platforms_of_one_name_coexist(store: ImageStore, registry: FaultyRegistry, tmp_path: Path) -> None:
    """A pull for one platform does not change what another gets, and a peer can verify either image."""
    pin = f"{registry.host}/app@{publish(registry, [['amd64', '386']])['digest']}"
    narrow = pulled(store, registry, "linux/386")
    with pytest.raises(ImageNotFound):
        select(store, pin, best_only=True)
    with (tmp_path / "archive").open("wb") as archive:
        ArchiveWriter(store, archive.write, with_origins=True).save([pin])
    peer = ImageStore(tmp_path / "peer", durable=False)
    peer.accept(tmp_path / "archive", pin, pin)
    assert select(peer, pin, "linux/386").id == narrow.id
    wide = pulled(store, registry)
    for name in (pin, f"{registry.host}/app:1"):
        assert (select(store, name).id, select(store, name, "linux/386").id) == (wide.id, narrow.id)


@pytest.mark.parametrize("config_type", ["application/octet-stream", "application/json", "text/html", ""])
def test_generic_media_types(store: ImageStore, registry: FaultyRegistry, config_type: str) -> None:
    """Old images and static file servers do not name their media types."""
    manifest = json.loads(registry.manifests[publish(registry, "amd64")["digest"]][0])
    del manifest["mediaType"]
    manifest["config"]["mediaType"] = config_type
    manifest["layers"][0]["mediaType"] = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip"
    registry.manifests["1"] = (json.dumps(manifest).encode(), "text/plain; charset=utf-8")
    assert pulled(store, registry).id == manifest["config"]["digest"]


def test_32_bit_images_run_on_their_64_bit_architecture() -> None:
    """The reverse does not hold, and neither does a mix of families."""
    assert [can_run("x86_64", name) for name in ("amd64", "i386", "arm", "")] == [True, True, False, True]
    assert not can_run("386", "amd64")
    assert ImagePlatform.parse("linux/arm/7") in host_platform.detect("aarch64", "").runnable()


def test_an_index_never_replaces_an_image_id(store: ImageStore, registry: FaultyRegistry) -> None:
    """An ID also reads as a tag of the repository sha256.

    A team member can load an index there that lists the image.
    """
    top = publish(registry, ["amd64", "386"])
    other, pinned = pulled(store, registry), pulled(store, registry, "linux/386")
    top["annotations"] = {"io.containerd.image.name": f"sha256@{top['digest']}"}
    blobs = {*registry.blobs.values(), *(raw for raw, _ in registry.manifests.values())}
    members = [entry(f"blobs/sha256/{digest(raw)[7:]}", raw) for raw in blobs if digest(raw) != other.id]
    (loaded,) = store.load(io.BytesIO(tar(entry("index.json", json.dumps({"manifests": [top]}).encode()), *members)))
    assert (loaded.id, f"sha256@{top['digest']}" in loaded.references) == (pinned.id, True)
    assert select(store, pinned.id).id == pinned.id


@pytest.mark.parametrize("by_digest", [False, True])
def test_a_peer_adds_no_index_to_a_name(
    store: ImageStore, registry: FaultyRegistry, tmp_path: Path, *, by_digest: bool
) -> None:
    """Anyone can write an index that lists an image next to their own. The next deploy would pin it."""
    publish(registry, ["amd64", "386"])
    sent = pulled(store, registry, "linux/386")
    with (tmp_path / "archive").open("wb") as archive:
        ArchiveWriter(store, archive.write, with_origins=True).save([sent.id])
    name = f"victim@{sent.manifest_digest}" if by_digest else "victim:1"
    peer = ImageStore(tmp_path / "peer", durable=False)
    assert peer.accept(tmp_path / "archive", name if by_digest else sent.id, name).references == (name,)


@pytest.mark.parametrize("keep", ["manifest.json", "index.json"])
def test_a_pulled_image_stays_usable_after_it_is_loaded(store: ImageStore, registry: FaultyRegistry, keep: str) -> None:
    """An archive of the same image has no manifest or another one. The index still leads to the image."""
    pin = f"{registry.host}/app@{publish(registry, ['amd64', '386'])['digest']}"
    info, saved = pulled(store, registry), io.BytesIO()
    ArchiveWriter(store, saved.write).save([info.id])
    with tarfile.open(fileobj=io.BytesIO(saved.getvalue())) as archive:
        names = [name for name in archive.getnames() if name == keep or name.startswith("blobs/")]
        store.load(
            io.BytesIO(tar(*(entry(name, file.read()) for name in names if (file := archive.extractfile(name)))))
        )
    assert select(store, pin, best_only=True).id == info.id


def test_a_pull_does_not_wait_for_another_download(store: ImageStore, registry: FaultyRegistry) -> None:
    """The other pull may in turn need a blob that this one holds. Its file is left alone."""
    manifest = json.loads(registry.manifests[publish(registry, "amd64")["digest"]][0])
    (store.root / "downloads").mkdir()
    part = store.root / "downloads" / f"{manifest['layers'][0]['digest'][7:]}.part"
    with files.locked(part):
        assert pulled(store, registry).id == manifest["config"]["digest"]
    assert list(part.parent.iterdir()) == [part]
