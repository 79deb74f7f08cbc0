"""Image garbage collection: when it runs, what it removes first and what it keeps."""

import asyncio
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any, cast

import grpc
import pytest

from orch_agent.errors import HelperTimedOut
from orch_agent.image_jobs import gc
from orch_agent.image_jobs.gc import (
    MIN_AGE_S,
    CollectionRefused,
    CollectionResult,
    FileSystemUsage,
    ImageGarbageCollector,
    Watermarks,
)
from orch_images import digests, reference
from orch_images.model import ConfigDocument, ImageConfig, write_config
from orch_images.step_cache import CachedStep
from orch_images.store import ImageStore
from orch_model.builds.order import base_label
from orch_proto.dispatcher_pb2 import WantedImagesRequest, WantedImagesResponse
from support.agent.samples import NOW_S, make_image
from support.polling import until

MARKS = Watermarks(85, 80)


class GcHarness:
    """A store of 100-byte images on a 1,000-byte disk, and a manager that needs some of them."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = ImageStore(directory / "images", durable=False)
        self.in_use: set[str] = set()
        self.wanted: set[str] = set()
        self.asked: list[WantedImagesRequest] = []
        self.manager: object | None = object()
        self.other_bytes = 0
        harness = self

        class Stub:
            def __init__(self, _channel: object) -> None:
                return

            async def WantedImages(self, request: WantedImagesRequest, **_: Any) -> WantedImagesResponse:  # noqa: N802
                harness.asked.append(request)
                return WantedImagesResponse(ids=[image.id for image in request.images if image.id in harness.wanted])

        monkeypatch.setattr(gc.dispatcher_pb2_grpc, "RelayStub", Stub)
        self.collection = ImageGarbageCollector(
            "node", self.store, lambda: self.in_use, lambda: cast("grpc.aio.Channel | None", self.manager),
            marks=MARKS, disk_use=self.use, now_s=lambda: NOW_S,
        )  # fmt: skip

    def use(self, _path: Path) -> FileSystemUsage:
        chains = self.store.layers.chain_ids(100)
        layers = sum(layer.size_bytes for chain in chains if (layer := self.store.layers.get(chain)))
        return FileSystemUsage(self.other_bytes + layers, 1000)

    def add(self, name: str, letter: str, used_s: float) -> str:
        return make_image(self.store, name, letter.encode() * 100, used_s=used_s)

    def there(self) -> set[str]:
        return {image.id for image in self.store.list()}

    def check(self) -> CollectionResult | None:
        return asyncio.run(self.collection.check())

    def prune(self, *, named: bool) -> CollectionResult:
        return asyncio.run(self.collection.prune(named=named))


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> GcHarness:
    """An empty store."""
    return GcHarness(tmp_path, monkeypatch)


def test_nothing_is_removed_below_the_high_mark(harness: GcHarness) -> None:
    """Usage of exactly 85% does not exceed the high-water mark."""
    harness.add("old:1", "a", 1e6)
    harness.other_bytes = 750
    assert harness.check() is None
    assert len(harness.there()) == 1
    assert harness.asked == []


def test_removal_order(harness: GcHarness) -> None:
    """Untagged images go first, then the build cache, then the least recently used images, down to the low mark."""
    unnamed = harness.add("", "a", 5_000)
    oldest = harness.add("oldest:1", "b", 9_000)
    newer = harness.add("newer:1", "c", 4_000)
    harness.store.steps.put("0" * 64, CachedStep(harness.store.resolve("newer:1").chain_ids[0], "", ""), 1)
    harness.other_bytes = 600
    collected = harness.check()
    assert collected is not None
    assert (collected.deleted, collected.freed_bytes) == ((unnamed,), 100), "from 900 to 800, the low mark"
    assert len(list(harness.store.steps.records())) == 1
    harness.other_bytes = 700
    collected = harness.check()
    assert collected is not None
    assert (collected.deleted, collected.untagged) == ((oldest,), ("oldest:1",))
    assert list(harness.store.steps.records()) == [], "the cache is removed before tagged images"
    assert harness.there() == {newer}
    assert harness.collection.freed_bytes == 200


def test_the_bases_of_a_needed_image_are_kept(harness: GcHarness) -> None:
    """Every deploy builds, so it needs them. That includes a base in no registry that only a build stage uses."""
    tools, unrelated = harness.add("tools:1", "a", 1e6), harness.add("unrelated:1", "b", 1e6)
    pulled = harness.add(f"base@sha256:{'1' * 64}", "c", 1e6)
    config = ImageConfig(architecture="amd64", labels={base_label("shop_web", "tools:1"): tools})
    document = ConfigDocument(config, harness.store.resolve(pulled).diff_ids, (), "")
    with harness.store.ingesting():
        built = harness.store.register(write_config(document), references=[reference.parse("shop_web")]).id
    harness.in_use = {built}
    assert harness.prune(named=True).deleted == (unrelated,)
    harness.in_use = set()
    assert set(harness.prune(named=True).deleted) == {tools, pulled, built}


def test_used_needed_and_recent_images_are_kept(harness: GcHarness) -> None:
    """Images that are running, recent or needed by a service or its rollback are kept, however full the disk is."""
    runs, desired, young = (
        harness.add("runs:1", "a", 1e6),
        harness.add("", "b", 1e6),
        harness.add("young:1", "c", MIN_AGE_S / 2),
    )
    gone = harness.add("gone:1", "d", 1e6)
    harness.in_use, harness.wanted, harness.other_bytes = {runs}, {desired}, 2000
    collected = harness.check()
    assert collected is not None
    assert collected.deleted == (gone,)
    assert harness.there() == {runs, desired, young}
    assert {image.id for request in harness.asked for image in request.images} == {desired, gone}


def test_nothing_is_removed_without_a_manager(harness: GcHarness) -> None:
    """Only a manager knows which images a rollback would need."""
    harness.add("old:1", "a", 1e6)
    harness.other_bytes, harness.manager = 2000, None
    with pytest.raises(CollectionRefused, match="no manager is available"):
        harness.check()
    assert len(harness.there()) == 1


def test_task_started_during_collection_keeps_its_image(harness: GcHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """An image that comes into use after the manager's response is skipped."""
    image = harness.add("old:1", "a", 1e6)
    harness.other_bytes = 2000
    real = harness.collection._needed_ids

    async def use_after_query(candidates: Any) -> set[str]:
        response = await real(candidates)
        harness.store.mark_used(image)
        blob = harness.store.root / "blobs" / "sha256" / digests.hex_of(image)
        os.utime(blob, (NOW_S, NOW_S))
        return response

    monkeypatch.setattr(harness.collection, "_needed_ids", use_after_query)
    collected = harness.check()
    assert collected is not None
    assert collected.deleted == ()
    assert harness.there() == {image}


def test_manual_prune(harness: GcHarness) -> None:
    """Pruning removes untagged images, and with --all also tagged ones and the build cache, but never needed ones."""
    unnamed, named, desired = harness.add("", "a", 1), harness.add("named:1", "b", 1), harness.add("wanted:1", "c", 1)
    harness.wanted = {desired}
    harness.store.steps.put("0" * 64, CachedStep(harness.store.resolve("named:1").chain_ids[0], "", ""), 1)
    assert harness.prune(named=False).deleted == (unnamed,)
    assert len(list(harness.store.steps.records())) == 1
    pruned = harness.prune(named=True)
    assert (pruned.deleted, pruned.freed_bytes) == ((named,), 100)
    assert harness.there() == {desired}


def test_water_marks_are_parsed() -> None:
    """The option takes two percentages, highest first, or "off"."""
    assert Watermarks.read("85,80") == Watermarks(85, 80)
    assert Watermarks.read("off") is None
    wrong: Collection[str] = ("", "85", "80,85", "85,85", "101,80", "85,0", "a,b", "85,80,75", "-85,80")
    for text in wrong:
        with pytest.raises(ValueError, match="percentage"):
            Watermarks.read(text)


def test_disk_usage_matches_df(tmp_path: Path) -> None:
    """As in df, the space reserved for root counts as neither used nor available."""
    use = FileSystemUsage.measure(tmp_path)
    assert 0 < use.used_bytes < use.size_bytes
    assert FileSystemUsage(900, 1000).above(85) == 50
    assert FileSystemUsage(800, 1000).above(85) == -50


def test_images_are_collected_although_the_build_cache_cannot_be_trimmed(
    harness: GcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A build cache whose measurement always fails must not let the disk fill up with unused images."""

    async def trim() -> None:
        raise HelperTimedOut("the helper was stopped at its deadline")

    async def scenario() -> None:
        running = asyncio.create_task(harness.collection.run())
        try:
            await until(lambda: not harness.there())
        finally:
            running.cancel()

    monkeypatch.setattr(gc, "CHECK_PERIOD_S", 0.01)
    monkeypatch.setattr(harness.collection, "trim", trim)
    harness.add("unused:1", "a", used_s=2 * MIN_AGE_S)
    harness.other_bytes = 900
    asyncio.run(scenario())
