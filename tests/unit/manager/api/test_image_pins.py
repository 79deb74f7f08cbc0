"""A deploy pins each image to an identifier that every node can resolve."""

import asyncio
import io
import itertools
import json
from pathlib import Path
from typing import Any, cast

import pytest

from orch_images.digests import of_bytes
from orch_images.reference import parse
from orch_images.store import ImageStore
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.stacks.images import Pin, ResolvedImages, resolve_images
from orch_manager.state.image_sources import mark_unconfirmed
from orch_model.images.platforms import ImagePlatform
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import ImageInspectResult, ImageSummary, NodeCall, NodeCallResult
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER, Team
from orch_rpc.errors import FailedPrecondition
from support.images.archives import oci_layout

IMAGE_ID = f"sha256:{'a' * 64}"
INDEX, MANIFEST = f"r.example/web@sha256:{'1' * 64}", f"r.example/web@sha256:{'2' * 64}"


class Nodes:
    """Fake ready nodes, each of which returns one image for any name."""

    def __init__(self, *images: ImageSummary) -> None:
        self._images = images
        self.inspected: list[str] = []
        self.down: list[Node] = []
        self.teams: dict[str, Team] = {}

    def ready_nodes(self) -> list[Node]:
        roles = [NODE_ROLE_WORKER if each.unconfirmed else NODE_ROLE_MANAGER for each in self._images]
        return [Node(id=str(number), role=role) for number, role in enumerate(roles)]

    def unattached_nodes(self) -> list[Node]:
        return []

    def down_nodes(self) -> list[Node]:
        return self.down

    async def ask(self, _node_id: str, _call: NodeCall, **_options: float) -> NodeCallResult:
        result = NodeCallResult()
        result.image_resolve.pinned_reference = INDEX
        return result

    call_in_waves = NodeCallClient.call_in_waves

    async def call_all(self, nodes: list[Node], call: NodeCall) -> list[NodeResponse]:
        self.inspected.append(call.image_inspect.reference)
        return [
            NodeResponse(
                node_id=node.id,
                result=NodeCallResult(image_inspect=ImageInspectResult(image=self._images[int(node.id)])),
            )
            for node in nodes
        ]


def image(identifier: str, *names: str, created: int = 1) -> ImageSummary:
    return ImageSummary(id=identifier, references=names, created_at_unix_ms=created)


def found(*images: ImageSummary, name: str = "r.example/web:1") -> ResolvedImages:
    calls: Any = cast("NodeCallClient", Nodes(*images))
    return asyncio.run(resolve_images(calls, {name: ""}, what="cannot deploy", existing={}))


def test_architectures_share_an_index() -> None:
    """Different images from one index are pinned to that index without a warning."""
    facts = found(image("sha256:amd", INDEX, created=1), image("sha256:arm", INDEX, created=2))
    assert facts.pins == {"r.example/web:1": Pin(INDEX)}
    assert facts.warnings == []


def test_pin_prefers_index_then_manifest_then_id() -> None:
    """The preference holds whichever node has the digest and whichever responds first."""
    named, loaded = image("sha256:amd", "r.example/web:1", INDEX, MANIFEST), image("sha256:amd", "r.example/web:1")
    for images in ((named, loaded), (loaded, named)):
        assert found(*images).pins == {"r.example/web:1": Pin(INDEX)}
        assert found(*images).warnings == []


def test_differing_images_cause_a_warning() -> None:
    """The newest image is used, with a warning."""
    facts = found(image("sha256:old", created=1), image("sha256:new", created=2))
    assert facts.pins == {"r.example/web:1": Pin("sha256:new")}
    assert "differs between nodes" in facts.warnings[0]


def test_built_image_pins_architecture() -> None:
    """An image ID ties tasks to one architecture. What a node has pulled says nothing about the rest of a digest."""
    built, pulled = image("sha256:built"), image("sha256:pulled", INDEX)
    for item in (built, pulled):
        item.platform.architecture = "arm64"
    assert found(built).pins == {"r.example/web:1": Pin("sha256:built", (ImagePlatform("linux", "arm64"),))}
    assert found(pulled).pins == {"r.example/web:1": Pin(INDEX)}


def test_the_image_tagged_last_wins() -> None:
    """Neither the creation time, the id, nor an old tag of the same image on another node changes that."""
    rebuilt, copy, other = image("sha256:a"), image("sha256:a"), image("sha256:b", created=9)
    rebuilt.tagged_at_unix_ms, copy.tagged_at_unix_ms, other.tagged_at_unix_ms = 30, 10, 20
    for images in itertools.permutations((rebuilt, copy, other)):
        assert found(*images).pins == {"r.example/web:1": Pin("sha256:a")}


def test_worker_cannot_claim_a_name() -> None:
    """A trusted node and the registry both outrank it, unless a user chose that worker as the name's source."""

    def claim(*sources: str) -> ImageSummary:
        claimed = ImageSummary(id="sha256:claimed", tagged_at_unix_ms=1 << 60, created_at_unix_ms=1 << 60)
        mark_unconfirmed({}, Node(image_sources=sources), "r.example/web:1", claimed)
        return claimed

    assert found(claim("r*", "other"), image("sha256:a")).pins == {"r.example/web:1": Pin("sha256:a")}
    assert found(claim()).pins == {"r.example/web:1": Pin(INDEX)}
    assert found(claim("r.example/web"), image("sha256:a")).pins == {"r.example/web:1": Pin("sha256:claimed")}


def test_other_workers_are_asked_only_if_nobody_else_knows_the_image() -> None:
    """A deploy costs no call to each node. An ID needs only one node that has it."""
    workers = [ImageSummary(id=IMAGE_ID, unconfirmed=True)] * 100
    for images, name, waves in (
        ([image("sha256:a")], "web", 1),
        ([], "r.example/web:1", 0),
        ([], IMAGE_ID, 1),
        ([], MANIFEST, 3),
    ):
        nodes: Any = Nodes(*workers, *images)
        asyncio.run(resolve_images(nodes, {name: ""}, what="cannot deploy", existing={}))
        assert len(nodes.inspected) == waves, name


def test_a_digest_is_its_own_pin() -> None:
    """A team member can load an index that lists the image, and that stands for another image on other nodes."""
    assert found(image("sha256:a", INDEX, MANIFEST), name=MANIFEST).pins == {MANIFEST: Pin(MANIFEST)}


def test_a_short_hexadecimal_name_is_not_an_id() -> None:
    """Anyone who may build can give an image an ID that starts with a few chosen digits."""
    nodes: Any = Nodes(image("sha256:0123456789ab"), image("sha256:cafe"))
    names = dict.fromkeys(("0123456789ab", "cafe", "sha256:cafe", "web"), "")
    asyncio.run(resolve_images(nodes, names, what="cannot deploy", existing={}))
    assert nodes.inspected == ["sha256:0123456789ab", "cafe:latest", "sha256:cafe", "web"]


def test_an_image_that_is_never_pulled_is_pinned_by_what_all_nodes_have() -> None:
    """A node that received a tag from a peer does not know its registry digest."""
    nodes: Any = Nodes(image("sha256:a", INDEX), image("sha256:a"))
    facts = asyncio.run(resolve_images(nodes, {"r.example/web:1": "never"}, what="cannot deploy", existing={}))
    assert facts.pins == {"r.example/web:1": Pin("sha256:a")}


@pytest.mark.parametrize("name", [IMAGE_ID, IMAGE_ID[:19], IMAGE_ID[7:], IMAGE_ID[7:19]])
def test_an_id_is_its_own_pin(name: str) -> None:
    """An ID also reads as a name, which a team member can give to its own image or index, and a worker can claim."""
    index = f"{name.partition(':')[0]}@sha256:{'e' * 64}"
    assert found(image(IMAGE_ID, index), image("sha256:e", created=2), name=name).pins == {name: Pin(IMAGE_ID)}
    with pytest.raises(FailedPrecondition, match="cannot find image"):
        found(image("sha256:e"), image(f"{IMAGE_ID}e"), name=name)


def test_no_node_overrides_a_digest() -> None:
    """Neither a node's own image nor its answer from the registry replaces the digest in a name."""
    assert found(image("sha256:e"), name=MANIFEST).pins == {MANIFEST: Pin(MANIFEST)}
    assert found(ImageSummary(id="sha256:e", unconfirmed=True), name=MANIFEST).pins == {MANIFEST: Pin(MANIFEST)}


@pytest.mark.parametrize("claimed", ["", MANIFEST])
def test_a_worker_confirms_no_image_by_a_malformed_id(claimed: str) -> None:
    """It could otherwise leave a service without a pin, or keep it from being updated."""
    nodes: Any = Nodes(ImageSummary(id=claimed, unconfirmed=True))
    running = {"r.example/web:1": Pin(claimed)} if claimed else {}
    facts = asyncio.run(resolve_images(nodes, {"r.example/web:1": ""}, what="deploy", existing={}, running=running))
    assert facts.pins == {"r.example/web:1": Pin(INDEX)}


@pytest.mark.parametrize(
    ("name", "source", "is_warned"), [("web:1", "web", True), ("web:1", "other", False), (IMAGE_ID, "*", False)]
)
def test_a_source_that_is_down_causes_a_warning(name: str, source: str, *, is_warned: bool) -> None:
    """It may have a newer build under that name. An ID means the same image everywhere."""
    calls: Any = Nodes(image(IMAGE_ID))
    calls.down = [Node(image_sources=[source], description={"hostname": "builder"})]
    facts = asyncio.run(resolve_images(calls, {name: ""}, what="cannot deploy", existing={}))
    assert ["(builder)" in warning for warning in facts.warnings] == [True] * is_warned


def load_by_digest(store: ImageStore, *, nested: bool = False) -> str:
    """Loads an archive that names its image by digest, and returns that name."""
    (loaded,) = store.load(io.BytesIO(oci_layout([], "r.example/web@", nested=nested)))
    return loaded.references[0]


def inspected(store: ImageStore, name: str) -> ImageSummary:
    info = store.resolve(name)
    return ImageSummary(id=info.id, references=info.references, loaded_origins=store.loaded_origins(info))


@pytest.mark.parametrize("nested", [False, True])
def test_an_image_loaded_by_digest_is_pinned_by_id(tmp_path: Path, *, nested: bool) -> None:
    """No registry need have it, and the leader copies and saves only what is pinned by ID."""
    store = ImageStore(tmp_path, durable=False)
    name = load_by_digest(store, nested=nested)
    image_id = store.tag(name, "r.example/web:1").id
    for reference in (name, "r.example/web:1"):
        assert found(inspected(store, reference), name=reference).pins == {reference: Pin(image_id)}


def test_a_pulled_digest_stays_a_registrys(tmp_path: Path) -> None:
    """It does not matter whether the image is also loaded before or after the pull."""
    store = ImageStore(tmp_path, durable=False)
    name = load_by_digest(store)
    with store.ingesting():
        store.register(store.config_raw(store.resolve(name)), references=[parse(name)])
    load_by_digest(store)
    assert found(inspected(store, name), name=name).pins == {name: Pin(name)}


def test_a_node_cannot_pass_off_its_image_as_a_loaded_digest(tmp_path: Path) -> None:
    """The digest stays the pin, so every other node verifies it."""
    store = ImageStore(tmp_path, durable=False)
    name = load_by_digest(store)
    forged = inspected(store, name)
    forged.id = IMAGE_ID
    forged.loaded_origins.append(json.dumps({"config": {"digest": IMAGE_ID}}).encode())
    assert found(forged, name=name).pins == {name: Pin(name)}


def test_a_node_cannot_choose_among_the_images_of_an_index() -> None:
    """An index lists one for each platform. Whether another node has pulled or loaded its own, the digest stays."""
    ids = [IMAGE_ID, f"sha256:{'b' * 64}"]
    manifests = [json.dumps({"config": {"digest": each}}).encode() for each in ids]
    index = json.dumps({"manifests": [{"digest": of_bytes(raw)} for raw in manifests]}).encode()
    name = f"r.example/web@{of_bytes(index)}"
    chosen = ImageSummary(id=ids[1], loaded_origins=[index, *manifests], tagged_at_unix_ms=1)
    for origins in ([], chosen.loaded_origins):
        resolved = found(ImageSummary(id=ids[0], loaded_origins=origins), chosen, name=name)
        assert (resolved.pins, resolved.warnings) == ({name: Pin(name)}, [])
