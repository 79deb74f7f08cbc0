"""Parses, validates and writes image manifests and indexes.

Sources: OCI image specification 1.1, manifest.md and image-index.md; Docker's image manifest version 2, schema 2.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from orch_images import digests
from orch_images.errors import ArchiveRefused, LimitExceeded
from orch_images.limits import DEFAULT_ARCHIVE_LIMITS, DEFAULT_UNPACK_LIMITS
from orch_model.images.platforms import ANY_PLATFORM, ImagePlatform

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
INDEX_TYPES = (OCI_INDEX, "application/vnd.docker.distribution.manifest.list.v2+json")
MANIFEST_TYPES = (OCI_MANIFEST, "application/vnd.docker.distribution.manifest.v2+json")
#: The Accept header of a request for a manifest or index.
ACCEPT = ", ".join((*INDEX_TYPES, *MANIFEST_TYPES))
#: Types that say nothing about the content. Old Docker versions and static file servers use them.
_GENERIC_TYPES = ("", "application/octet-stream", "binary/octet-stream", "application/json", "text/plain", "text/html")
_CONFIG_TYPES = (*_GENERIC_TYPES, OCI_CONFIG, "application/vnd.docker.container.image.v1+json")
_SCHEMA_1 = "application/vnd.docker.distribution.manifest.v1"
_SCHEMA_VERSION = 2
_INDEX_ENTRIES = 1000


@dataclass(frozen=True, slots=True)
class Descriptor:
    """An OCI descriptor, which refers to a blob or manifest by its digest, size and media type."""

    digest: str
    size_bytes: int
    media_type: str
    #: Set for index entries that specify a platform.
    platform: ImagePlatform | None = None


@dataclass(frozen=True, slots=True)
class Manifest:
    """A parsed image manifest: the descriptors of the config and layers of an image for one platform."""

    config: Descriptor
    layers: tuple[Descriptor, ...]


@dataclass(frozen=True, slots=True)
class ImageIndex:
    """A parsed OCI index or Docker manifest list, whose entries are manifests and nested indexes."""

    entries: tuple[Descriptor, ...]

    def platforms(self) -> list[ImagePlatform]:
        """Returns the platforms for which this index has images.

        An entry that states no platform, such as a nested index, is reported as `ANY_PLATFORM`.
        """
        stated = (entry.platform or ANY_PLATFORM for entry in self.entries)
        return [platform for platform in stated if platform.os != "unknown"]  # Attestations have the OS "unknown".


class NotAnImage(ArchiveRefused):
    """Raised for the manifest of an artifact, such as a signature or a Helm chart."""


def read(raw: bytes, media_type: str) -> Manifest | ImageIndex:
    """Parses a manifest or an index.

    Args:
        raw: the document.
        media_type: the type reported by the registry. The document's own mediaType takes precedence.

    Raises:
        ArchiveRefused: the document is malformed or has an unknown type.
    """
    try:
        document = json.loads(raw)
    except (ValueError, RecursionError) as error:
        raise _malformed(f"it is not JSON ({error})") from error
    if not isinstance(document, dict):
        raise _malformed("it is not an object")
    kind = document.get("mediaType") or media_type.partition(";")[0].strip()
    if kind in _GENERIC_TYPES:
        kind = _kind_by_shape(document)
    if "manifests" in document and ("layers" in document or "config" in document):
        raise _malformed("it is both a manifest and an index, which is ambiguous")
    if kind in INDEX_TYPES:
        return _index(document)
    if kind in MANIFEST_TYPES:
        return _manifest(document)
    if str(kind).startswith(_SCHEMA_1) or document.get("schemaVersion") == 1:
        raise ArchiveRefused("the image's manifest uses schema 1, which orch does not support; push the image again")
    raise ArchiveRefused(f"the manifest has the unsupported type {str(kind)[:100]!r}; use an OCI or Docker image")


def write_index(entries: Sequence[Descriptor]) -> bytes:
    """Returns the JSON of an OCI index that lists the entries, without duplicates."""
    listed = [descriptor_json(entry) for entry in dict.fromkeys(entries)]
    return _encode({"schemaVersion": _SCHEMA_VERSION, "mediaType": OCI_INDEX, "manifests": listed})


def write_manifest(manifest: Manifest) -> bytes:
    """Serialises a manifest as OCI JSON."""
    blobs = {"config": descriptor_json(manifest.config), "layers": [*map(descriptor_json, manifest.layers)]}
    return _encode({"schemaVersion": _SCHEMA_VERSION, "mediaType": OCI_MANIFEST, **blobs})


def descriptor_json(entry: Descriptor) -> dict[str, object]:
    """Returns the JSON form of a descriptor, which `index_entry` reads."""
    fields: dict[str, object] = {"mediaType": entry.media_type, "digest": entry.digest, "size": entry.size_bytes}
    if entry.platform:
        fields["platform"] = {name: value for name, value in asdict(entry.platform).items() if value}
    return fields


def _encode(document: Mapping[str, object]) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


def ranked(entries: Sequence[Descriptor], accepted: Sequence[ImagePlatform]) -> list[Descriptor]:
    """Returns the index entries that match the accepted platforms, best first.

    Entries without a platform, such as nested indexes, come after the preferred architecture and before 32-bit
    architectures.
    """
    preferred = sum(item.architecture == accepted[0].architecture for item in accepted)
    order = (*accepted[:preferred], None, *accepted[preferred:])
    return [entry for platform in order for entry in entries if entry.platform == platform]


def search(
    index: ImageIndex, accepted: Sequence[ImagePlatform], fetch: Callable[[Descriptor], bytes | None]
) -> Iterator[tuple[bytes, Manifest]]:
    """Searches an index for the images of the accepted platforms, and yields their manifests, best first.

    Args:
        index: where the search starts. Nested indexes are searched too.
        accepted: platforms, best first.
        fetch: returns the verified document of an entry, or None to skip the entry.

    Yields:
        The raw bytes of each manifest, and its parsed form.

    Raises:
        ArchiveRefused: a document is malformed, or there are too many.
    """
    pending = list(index.entries)
    for _ in range(DEFAULT_ARCHIVE_LIMITS.index_documents):
        pending = ranked(pending, accepted)
        if not pending:
            return
        entry = pending.pop(0)
        raw = fetch(entry)
        if raw is None:
            continue
        try:
            found = read(raw, entry.media_type)
        except NotAnImage:
            continue
        if isinstance(found, Manifest):
            yield raw, found
        else:
            pending = [*found.entries, *pending]
    raise LimitExceeded("the image's indexes are nested too deeply; create the image again with a flat index")


def index_entry(value: object) -> Descriptor | None:
    """Parses an entry of an index. Returns None for unknown media types, which image-index.md says to ignore.

    Raises:
        ArchiveRefused: it is malformed.
    """
    if not isinstance(value, dict):
        raise _malformed("a descriptor is not an object")
    if value.get("mediaType", "") not in (*INDEX_TYPES, *MANIFEST_TYPES, *_GENERIC_TYPES):
        return None
    entry = _descriptor(value, DEFAULT_ARCHIVE_LIMITS.document_bytes)
    platform = value.get("platform")
    if not isinstance(platform, dict) or not platform.get("architecture"):
        return entry
    fields = (str(platform.get(key) or "") for key in ("os", "architecture", "variant"))
    return replace(entry, platform=ImagePlatform.of(*fields))


def _kind_by_shape(document: Mapping[str, Any]) -> str:
    """Infers the media type from a document's fields, because OCI makes mediaType optional."""
    if document.get("schemaVersion", _SCHEMA_VERSION) != _SCHEMA_VERSION:
        return ""
    if "manifests" in document:
        return OCI_INDEX
    return OCI_MANIFEST if "config" in document else ""


def _index(document: Mapping[str, Any]) -> ImageIndex:
    entries = document.get("manifests")
    if not isinstance(entries, list) or len(entries) > _INDEX_ENTRIES:
        raise _malformed(f"an index must have a list of at most {_INDEX_ENTRIES} manifests")
    return ImageIndex(tuple(filter(None, map(index_entry, entries))))


def _manifest(document: Mapping[str, Any]) -> Manifest:
    layers = document.get("layers") or []  # null in images without layers
    if not isinstance(layers, list):
        raise _malformed("it has no list of layers")
    if len(layers) > DEFAULT_ARCHIVE_LIMITS.layers:
        raise LimitExceeded(
            f"the image has more than {DEFAULT_ARCHIVE_LIMITS.layers} layers; build it with fewer steps"
        )
    read_layers = tuple(_descriptor(layer, DEFAULT_UNPACK_LIMITS.unpacked_bytes) for layer in layers)
    for layer in read_layers:
        is_archive = "tar" in layer.media_type or layer.media_type in _GENERIC_TYPES
        if not is_archive or layer.media_type.endswith("+encrypted"):
            raise NotAnImage(f"the image has a layer of type {layer.media_type!r}, which orch does not unpack")
    config = _descriptor(document.get("config"), DEFAULT_ARCHIVE_LIMITS.document_bytes)
    if config.media_type not in _CONFIG_TYPES:
        raise NotAnImage(f"that is not an image: its media type is {config.media_type!r}; use another name or tag")
    return Manifest(config, read_layers)


def _descriptor(value: object, max_bytes: int) -> Descriptor:
    if not isinstance(value, dict):
        raise _malformed("a descriptor is not an object")
    digest = value.get("digest")
    size = value.get("size")
    kind = value.get("mediaType", "")
    if not isinstance(digest, str) or not isinstance(kind, str) or type(size) is not int:
        raise _malformed("a descriptor lacks a valid digest, size or media type")
    digests.hex_of(digest)
    if not 0 <= size <= max_bytes:
        raise LimitExceeded(f"the image refers to a blob of {size} bytes, but at most {max_bytes} are allowed")
    return Descriptor(digest, size, kind[:200])


def _malformed(reason: str) -> ArchiveRefused:
    return ArchiveRefused(f"the image's manifest is malformed: {reason}; push the image again")
