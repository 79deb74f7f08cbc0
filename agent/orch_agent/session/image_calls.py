"""Answers the request-response calls about this node's images, such as list, inspect, tag and remove."""

from collections.abc import Callable, Iterable
from datetime import datetime

from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import call_helper
from orch_agent.image_jobs.messages import LOOKUP_HELPER, Resolved, ResolveImage
from orch_agent.image_jobs.peers import ImagePeers
from orch_agent.image_jobs.platforms import platform_message, platform_messages
from orch_agent.image_jobs.pulls import ImagePulls
from orch_agent.worker.in_use import InUse
from orch_images.catalog import ImageCatalog
from orch_images.model import ImageInfo, write_config
from orch_images.selection import offered_platforms
from orch_model.templates.placeholders import NodeFacts
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_support.units import format_size_bytes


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
        platform=platform_message(image.config.os, image.config.architecture, image.config.variant),
        node_id=node.id,
        node_hostname=node.hostname,
        labels=dict(image.config.labels),
    )


def bounded_list(summaries: Iterable[calls.ImageSummary]) -> list[calls.ImageSummary]:
    """Collects summaries of images, and raises `RelayFailed` as soon as their labels make them too large to send."""
    collected = []
    size_bytes = 0
    for summary in summaries:
        size_bytes += summary.ByteSize()
        if size_bytes > defaults.REQUEST_BYTES:
            why = f"the list of images is larger than the limit of {format_size_bytes(defaults.REQUEST_BYTES)}"
            raise RelayFailed("RESOURCE_EXHAUSTED", why, "remove the unused ones with orch image prune --all")
        collected.append(summary)
    return collected


class ImageCalls:
    """Lists, tags and removes images for clients. All methods except `transfers` block on the disk."""

    def __init__(
        self, *, node: Callable[[], NodeFacts], store: ImageCatalog, in_use: InUse, pulls: ImagePulls, peers: ImagePeers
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
        images = (image_summary(image, self._node(), unique_bytes.get(image.id, 0)) for image in self._store.scan())
        return calls.ImageListResult(images=bounded_list(images))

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
            platforms=platform_messages(offered_platforms(self._store, call.reference, image)),
        )

    def remove(self, call: calls.ImageRemoveCall) -> calls.ImageRemoveResult:
        """Untags or deletes an image; see `ImageCatalog.remove`."""
        kept = {self._store.resolve(call.reference).id} if call.keep_image else self._in_use.images()
        removal = self._store.remove(call.reference, in_use=kept, force=call.force or call.keep_image)
        deleted = [removal.deleted_id] if removal.deleted_id else []
        return calls.ImageRemoveResult(untagged=removal.untagged, deleted=deleted)

    def tag(self, call: calls.ImageTagCall) -> None:
        """Adds the reference `call.target` to the local image `call.source`, as ``docker tag`` does."""
        self._store.tag(call.source, call.target)


async def resolve_in_registry(call: calls.ImageResolveCall, owner: Owner) -> calls.ImageResolveResult:
    """Asks the registry for an image reference's current digest, through `lookup_helper.resolve_image`."""
    request = ResolveImage(call.SerializeToString())
    found: Resolved = await call_helper(LOOKUP_HELPER, request, Resolved, name="the registry look-up", owner=owner)
    return calls.ImageResolveResult.FromString(found.result)
