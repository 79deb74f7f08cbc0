"""Answers the request-response calls about this node's images, such as list, inspect, tag and remove."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime

from orch_agent.image_jobs.peers import ImagePeers
from orch_agent.image_jobs.pulls import ImagePulls
from orch_agent.worker.in_use import InUse
from orch_images import reference
from orch_images.model import ImageInfo, write_config
from orch_images.registry.credentials import to_login
from orch_images.registry.pull import describe, remote_config, resolve
from orch_images.selection import offered_platforms
from orch_images.store import ImageStore
from orch_model.images.platforms import ImagePlatform
from orch_model.templates.placeholders import NodeFacts
from orch_proto import node_pb2 as calls
from orch_proto import types_pb2 as types


def unix_ms(rfc3339: str) -> int:
    """Converts an RFC 3339 timestamp to Unix milliseconds. Returns 0 if it is not valid."""
    try:
        return int(datetime.fromisoformat(rfc3339).timestamp() * 1000)
    except ValueError:
        return 0


def image_summary(image: ImageInfo, node: NodeFacts, unique_bytes: int = 0) -> calls.ImageSummary:
    """Summarises an image for the control API. Its references by manifest digest come after those by index digest."""
    by_manifest = f"@{image.manifest_digest}"
    return calls.ImageSummary(
        id=image.id,
        references=sorted(image.references, key=lambda name: name.endswith(by_manifest)),
        created_at_unix_ms=unix_ms(image.created),
        size_bytes=image.size_bytes,
        unique_bytes=unique_bytes,
        platform=_platform(image.config.os, image.config.architecture, image.config.variant),
        node_id=node.id,
        node_hostname=node.hostname,
        labels=dict(image.config.labels),
    )


class ImageCalls:
    """Lists, tags and removes images for clients. All methods except `transfers` block on the disk."""

    def __init__(
        self, *, node: Callable[[], NodeFacts], store: ImageStore, in_use: InUse, pulls: ImagePulls, peers: ImagePeers
    ) -> None:
        self._node = node
        self._store = store
        self._in_use = in_use
        self._pulls = pulls
        self._peers = peers

    def transfers(self) -> calls.ImageTransfersResult:
        """Returns the progress of the downloads from registries and from other nodes."""
        return calls.ImageTransfersResult(transfers=self._pulls.transfers | self._peers.transfers)

    def list(self) -> calls.ImageListResult:
        """Returns a summary of each image on this node."""
        unique_bytes = self._store.unique_bytes()
        images = [image_summary(image, self._node(), unique_bytes.get(image.id, 0)) for image in self._store.list()]
        return calls.ImageListResult(images=images)

    def inspect(self, call: calls.ImageInspectCall) -> calls.ImageInspectResult:
        """Returns an image's summary, configuration and layers."""
        image = self._store.resolve(call.reference)
        summary = image_summary(image, self._node())
        summary.tagged_at_unix_ms = self._store.tagged_at_unix_ms(call.reference)
        summary.loaded_origins.extend(self._store.loaded_origins(image))
        config_json = write_config(self._store.document(image))
        layers = [self._store.layers.get(chain_id) for chain_id in image.chain_ids]
        return calls.ImageInspectResult(
            image=summary,
            chain_ids=image.chain_ids,
            config_json=config_json,
            layer_bytes=[layer.size_bytes if layer else 0 for layer in layers],
            platforms=_platforms(offered_platforms(self._store, call.reference, image)),
        )

    def remove(self, call: calls.ImageRemoveCall) -> calls.ImageRemoveResult:
        """Untags or deletes an image; see `ImageStore.remove`."""
        kept = {self._store.resolve(call.reference).id} if call.keep_image else self._in_use.images()
        removal = self._store.remove(call.reference, in_use=kept, force=call.force or call.keep_image)
        deleted = [removal.deleted_id] if removal.deleted_id else []
        return calls.ImageRemoveResult(untagged=removal.untagged, deleted=deleted)

    def tag(self, call: calls.ImageTagCall) -> None:
        """Adds the reference `call.target` to the local image `call.source`, as ``docker tag`` does."""
        self._store.tag(call.source, call.target)


def resolve_in_registry(call: calls.ImageResolveCall) -> calls.ImageResolveResult:
    """Asks the registry for an image reference's current digest, and returns the reference pinned to it.

    If the call asks for them, the result also has the exposed ports and the volumes, or the manifest and the
    platforms. Blocks on the network.
    """
    login = to_login(call.login)
    if not call.describe:
        pinned = resolve(call.reference, login=login)
        if not call.with_config:
            return calls.ImageResolveResult(pinned_reference=pinned)
        config = remote_config(pinned, login)
        return calls.ImageResolveResult(
            pinned_reference=pinned,
            exposed_ports=[port[:32] for port in config.exposed_ports[:256]],
            volumes=calls.ImageVolumes(paths=[path[:256] for path in config.volumes[:256]]),
        )
    found, platforms = describe(call.reference, login, call.known_digest)
    return calls.ImageResolveResult(
        pinned_reference=f"{reference.parse(call.reference).name}@{found.digest}",
        manifest=calls.ManifestDescriptor(
            digest=found.digest, size_bytes=found.size_bytes, media_type=found.media_type
        ),
        platforms=_platforms(platforms),
    )


def _platforms(platforms: Iterable[ImagePlatform]) -> list[types.Platform]:
    return [_platform(each.os, each.architecture, each.variant) for each in platforms]


def _platform(system: str, architecture: str, variant: str) -> types.Platform:
    """Returns a `Platform` with each value truncated to its field's limit, because an image may be malicious."""
    return types.Platform(os=system[:64], architecture=architecture[:64], variant=variant[:64])
