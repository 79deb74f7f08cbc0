"""Reads image archives in the `docker save` format (manifest.json) or the OCI image layout (index.json).

The archive may be a compressed stream with its table of contents at the end, so it is spooled to disk first. Each layer
is unpacked into a staging directory and kept only if its digest matches.

Sources: OCI image specification (image-layout.md, image-index.md, manifest.md); Docker image specification 1.2.
"""

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Self

from orch_images import digests, files, manifests, reference
from orch_images.digests import CHUNK_BYTES, HashingReader
from orch_images.errors import ArchiveRefused, DigestMismatch, InvalidReference, LimitExceeded
from orch_images.host_platform import accepted_platforms, is_accepted, parse_platform
from orch_images.layers.store import LayerStore
from orch_images.limits import ArchiveLimits, UnpackLimits
from orch_images.model import read_config
from orch_images.tar.compression import open_decompressed
from orch_images.tar.reader import TarEntryKind, TarStream

_FULL_NAME = "io.containerd.image.name"
_REF_NAME = "org.opencontainers.image.ref.name"
_LINKS_MAX = 8
#: The archive member that lists the digests of the image's original manifest and indexes. Only archives sent between
#: nodes have it.
ORIGIN_MEMBER = "origin.json"
ORIGIN_DOCUMENTS_MAX = 16


@dataclass(frozen=True, slots=True)
class LoadedImage:
    """An image read from an archive, whose layers are in the store but which is not registered yet."""

    config_raw: bytes
    manifest_raw: bytes
    references: tuple[reference.Reference, ...]
    #: The original manifest and indexes, if another node sent the image or its name has a digest. See the `origin`
    #: module.
    documents: tuple[bytes, ...] = ()


def load(
    source: BinaryIO | Path, layers: LayerStore, staging: Path, limits: ArchiveLimits, unpack_limits: UnpackLimits
) -> Iterator[LoadedImage]:
    """Yields each image in an archive after verifying and storing its layers.

    Raises:
        ArchiveRefused: the archive is malformed, unsafe or too large, or has no image for this platform.
    """
    if isinstance(source, Path):
        with source.open("rb") as file:
            yield from load(file, layers, staging, limits, unpack_limits)
        return
    with _Members(source, staging, limits) as members:
        documents = _documents(members) if ORIGIN_MEMBER in members else ()
        images = _docker_images(members) if "manifest.json" in members else _oci_images(members)
        for count, image in enumerate(images, start=1):
            if count > limits.images:
                raise LimitExceeded(f"the archive has more than {limits.images} images; load it in parts")
            _unpack(members, image, layers, limits, unpack_limits)
            yield LoadedImage(image.config_raw, image.manifest_raw, image.references, image.documents or documents)


@dataclass(frozen=True, slots=True)
class _LayerBlob:
    member: str
    #: The digest of the archived bytes, or None if only the diff ID is known.
    digest: str | None


@dataclass(frozen=True, slots=True)
class _ArchivedImage:
    config_raw: bytes
    manifest_raw: bytes
    layers: tuple[_LayerBlob, ...]
    references: tuple[reference.Reference, ...]
    documents: tuple[bytes, ...] = ()


def _unpack(
    members: _Members, image: _ArchivedImage, layers: LayerStore, limits: ArchiveLimits, unpack_limits: UnpackLimits
) -> None:
    document = read_config(image.config_raw)
    if len(document.diff_ids) != len(image.layers):
        raise ArchiveRefused(
            f"the archive's image has {len(image.layers)} layers but its config lists {len(document.diff_ids)}; "
            "create the archive again"
        )
    if len(image.layers) > limits.layers:
        raise LimitExceeded(f"the archive's image has more than {limits.layers} layers; build it with fewer steps")
    if document.config.platform.os != "linux":
        raise ArchiveRefused(f"the archive's image is for {document.config.platform}; load a Linux image")
    chains = digests.chain_ids(document.diff_ids)
    for blob, diff_id, chain_id in zip(image.layers, document.diff_ids, chains, strict=True):
        if layers.get(chain_id):
            continue
        # If the two digests are equal, unpacking verifies the blob anyway.
        if blob.digest is not None and blob.digest != diff_id:
            members.check(blob.member, blob.digest)
        parents = chains[: chains.index(chain_id)]
        layers.unpack(
            members.open(blob.member), diff_id=diff_id, chain_id=chain_id, parents=parents, limits=unpack_limits
        )


def _documents(members: _Members) -> tuple[bytes, ...]:
    listed = _sequence(_json(members.document(ORIGIN_MEMBER), ORIGIN_MEMBER), ORIGIN_MEMBER)
    if len(listed) > ORIGIN_DOCUMENTS_MAX:
        raise LimitExceeded(
            f"the archive lists more than {ORIGIN_DOCUMENTS_MAX} manifests for one image; check the node that sent it"
        )
    return tuple(members.blob(_text(digest, ORIGIN_MEMBER)) for digest in listed)


# ---- docker save ------------------------------------------------------------------------------------


def _docker_images(members: _Members) -> Iterator[_ArchivedImage]:
    manifest = _json(members.document("manifest.json"), "manifest.json")
    if not isinstance(manifest, list) or not manifest:
        raise _malformed("manifest.json is not a list of images")
    for item in manifest:
        config_name = _text(_mapping(item, "manifest.json").get("Config"), "manifest.json: Config")
        config_raw = members.document(config_name)
        digest = _digest_in_name(config_name)
        if digest and digests.of_bytes(config_raw) != digest:
            raise DigestMismatch(f"the archive's {config_name} does not match its digest; copy it again")
        names = [_text(layer, "manifest.json: Layers[]") for layer in _sequence(item.get("Layers"), "Layers")]
        layers = tuple(_LayerBlob(name, _digest_in_name(name)) for name in names)
        tags = tuple(_text(tag, "manifest.json: RepoTags[]") for tag in _sequence(item.get("RepoTags"), "RepoTags"))
        yield _ArchivedImage(config_raw, b"", layers, tuple(_reference(tag) for tag in tags))


def _digest_in_name(name: str) -> str | None:
    """Returns the digest in a member name such as `blobs/sha256/HEX` or, in older archives, `HEX.json`."""
    leaf = name.removeprefix("blobs/sha256/").removesuffix(".json")
    is_hex = len(leaf) == 64 and all(character in "0123456789abcdef" for character in leaf)
    return f"sha256:{leaf}" if is_hex else None


# ---- OCI layout -------------------------------------------------------------------------------------


def _oci_images(members: _Members) -> Iterator[_ArchivedImage]:
    if "index.json" not in members:
        raise ArchiveRefused(
            "the archive has neither manifest.json nor index.json, so it contains no image; create it with "
            "docker save or an OCI tool, or use orch image import for a root file system"
        )
    index = _mapping(_json(members.document("index.json"), "index.json"), "index.json")
    by_name: dict[tuple[reference.Reference, ...], list[manifests.Descriptor]] = {}
    for descriptor in _sequence(index.get("manifests"), "index.json: manifests"):
        if entry := manifests.index_entry(descriptor):
            by_name.setdefault(_names_of(descriptor, entry.digest), []).append(entry)
    found = False
    for names, entries in by_name.items():
        # Entries with the same name are the platforms of one image. Unnamed entries are separate images.
        groups = [entries] if names else [[entry] for entry in entries]
        for group in groups:
            if image := _oci_image(members, manifests.ImageIndex(tuple(group)), names):
                found = True
                yield image
    if not found:
        raise ArchiveRefused(
            f"the archive has no image for {parse_platform()}; create one for that platform, e.g. with --platform"
        )


def _oci_image(
    members: _Members, index: manifests.ImageIndex, names: tuple[reference.Reference, ...]
) -> _ArchivedImage | None:
    """Returns the image in an OCI layout's index that best matches this node's platform.

    Platforms that the index lists but the archive lacks are skipped. Falls back to an image that this node cannot run,
    and returns None if it finds no image.
    """
    documents: list[bytes] = []

    def fetch(entry: manifests.Descriptor) -> bytes | None:
        if members.blob_name(entry.digest) not in members:
            return None
        document = members.blob(entry.digest, entry.size_bytes)
        if any(name.digest for name in names) and len(documents) < ORIGIN_DOCUMENTS_MAX:
            documents.append(document)
        return document

    accepted = accepted_platforms()
    foreign = None
    for raw, manifest in manifests.search(index, accepted, fetch):
        if members.blob_name(manifest.config.digest) not in members:
            continue
        layers = tuple(
            _LayerBlob(members.blob_name(item.digest, item.size_bytes), item.digest) for item in manifest.layers
        )
        config_raw = members.blob(manifest.config.digest, manifest.config.size_bytes)
        image = _ArchivedImage(config_raw, raw, layers, names, tuple(documents))
        if is_accepted(read_config(image.config_raw).config, accepted):
            return image
        if foreign is None:
            foreign = image  # A node can store, save and push an image that it cannot run.
    return foreign


def _names_of(descriptor: Mapping[str, Any], digest: str) -> tuple[reference.Reference, ...]:
    """Returns the image name in the annotations of an index entry, as a tuple with one name or none.

    A bare tag is ignored, because it has no repository.
    """
    annotations = _mapping(descriptor.get("annotations"), "annotations")
    full = annotations.get(_FULL_NAME) or annotations.get(_REF_NAME) or ""
    text = _text(full, "annotations")
    return (_reference(text, digest),) if ":" in text or "/" in text else ()


# ---- the tar ----------------------------------------------------------------------------------------


class _Region:
    """A reader for one file of an image archive, which is a byte range of the spooled copy."""

    def __init__(self, file: BinaryIO, offset: int, size: int) -> None:
        self._file = file
        self._offset = offset
        self._left = size

    def read(self, size: int, /) -> bytes:
        if self._left == 0:
            return b""
        self._file.seek(self._offset)
        data = self._file.read(min(size, self._left))
        if not data:
            raise _malformed("it is truncated in the middle of a file")
        self._offset += len(data)
        self._left -= len(data)
        return data


class _Members:
    """Provides random access by name to the files in an image archive.

    The archive is a stream, so its files are first spooled to a temporary file, uncompressed.
    """

    def __init__(self, source: BinaryIO, staging: Path, limits: ArchiveLimits) -> None:
        self._limits = limits
        # An unnamed file leaves nothing behind if the process is killed.
        self._file = tempfile.TemporaryFile(dir=staging)  # noqa: SIM115 - closed by __exit__
        #: The offset and size of each member in the spooled file.
        self._extents: dict[str, tuple[int, int]] = {}
        self._links: dict[str, str] = {}
        tar_limits = UnpackLimits(entries=limits.members, unpacked_bytes=limits.unpacked_bytes)
        try:
            self._spool(TarStream(open_decompressed(source)[1], tar_limits))
        except BaseException:
            self._file.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def __contains__(self, name: object) -> bool:
        return name in self._extents or name in self._links

    def _spool(self, entries: TarStream) -> None:
        for entry in entries:
            name = _joined("", entry.name)
            if entry.kind is TarEntryKind.FILE:
                offset = self._file.tell()
                files.require_space(self._file.fileno(), entry.size)
                for position, data in entries.chunks(entry):
                    self._file.seek(offset + position)
                    self._file.write(data)
                self._file.seek(offset + entry.size)
                self._file.truncate()  # A sparse member can end with a hole, for which nothing was written.
                self._extents[name] = (offset, entry.size)
            elif entry.kind is TarEntryKind.SYMLINK:
                # Older `docker save` writes a layer that occurs twice as a link to its first copy.
                self._links[name] = _joined(name, entry.target)
            elif entry.kind is TarEntryKind.HARD_LINK:
                self._links[name] = _joined("", entry.target)

    def open(self, requested: str) -> _Region:
        name = _joined("", requested)
        for _ in range(_LINKS_MAX):
            if name in self._extents:
                return _Region(self._file, *self._extents[name])
            if name not in self._links:
                break
            name = self._links[name]
        raise _malformed(f"it refers to the missing file {requested[:200]!r}")

    def document(self, name: str) -> bytes:
        region = self.open(name)
        parts = []
        size = 0
        while data := region.read(CHUNK_BYTES):
            parts.append(data)
            size += len(data)
            if size > self._limits.document_bytes:
                raise LimitExceeded(
                    f"the archive's {name[:200]} has more than {self._limits.document_bytes} bytes; create it again"
                )
        return b"".join(parts)

    def blob_name(self, digest: str, size: int | None = None) -> str:
        name = "blobs/sha256/" + digests.hex_of(digest)
        is_comparable = name in self._extents and size is not None
        if is_comparable and self._extents[name][1] != size:
            raise DigestMismatch(
                f"the archive's {name} does not match the size in its descriptor; copy the archive again"
            )
        return name

    def blob(self, digest: str, size: int | None = None) -> bytes:
        name = self.blob_name(digest, size)
        raw = self.document(name)
        if digests.of_bytes(raw) != digest:
            raise DigestMismatch(f"the archive's {name} does not match its digest; copy the archive again")
        return raw

    def check(self, name: str, digest: str) -> None:
        """Verifies the content of the archive's file `name`, and raises `DigestMismatch` if it differs."""
        reader = HashingReader(self.open(name))
        reader.drain()
        if reader.digest() != digest:
            raise DigestMismatch(f"the archive's {name} does not match its digest; copy the archive again")


def _joined(name: str, target: str) -> str:
    """Returns the normalised archive path that `target` refers to, relative to the link `name`.

    The result is only used to look up a member of the archive, never as a file system path.
    """
    parts = [] if target.startswith("/") else name.split("/")[:-1]
    for part in target.split("/"):
        if part == "..":
            parts = parts[:-1]
        elif part not in ("", "."):
            parts.append(part)
    return "/".join(parts)


def _reference(text: str, digest: str | None = None) -> reference.Reference:
    """Parses an image name found in an archive, and checks any digest in the name against `digest`.

    Nodes trust the digests in their store, so an archive must not be able to claim another image's digest.

    Raises:
        ArchiveRefused: the name is invalid.
        DigestMismatch: the name has a different digest.
    """
    try:
        name = reference.parse(text)
    except InvalidReference as error:
        raise _malformed(f"it contains the invalid image name {text[:200]!r} ({error})") from error
    if name.digest not in (None, digest):
        raise DigestMismatch(f"the archive's image {name.familiar} does not have that digest; save it under a tag")
    return name


def _json(raw: bytes, name: str) -> Any:
    try:
        return json.loads(raw)
    except (ValueError, RecursionError) as error:
        raise _malformed(f"{name} is not JSON ({error})") from error


def _mapping(value: object, name: str) -> Mapping[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise _malformed(f"{name} is not an object")
    return value


def _sequence(value: object, name: str) -> Sequence[Any]:
    if value is None:
        return ()
    if not isinstance(value, list):
        raise _malformed(f"{name} is not a list")
    return value


def _text(value: object, name: str) -> str:
    if not isinstance(value, str):
        raise _malformed(f"{name} is not a string")
    return value


def _malformed(reason: str) -> ArchiveRefused:
    return ArchiveRefused(f"the image archive is malformed: {reason}; create or copy it again")
