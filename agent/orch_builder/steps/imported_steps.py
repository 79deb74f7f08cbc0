"""The steps that a build imports with --cache-from, from shared caches and images. See decision 106.

Only manifests and configs are read at first. A layer is downloaded when a step has its key. No failure ends the build.
"""

import contextlib
import hashlib
import os
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import BinaryIO

from orch_builder.cache.watchdog import Watchdog
from orch_builder.errors import BuildError
from orch_builder.steps.progress import StepLog
from orch_builder.steps.state import StageState, steps_from_history
from orch_images import digests, manifests, reference
from orch_images.errors import ArchiveRefused, ImageError, ImageNotFound
from orch_images.host_platform import parse_platform
from orch_images.limits import DEFAULT_UNPACK_LIMITS
from orch_images.manifests import Descriptor, Manifest
from orch_images.model import read_config
from orch_images.registry import credentials
from orch_images.registry.client import RegistryClient
from orch_images.registry.credentials import Login
from orch_images.registry.download import Downloads, PullStopped
from orch_images.registry.errors import RegistryBusy, RegistryUnreachable
from orch_images.registry.push import LAYER_TYPE
from orch_images.registry.settings import read_settings
from orch_images.step_cache import CachedStep
from orch_images.store import ImageStore
from orch_model.images.references import unambiguous

#: Returns the credentials for an image's registry, or None for the node's own.
FindLogin = Callable[[str], Login | None]
_PARALLEL_READS = 4


@dataclass(slots=True)
class _Source:
    """One cache or image."""

    name: str
    #: None for a local image, and once the registry has stopped responding.
    client: RegistryClient | None = None
    steps: dict[str, CachedStep] = field(default_factory=dict)
    #: The blob of each layer, by diff ID.
    blobs: dict[str, Descriptor] = field(default_factory=dict)


class ImportedSteps:
    """The imported steps of one build. They never enter the node's own cache under their keys."""

    def __init__(self, store: ImageStore, log: StepLog, find_login: FindLogin) -> None:
        self._store = store
        self._log = log
        self._find_login = find_login
        self._sources: list[_Source] = []
        self._clients = contextlib.ExitStack()

    def close(self) -> None:
        """Closes the connections to registries."""
        self._clients.close()

    def add(self, name: str, platform: str, *, prefers_local: bool) -> None:
        """Imports the steps of a cache or an image for a platform, or warns.

        A name with a slash is read from its registry unless `prefers_local` is set, because a local tag may be stale.
        """
        try:
            local = self._local_source(name) if prefers_local or "/" not in name else None
            self._sources.append(local or self._remote_source(name, platform))
        except (BuildError, ImageError, OSError) as error:
            self._log.emit_warning(f"cannot use {name} as a cache source: {error}")

    def find(self, key: str, state: StageState, used_ns: int, stop: threading.Event) -> CachedStep | None:
        """Returns a step with a key, from the first source that can supply its layer on top of `state`."""
        for source in self._sources:
            step = source.steps.get(key)
            if step is None or not _follows(step, state):
                continue
            if not step.diff_id:
                return step
            stored = self._store.layers.get(step.chain_id)
            if stored and stored.diff_id != step.diff_id:
                continue  # A base layer's diff ID is its chain ID, so a source could name any stored layer as one.
            if stored or self._fetch(source, step, state, stop):
                # This entry keeps the layer from garbage collection, so that the next build need not download it.
                # No step has such a key.
                unused_key = hashlib.sha256(f"imported layer {step.chain_id}".encode()).hexdigest()
                self._store.steps.put(unused_key, step, used_ns)
                return step
        return None

    def _local_source(self, name: str) -> _Source | None:
        try:
            image = self._store.resolve(unambiguous(name))
        except ImageNotFound:
            return None
        history = self._store.document(image).history
        return _Source(name, steps=steps_from_history(history, image.diff_ids, image.chain_ids))

    def _remote_source(self, name: str, platform: str) -> _Source:
        parsed = reference.parse(name)
        client = RegistryClient(parsed, read_settings(), credentials.preferring(self._find_login(name)))
        self._clients.callback(client.close)
        source = _Source(name, client)
        target = parsed.digest or parsed.tag or reference.DEFAULT_TAG
        for steps, blobs in Watchdog().run(partial(_read_images, client, target, platform)):
            source.steps.update(steps)
            source.blobs.update(blobs)
        if not source.steps:
            raise ArchiveRefused(
                f"it has no steps that orch has built for {parse_platform(platform)}, and orch does not read "
                "BuildKit's caches; write it with --cache-to"
            )
        return source

    def _fetch(self, source: _Source, step: CachedStep, state: StageState, stop: threading.Event) -> bool:
        """Downloads and stores a step's layer, and returns whether that succeeded."""
        client = source.client
        if client is None:
            return False
        blob = source.blobs[step.diff_id]
        watchdog = Watchdog(stop.is_set)

        def download() -> BinaryIO:
            with Downloads(self._store.root / "downloads", stop).fetched(client, blob, watchdog.count) as file:
                return os.fdopen(os.dup(file.fileno()), "rb")  # the block removes the file

        try:
            with watchdog.run(download) as file:
                file.seek(0)
                self._store.layers.unpack(
                    file,
                    diff_id=step.diff_id,
                    chain_id=step.chain_id,
                    parents=state.chain_ids,
                    limits=DEFAULT_UNPACK_LIMITS,
                    # Writing the cache again then needs no compression.
                    gzip=(blob.digest, blob.size_bytes) if blob.media_type == LAYER_TYPE else ("", 0),
                )
        except PullStopped:
            raise
        except (ImageError, OSError) as error:
            if isinstance(error, RegistryUnreachable | RegistryBusy):
                source.client = None  # Otherwise every step would wait.
            self._log.emit_warning(f"cannot use a layer of the cache {source.name}, so its step runs: {error}")
            return False
        return True


def _follows(step: CachedStep, state: StageState) -> bool:
    """Returns whether a step's layer lies directly on a stage's layers. A source can claim any layer for a key."""
    if not step.diff_id:
        return step.chain_id == (state.parent_chain or "")
    return step.chain_id == digests.chain_ids((*state.diff_ids, step.diff_id))[-1]


_Image = tuple[Mapping[str, CachedStep], Mapping[str, Descriptor]]


def _read_images(client: RegistryClient, target: str, platform: str) -> list[_Image]:
    """Returns the steps and blobs of each image for a platform under a tag or digest."""

    def read(document: str) -> Manifest | manifests.ImageIndex | None:
        found = client.manifest(document)
        with contextlib.suppress(manifests.NotAnImage):  # as which BuildKit writes its caches
            return manifests.read(found.raw, found.media_type)
        return None

    def read_image(manifest: Manifest | manifests.ImageIndex | None) -> _Image:
        if not isinstance(manifest, Manifest):
            return {}, {}
        config = read_config(client.document(manifest.config))
        if len(config.diff_ids) != len(manifest.layers):
            raise ArchiveRefused("a manifest and its config list different layers; write the cache again")
        steps = steps_from_history(config.history, config.diff_ids, digests.chain_ids(config.diff_ids))
        return steps, dict(zip(config.diff_ids, manifest.layers, strict=True))

    top = read(target)
    if not isinstance(top, manifests.ImageIndex):
        return [read_image(top)]
    entries = manifests.ranked(top.entries, parse_platform(platform).with_older_variants())
    with ThreadPoolExecutor(_PARALLEL_READS, thread_name_prefix="cache") as pool:
        return list(pool.map(lambda entry: read_image(read(entry.digest)), entries))
