"""Pushes an image from the store to a registry.

The store can reproduce a layer's tar, but compressing it again gives a different blob digest. Pulled layers are
therefore mounted or copied from their original repository where possible, which preserves the manifest's digest.
"""

import hashlib
import json
import tempfile
import threading
import zlib
from collections.abc import Callable
from dataclasses import replace
from typing import BinaryIO

from orch_images import digests, manifests, reference
from orch_images.errors import InvalidReference, changed_layer_error
from orch_images.layers.store import Layer
from orch_images.manifests import OCI_CONFIG, OCI_MANIFEST, Descriptor, Manifest
from orch_images.model import ImageInfo
from orch_images.registry import credentials
from orch_images.registry.client import RegistryClient
from orch_images.registry.credentials import Login
from orch_images.registry.download import Downloads
from orch_images.registry.errors import RegistryError
from orch_images.registry.meter import Meter, MeteredReader, OnTransfer, Phase, Transfer
from orch_images.registry.pace import BUSY_WAIT_S, BusyBackoff
from orch_images.registry.pull import Progress
from orch_images.registry.settings import Settings, read_settings
from orch_images.store import ImageStore

_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"
_GZIP_WINDOW = 31  # zlib: a 15-bit window and a gzip header without a timestamp
_LEVEL = 6


def push(
    store: ImageStore,
    name: str,
    progress: Progress,
    settings: Settings | None = None,
    login: Login | None = None,
    *,
    on_transfer: OnTransfer | None = None,
    on_pushed: Callable[[Descriptor], None] = lambda _manifest: None,
) -> ImageInfo:
    """Pushes an image, skipping blobs that the registry has. `login` overrides the node's own credentials.

    Raises:
        InvalidReference: the name contains a digest.
        ImageNotFound: this node has no such image.
        RegistryError: a request failed.
        DigestMismatch: a layer cannot be reproduced.
    """
    target = reference.parse(name)
    if target.digest or target.tag is None:
        raise InvalidReference(f"cannot push {name!r}: the name must not contain a digest; push a name with a tag")
    image = store.resolve(name)
    settings = settings or read_settings()
    backoff = BusyBackoff(BUSY_WAIT_S, progress=progress)
    client = RegistryClient(target, settings, credentials.preferring(login), pushes=True, backoff=backoff)
    try:
        progress(f"The push refers to repository [{target.name}]")
        with store.ingesting():
            pusher = _BlobPusher(target.registry, store, client, settings, progress, on_transfer=on_transfer)
            raw, kind = pusher.transfer(image)
        client.push_manifest(target.tag, raw, kind)
        progress(f"{target.tag}: digest: {digests.of_bytes(raw)} size: {len(raw)}")
        on_pushed(Descriptor(digests.of_bytes(raw), len(raw), kind))
    finally:
        client.close()
    store.announce("push", image, target)
    return image


class _BlobPusher:
    def __init__(
        self,
        registry: str,
        store: ImageStore,
        client: RegistryClient,
        settings: Settings,
        progress: Progress,
        *,
        on_transfer: OnTransfer | None,
    ) -> None:
        self._registry = registry
        self._settings = settings
        self._store = store
        self._client = client
        self._progress = progress
        self._on_transfer = on_transfer

    def transfer(self, image: ImageInfo) -> tuple[bytes, str]:
        """Uploads an image's missing blobs, and returns its manifest and the manifest's media type."""
        # Push the config first, so that connection and permission errors appear before the slow packing of layers.
        config_raw = self._store.config_raw(image)
        if not self._client.has_blob(image.id):
            self._client.push_blob(image.id, config_raw, len(config_raw))
        original_raw = self._store.manifest_raw(image)
        original = _as_manifest(original_raw)
        known = original.layers if original else (None,) * len(image.chain_ids)
        layers = [
            self._layer(chain_id, diff_id, original_blob)
            for chain_id, diff_id, original_blob in zip(image.chain_ids, image.diff_ids, known, strict=True)
        ]
        if original and layers == list(original.layers):
            kind = str(json.loads(original_raw).get("mediaType") or OCI_MANIFEST)
            return original_raw, kind
        config = Descriptor(image.id, len(config_raw), OCI_CONFIG)
        manifest = {
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": _descriptor_json(config),
            "layers": [_descriptor_json(layer) for layer in layers],
        }
        return json.dumps(manifest, separators=(",", ":")).encode(), OCI_MANIFEST

    def _layer(self, chain_id: str, diff_id: str, original_blob: Descriptor | None) -> Descriptor:
        short = digests.hex_of(diff_id)[:12]
        if original_blob is not None and self._client.has_blob(original_blob.digest):
            self._progress(f"{short}: Layer already exists")
            return original_blob
        layer = self._store.layers.get(chain_id)
        if layer is None:
            raise changed_layer_error(diff_id)
        if layer.gzip_digest and self._client.has_blob(layer.gzip_digest):
            self._progress(f"{short}: Layer already exists")
            return Descriptor(layer.gzip_digest, layer.gzip_bytes, _LAYER_TYPE)
        if layer.origin:
            reused = self._from_origin(layer, short)
            if reused is not None:
                return reused
        with tempfile.TemporaryFile(dir=self._store.root / "staging") as file:
            descriptor = self._compress(layer, file, self._meter(Phase.COMPRESSING, short, layer.size_bytes))
            self._store.layers.update(replace(layer, gzip_digest=descriptor.digest, gzip_bytes=descriptor.size_bytes))
            if self._client.has_blob(descriptor.digest):
                self._progress(f"{short}: Layer already exists")
            else:
                self._upload(descriptor, file, short)
                self._progress(f"{short}: Pushed")
        return descriptor

    def _from_origin(self, layer: Layer, short: str) -> Descriptor | None:
        """Mounts or copies a pulled layer from its original repository. Returns None if it is unavailable there."""
        origin = reference.parse(layer.origin)
        assert origin.digest is not None
        descriptor = Descriptor(origin.digest, layer.origin_bytes, layer.origin_type)
        if self._client.has_blob(descriptor.digest):
            self._progress(f"{short}: Layer already exists")
            return descriptor
        if origin.registry == self._registry and self._client.mount_blob(descriptor.digest, origin.repository):
            self._progress(f"{short}: Mounted from {origin.repository}")
            return descriptor
        source = RegistryClient(origin, self._settings, credentials.find)
        try:
            downloads = Downloads(self._store.root / "downloads", threading.Event())
            with downloads.fetched(source, descriptor, lambda _bytes: None) as file:
                self._upload(descriptor, file, short)
        except RegistryError as error:
            self._progress(f"{short}: no longer available from {origin.name} ({error})")
            return None
        finally:
            source.close()
        self._progress(f"{short}: Copied from {origin.name}")
        return descriptor

    def _meter(self, phase: Phase, layer: str, total_bytes: int) -> Meter:
        return Meter(Transfer(phase, self._registry, total_bytes, layer=layer), self._on_transfer)

    def _upload(self, blob: Descriptor, file: BinaryIO, layer: str) -> None:
        with MeteredReader(file, self._meter(Phase.PUSHING, layer, blob.size_bytes)) as reader:
            self._client.push_blob(blob.digest, reader, blob.size_bytes)

    def _compress(self, layer: Layer, file: BinaryIO, meter: Meter) -> Descriptor:
        plain, compressed = hashlib.sha256(), hashlib.sha256()
        compressor = zlib.compressobj(_LEVEL, zlib.DEFLATED, _GZIP_WINDOW)

        def write(data: bytes) -> None:
            compressed.update(data)
            file.write(data)

        def take(data: bytes) -> None:
            plain.update(data)
            meter.add(len(data))
            write(compressor.compress(data))

        self._store.layers.write(layer.chain_id, take)
        write(compressor.flush())
        if f"sha256:{plain.hexdigest()}" != layer.diff_id:
            raise changed_layer_error(layer.diff_id)
        return Descriptor(f"sha256:{compressed.hexdigest()}", file.tell(), _LAYER_TYPE)


def _as_manifest(raw: bytes) -> Manifest | None:
    """Parses an image's original manifest. An image that was created on a node has none."""
    found = manifests.read(raw, "") if raw else None
    return found if isinstance(found, Manifest) else None


def _descriptor_json(descriptor: Descriptor) -> dict[str, object]:
    return {"mediaType": descriptor.media_type, "digest": descriptor.digest, "size": descriptor.size_bytes}
