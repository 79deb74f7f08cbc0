"""Writes image archives that are valid both as `docker save` output and as an OCI image layout.

Layers are written uncompressed and named by diff ID. The store reproduces each layer's original tar byte for byte.
"""

import hashlib
import json
import tempfile
from collections.abc import Callable, Collection, Sequence
from typing import BinaryIO

from orch_images import digests, reference
from orch_images.archive import ORIGIN_DOCUMENTS_MAX, ORIGIN_MEMBER
from orch_images.digests import CHUNK_BYTES
from orch_images.errors import InvalidReference, changed_layer_error
from orch_images.manifests import OCI_CONFIG, OCI_INDEX, OCI_MANIFEST
from orch_images.model import ImageInfo
from orch_images.store import ImageStore
from orch_images.tar.reader import TarEntry, TarEntryKind
from orch_images.tar.sparse import Extent
from orch_images.tar.writer import END_OF_ARCHIVE, encode_header, padding

_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"

type Write = Callable[[bytes], object]


class ArchiveWriter:
    """Streams images from the store as one tar archive, for `orch image save` or a transfer between nodes.

    Args:
        store: the store that holds the images.
        write: receives the archive in chunks.
        leave_out: the chain IDs of layers that the recipient already has.
        with_origins: whether to include the registry's original manifests and indexes, for a transfer to another node.
    """

    def __init__(
        self,
        store: ImageStore,
        write: Write,
        *,
        leave_out: Collection[str] = (),
        with_origins: bool = False,
    ) -> None:
        self._store = store
        self._write = write
        self._leave_out = frozenset(leave_out)
        self._with_origins = with_origins
        #: The size of each blob in the archive, by digest.
        self._written: dict[str, int] = {}

    def save(self, names: Sequence[str]) -> list[ImageInfo]:
        """Writes an archive of the named images. Shared layers are written once.

        Raises:
            ImageNotFound: an image is missing.
            DigestMismatch: a layer cannot be reproduced.
        """
        with self._store.ingesting():
            by_id: dict[str, ImageInfo] = {}
            tags_by_id: dict[str, list[str]] = {}
            for name in names:
                image = self._store.resolve(name)
                by_id[image.id] = image
                tags = tags_by_id.setdefault(image.id, [])
                tag = _tag(name, image)
                if tag and tag not in tags:
                    tags.append(tag)
            documents = [self._image(by_id[image_id], tags) for image_id, tags in tags_by_id.items()]
            if self._with_origins:
                origins = [digest for image in by_id.values() for digest in self._origins(image)]
                self._document(ORIGIN_MEMBER, _json(origins))
        manifests = [descriptor for _, descriptors in documents for descriptor in descriptors]
        index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests}
        self._document("index.json", _json(index))
        self._document("oci-layout", _json({"imageLayoutVersion": "1.0.0"}))
        self._document("manifest.json", _json([entry for entry, _ in documents]))
        self._write(END_OF_ARCHIVE)
        return list(by_id.values())

    def _origins(self, image: ImageInfo) -> list[str]:
        """Adds an image's original registry manifest and indexes to the archive, and returns their digests.

        The receiving node uses them to verify the image against a registry digest.
        """
        raws = self._store.origins_raw(image)[:ORIGIN_DOCUMENTS_MAX]
        return [str(self._blob(digests.of_bytes(raw), raw, OCI_MANIFEST)["digest"]) for raw in raws]

    def _image(self, image: ImageInfo, tags: list[str]) -> tuple[dict[str, object], list[dict[str, object]]]:
        """Adds an image's config, layers and manifest to the archive.

        Returns the image's entry for manifest.json, and its descriptors for index.json (one per tag, or a single
        unnamed one).
        """
        config_raw = self._store.config_raw(image)
        config = self._blob(image.id, config_raw, OCI_CONFIG)
        layers = [
            self._write_layer(chain_id, diff_id)
            for chain_id, diff_id in zip(image.chain_ids, image.diff_ids, strict=True)
        ]
        raw = _json({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers})
        manifest = self._blob(digests.of_bytes(raw), raw, OCI_MANIFEST)
        entry: dict[str, object] = {
            "Config": _blob_name(image.id),
            "RepoTags": tags,
            "Layers": [_blob_name(diff_id) for diff_id in image.diff_ids],
        }
        full = [reference.parse(tag).canonical for tag in tags]
        named = [{**manifest, "annotations": {"io.containerd.image.name": name}} for name in full]
        return entry, named or [manifest]

    def _write_layer(self, chain_id: str, diff_id: str) -> dict[str, object]:
        """Adds a layer's tar to the archive and returns its descriptor.

        The tar is not written if the recipient has the layer, or the archive already contains it.
        """
        # The receiving node does not read the size of an omitted layer.
        if chain_id in self._leave_out or diff_id in self._written:
            return {"mediaType": _LAYER_TYPE, "digest": diff_id, "size": self._written.get(diff_id, 0)}
        with tempfile.TemporaryFile(dir=self._store.root / "staging") as file:
            digest = hashlib.sha256()

            def consume(data: bytes) -> None:
                digest.update(data)
                file.write(data)

            self._store.layers.write(chain_id, consume)
            if f"sha256:{digest.hexdigest()}" != diff_id:
                raise changed_layer_error(diff_id)
            size_bytes = file.tell()
            file.seek(0)
            self._file(_blob_name(diff_id), file, size_bytes)
        self._written[diff_id] = size_bytes
        return {"mediaType": _LAYER_TYPE, "digest": diff_id, "size": size_bytes}

    # ---- the tar -----------------------------------------------------------------------------------

    def _blob(self, digest: str, raw: bytes, media_type: str) -> dict[str, object]:
        if digest not in self._written:
            self._written[digest] = len(raw)
            self._document(_blob_name(digest), raw)
        return {"mediaType": media_type, "digest": digest, "size": len(raw)}

    def _document(self, name: str, raw: bytes) -> None:
        self._write(_header(name, len(raw)) + raw + padding(len(raw)))

    def _file(self, name: str, file: BinaryIO, size_bytes: int) -> None:
        self._write(_header(name, size_bytes))
        while data := file.read(CHUNK_BYTES):
            self._write(data)
        self._write(padding(size_bytes))


def _tag(name: str, image: ImageInfo) -> str:
    """Returns the tag to record in the archive, or "" if the image was selected by ID or digest."""
    try:
        parsed = reference.parse(name)
    except InvalidReference:
        return ""
    return parsed.familiar if parsed.digest is None and parsed.familiar in image.references else ""


def _blob_name(digest: str) -> str:
    return f"blobs/sha256/{digests.hex_of(digest)}"


def _header(name: str, size_bytes: int) -> bytes:
    return encode_header(TarEntry(name, TarEntryKind.FILE, size=size_bytes, extents=(Extent(0, size_bytes),)))


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
