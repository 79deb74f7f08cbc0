"""Pulls an image from a registry into the store.

The image becomes visible only when it is complete and verified. The manifest and config are checked against their
digests, and each layer against both its blob digest and its diff ID.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import dataclass, replace
from typing import BinaryIO

from orch_images import digests, manifests, reference
from orch_images.errors import ArchiveRefused, ImageNotFound
from orch_images.host_platform import accepted_platforms, is_accepted, parse_platform
from orch_images.limits import DEFAULT_UNPACK_LIMITS
from orch_images.manifests import Descriptor, Manifest
from orch_images.model import ImageConfig, ImageInfo, read_config
from orch_images.reference import DEFAULT_TAG, Reference
from orch_images.registry import credentials
from orch_images.registry.client import FetchedManifest, RegistryClient
from orch_images.registry.credentials import Login
from orch_images.registry.download import Downloads, PullStopped
from orch_images.registry.errors import RegistryError
from orch_images.registry.meter import Meter, OnTransfer, Phase, Transfer
from orch_images.registry.pace import BUSY_WAIT_S, BusyBackoff
from orch_images.registry.settings import Settings, read_settings
from orch_images.store import ImageStore
from orch_model.images.platforms import ImagePlatform

#: The number of concurrent blob downloads, as in Docker.
PARALLEL = 3
Progress = Callable[[str], None]
#: The entered context manager of a download, and its file.
type _OpenDownload = tuple[AbstractContextManager[BinaryIO], BinaryIO]


def resolve(name: str, settings: Settings | None = None, login: Login | None = None) -> str:
    """Asks the registry which digest an image name currently has, so that a deploy can pin the image.

    Returns the fully qualified `registry/repository@digest`.

    Raises:
        InvalidReference: the name is malformed.
        RegistryError: the request failed.
    """
    requested = reference.parse(name)
    with closing(RegistryClient(requested, settings or read_settings(), credentials.preferring(login))) as client:
        found = client.manifest(requested.digest or requested.tag or DEFAULT_TAG)
    return replace(requested, tag=None, digest=found.digest).canonical


def describe(name: str, login: Login | None = None, known_digest: str = "") -> tuple[Descriptor, list[ImagePlatform]]:
    """Looks up an image in its registry, and returns its manifest's or index's descriptor and its platforms.

    For a single-platform image, finding the platform takes another request, for the config. The list of platforms is
    empty if that request fails, or if it is skipped because the digest equals `known_digest`.

    Raises:
        ImageError: the name or the manifest is malformed, or a request failed.
    """
    requested = reference.parse(name)
    with closing(RegistryClient(requested, read_settings(), credentials.preferring(login))) as client:
        found = client.manifest(requested.digest or requested.tag or DEFAULT_TAG)
        top = manifests.read(found.raw, found.media_type)
        platforms = []
        if isinstance(top, manifests.ImageIndex):
            platforms = top.platforms()
        elif found.digest != known_digest:
            # Blobs often come from another host, which perhaps only the workers can reach.
            with suppress(RegistryError):
                config = read_config(client.document(top.config)).config
                platforms = [ImagePlatform.single(config.os, config.architecture)]
    return Descriptor(found.digest, len(found.raw), found.media_type), platforms


def remote_config(name: str, login: Login | None = None) -> ImageConfig:
    """Returns the configuration of an image in a registry, without pulling its layers.

    Raises:
        ImageError: the name or the manifest is malformed, or a request failed.
    """
    requested = reference.parse(name)
    with closing(RegistryClient(requested, read_settings(), credentials.preferring(login))) as client:
        found = client.manifest(requested.digest or requested.tag or DEFAULT_TAG)
        top = manifests.read(found.raw, found.media_type)
        config_raw = client.document(top.config) if isinstance(top, Manifest) else _choose(client, found, "").config_raw
    return read_config(config_raw).config


def check_login(login: Login, settings: Settings | None = None) -> None:
    """Checks that a registry accepts a login's credentials.

    Raises:
        InvalidReference: the registry's name is malformed.
        RegistryError: the registry rejected the credentials or is unreachable.
    """
    name = reference.of_registry(login.registry)
    with closing(RegistryClient(name, settings or read_settings(), credentials.preferring(login))) as client:
        client.check()


def pull(
    store: ImageStore,
    name: str,
    progress: Progress,
    settings: Settings | None = None,
    login: Login | None = None,
    *,
    on_transfer: OnTransfer | None = None,
    platform: str = "",
) -> ImageInfo:
    """Pulls an image and stores it under `name`, downloading only the missing layers.

    `login` overrides the node's own credentials. `on_transfer` receives byte counts. `platform` selects an image from
    an index; the default is the best match for this node.

    Raises:
        InvalidReference: the name is malformed.
        RegistryError: a request failed.
        ArchiveRefused: the image is malformed, unsafe or for another platform.
    """
    requested = reference.parse(name)
    stop = threading.Event()
    backoff = BusyBackoff(BUSY_WAIT_S, stop, progress)
    client = RegistryClient(requested, settings or read_settings(), credentials.preferring(login), backoff=backoff)
    try:
        progress(f"{requested.tag or requested.digest}: Pulling from {requested.familiar_name}")
        named = client.manifest(requested.digest or requested.tag or DEFAULT_TAG)
        chosen = _choose(client, named, platform)
        names = _names(requested, named)
        present = _is_up_to_date(store, requested, chosen.manifest_raw)
        with store.ingesting():
            downloads = Downloads(store.root / "downloads", stop)
            layers = _LayerPuller(
                requested.name, store, client, downloads, stop=stop, progress=progress, on_transfer=on_transfer
            )
            layers.transfer(chosen.manifest, chosen.config_raw)
            info = store.register(
                chosen.config_raw, references=names, manifest_raw=chosen.manifest_raw, indexes=chosen.indexes
            )
        store.announce("pull", info, requested)
        progress(f"Digest: {named.digest}")
        state = "Image is up to date" if present else "Downloaded newer image"
        progress(f"Status: {state} for {requested.familiar}")
    finally:
        stop.set()
        client.close()
    store.collect_garbage()
    return info


@dataclass(frozen=True, slots=True)
class _Choice:
    """The image that a pull has selected for its platform, with the indexes that were read to find it."""

    manifest: Manifest
    manifest_raw: bytes
    config_raw: bytes
    indexes: tuple[bytes, ...]


def _choose(client: RegistryClient, named: FetchedManifest, platform: str) -> _Choice:
    """Fetches the manifest and config of the best image for a platform from a registry.

    `named` is the manifest or index that the requested tag or digest refers to.

    Raises:
        ArchiveRefused: there is no image for the platform.
    """
    accepted = accepted_platforms(platform)
    indexes: dict[bytes, manifests.ImageIndex] = {}

    def fetch(entry: Descriptor) -> bytes:
        raw = client.manifest(entry.digest).raw
        with suppress(manifests.NotAnImage):
            nested = manifests.read(raw, entry.media_type)
            if isinstance(nested, manifests.ImageIndex):
                indexes[raw] = nested
        return raw

    top = manifests.read(named.raw, named.media_type)
    if isinstance(top, Manifest):
        candidates = iter([(named.raw, top)])
    else:
        indexes[named.raw] = top
        candidates = manifests.search(top, accepted, fetch)
    offered = []
    for raw, manifest in candidates:
        config_raw = client.document(manifest.config)
        config = read_config(config_raw).config
        if is_accepted(config, accepted):
            return _Choice(manifest, raw, config_raw, tuple(indexes))
        offered.append(config.platform)
    offered += [entry.platform for index in indexes.values() for entry in index.entries if entry.platform]
    # Attestations have the OS "unknown".
    names = ", ".join(dict.fromkeys(str(item) for item in offered if item.os != "unknown"))
    raise ArchiveRefused(
        f"the image is for {names[:200] or 'no platform'}, not for {parse_platform(platform)}; "
        "use another tag or another platform"
    )


def name_to_pull(store: ImageStore, name: str, login: Login | None) -> str:
    """Returns the reference under which to pull an image: `name` itself, or its current digest for a team.

    Team members pull by digest so that their pulls cannot move the node's tags, which everyone shares.
    """
    return resolve(name, login=login) if store.scope.team else name


def _names(requested: Reference, named: FetchedManifest) -> tuple[Reference, ...]:
    """Returns the names under which to store a pulled image.

    These are the digest of its top-level manifest or index, so that a deploy can pin it, and the tag if the image was
    pulled by tag.
    """
    by_digest = replace(requested, tag=None, digest=named.digest)
    return (by_digest, requested) if requested.digest is None else (by_digest,)


def _is_up_to_date(store: ImageStore, requested: Reference, manifest_raw: bytes) -> bool:
    try:
        return store.resolve(requested.canonical).manifest_digest == digests.of_bytes(manifest_raw)
    except ImageNotFound:
        return False


class _LayerPuller:
    """Downloads the missing layers of an image in parallel, and unpacks them into the store in order."""

    def __init__(
        self,
        name: str,
        store: ImageStore,
        client: RegistryClient,
        downloads: Downloads,
        *,
        stop: threading.Event,
        progress: Progress,
        on_transfer: OnTransfer | None,
    ) -> None:
        self._name = name
        self._store = store
        self._client = client
        self._downloads = downloads
        self._stop = stop
        self._progress = progress
        self._on_transfer = on_transfer

    def transfer(self, manifest: Manifest, config_raw: bytes) -> None:
        """Adds an image's missing layers to the store."""
        document = read_config(config_raw)
        if len(document.diff_ids) != len(manifest.layers):
            raise ArchiveRefused(
                f"the image has {len(manifest.layers)} layers but its config lists {len(document.diff_ids)}; "
                "push it again"
            )
        self._downloads.sweep()
        chains = digests.chain_ids(document.diff_ids)
        missing = []
        for layer, diff_id, chain_id in zip(manifest.layers, document.diff_ids, chains, strict=True):
            if self._store.layers.get(chain_id):
                self._progress(f"{_short(layer)}: Already exists")
                self._downloads.discard(layer)
            else:
                missing.append((layer, diff_id, chain_id))
        total_bytes = sum(layer.size_bytes for layer, _, _ in missing)
        meter = Meter(Transfer(Phase.PULLING, reference.parse(self._name).registry, total_bytes), self._on_transfer)
        downloads: list[Future[_OpenDownload] | None] = []
        with ExitStack() as cleanup:
            # These run in reverse: stop the running downloads, drop the queued ones, wait, and close their files.
            cleanup.callback(_abandon, downloads)
            pool = cleanup.enter_context(ThreadPoolExecutor(PARALLEL, thread_name_prefix="pull"))
            cleanup.callback(pool.shutdown, wait=False, cancel_futures=True)
            cleanup.callback(self._stop.set)
            started: set[str] = set()
            for layer, _, _ in missing:
                if layer.digest in started:
                    # A repeated blob is downloaded again later, because unpacking the first copy removes its file.
                    downloads.append(None)
                else:
                    started.add(layer.digest)
                    downloads.append(pool.submit(self._enter, layer, meter))
            for position, (layer, diff_id, chain_id) in enumerate(missing):
                fetching = downloads[position]
                downloads[position] = None  # This loop now closes the download, so `_abandon` must not.
                fetched, file = fetching.result() if fetching is not None else self._enter(layer, meter)
                with ExitStack() as leaving:
                    leaving.push(fetched.__exit__)
                    self._store.layers.unpack(
                        file,
                        diff_id=diff_id,
                        chain_id=chain_id,
                        parents=chains[: chains.index(chain_id)],
                        limits=DEFAULT_UNPACK_LIMITS,
                        origin=(f"{self._name}@{layer.digest}", layer.size_bytes, layer.media_type),
                    )
                self._progress(f"{_short(layer)}: Pull complete")

    def _enter(self, layer: Descriptor, meter: Meter) -> _OpenDownload:
        """Downloads a layer's blob, and returns the download's context manager, still open, and its file.

        The caller must exit the context manager. It is left open because another thread may unpack the blob.
        """
        fetched = self._downloads.fetched(self._client, layer, meter.add)
        file = fetched.__enter__()
        self._progress(f"{_short(layer)}: Download complete")
        return fetched, file


def _abandon(downloads: list[Future[_OpenDownload] | None]) -> None:
    """Closes downloads that will not be unpacked. Their files are kept for the next pull."""
    for fetching in downloads:
        if fetching is None or fetching.cancelled():
            continue
        if fetching.exception() is None:
            fetched, _ = fetching.result()
            with suppress(PullStopped):
                fetched.__exit__(PullStopped, PullStopped("the pull was stopped"), None)


def _short(layer: Descriptor) -> str:
    return digests.hex_of(layer.digest)[:12]
