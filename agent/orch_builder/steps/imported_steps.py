"""Reuses build steps from the shared caches and images that --cache-from names. See decision 106.

Only manifests and configs are read at first. A layer is downloaded when a step of the build has the same cache key. A
cache that cannot be used causes a warning, and never fails the build.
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

#: Returns the credentials for an image's registry, or None to use the node's own credentials.
FindLogin = Callable[[str], Login | None]
_PARALLEL_READS = 4


@dataclass(slots=True)
class _Source:
    """A shared cache or image named by --cache-from, with the steps that it offers by cache key."""

    name: str
    #: The client for the source's registry. None for a local image, and once the registry has stopped responding.
    client: RegistryClient | None = None
    steps: dict[str, CachedStep] = field(default_factory=dict)
    #: The blob of each layer, by diff ID.
    blobs: dict[str, Descriptor] = field(default_factory=dict)


class ImportedSteps:
    """The cached steps that one build can take from its --cache-from sources.

    These steps are never added to the node's own cache under their keys, so they affect only the builds that name their
    source.
    """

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
        """Reads the steps that a shared cache or image offers for a platform. A failure only causes a warning.

        A name with a slash is read from its registry, because a local tag may be stale. With `prefers_local`, a local
        image of that name is used if there is one.
        """
        try:
            local = self._local_source(name) if prefers_local or "/" not in name else None
            self._sources.append(local or self._remote_source(name, platform))
        except (BuildError, ImageError, OSError) as error:
            self._log.emit_warning(f"cannot use {name} as a cache source: {error}")

    def add_previous(self, image_id: str, fetch: Callable[[str], str]) -> None:
        """Reads the steps of an image that this build has produced before, unless no node has that image any more.

        `fetch` copies an image from another node, such as to a manager that has joined since.
        """
        with contextlib.suppress(ImageError):
            source = self._local_source(image_id)
            if source is None and fetch(image_id):
                source = self._local_source(image_id)
            if source:
                self._sources.append(source)

    def find(self, key: str, state: StageState, used_ns: int, stop: threading.Event) -> CachedStep | None:
        """Returns the imported step with this cache key, downloading its layer if necessary, or None.

        The step comes from the first source that can supply a layer which lies directly on the layers of `state`.
        """
        for source in self._sources:
            step = source.steps.get(key)
            if step is None or not _follows(step, state):
                continue
            if not step.diff_id:
                return step
            stored = self._store.layers.get(step.chain_id)
            if stored and stored.diff_id != step.diff_id:
                # A base layer's chain ID equals its diff ID, so a source could claim any stored layer as a base layer.
                continue
            if stored and not source.blobs:  # A local image already protects its layers.
                return step
            if stored or self._fetch(source, step, state, stop):
                # This cache entry protects the layer from garbage collection, so that the next build need not download
                # it again. No real step has such a key.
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
        """Downloads an imported step's layer into the store, and returns whether that succeeded."""
        client = source.client
        if client is None:
            return False
        blob = source.blobs[step.diff_id]
        watchdog = Watchdog(stop.is_set)

        def download() -> BinaryIO:
            with Downloads(self._store.root / "downloads", stop).fetched(client, blob, watchdog.count) as file:
                # Duplicate the descriptor, because leaving the block deletes the file.
                return os.fdopen(os.dup(file.fileno()), "rb")

        try:
            with watchdog.run(download) as file:
                file.seek(0)
                self._store.layers.unpack(
                    file,
                    diff_id=step.diff_id,
                    chain_id=step.chain_id,
                    parents=state.chain_ids,
                    limits=DEFAULT_UNPACK_LIMITS,
                    # Record the blob, so that writing the cache again need not compress this layer.
                    gzip=(blob.digest, blob.size_bytes) if blob.media_type == LAYER_TYPE else ("", 0),
                )
        except PullStopped:
            raise
        except (ImageError, OSError) as error:
            if isinstance(error, RegistryUnreachable | RegistryBusy):
                source.client = None  # Stop using this registry, or every later step would wait for it too.
            self._log.emit_warning(f"cannot use a layer of the cache {source.name}, so its step runs: {error}")
            return False
        return True


def _follows(step: CachedStep, state: StageState) -> bool:
    """Returns whether an imported step's layer lies directly on top of a stage's current layers.

    This must be checked because a cache source can claim any layer for a cache key.
    """
    if not step.diff_id:
        return step.chain_id == (state.parent_chain or "")
    return step.chain_id == digests.chain_ids((*state.diff_ids, step.diff_id))[-1]


type _Image = tuple[Mapping[str, CachedStep], Mapping[str, Descriptor]]


def _read_images(client: RegistryClient, target: str, platform: str) -> list[_Image]:
    """Reads the images for a platform that a tag or digest names in a registry.

    Returns a pair for each image: its cached steps by cache key, and its layer blobs by diff ID.
    """

    def read(document: str) -> Manifest | manifests.ImageIndex | None:
        found = client.manifest(document)
        with contextlib.suppress(manifests.NotAnImage):  # BuildKit writes its caches as artifacts that are not images.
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
