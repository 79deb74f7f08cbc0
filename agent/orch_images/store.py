"""The node's image store with everything that reads archives. Only helper processes use it (decision 127)."""

from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, override

from orch_images import archive, digests, origin, reference, rootfs
from orch_images.catalog import ImageCatalog
from orch_images.errors import DigestMismatch
from orch_images.layers.store import LayerStore
from orch_images.model import ImageInfo, write_config


class ImageStore(ImageCatalog):
    """An `ImageCatalog` that can also add images from archives, and unpack and pack their layers."""

    layers: LayerStore

    @override
    def _open_layers(self) -> LayerStore:
        return LayerStore(self.root / "layers", self._staging, durable=self._durable, is_for_team=bool(self.scope.team))

    def list(self) -> tuple[ImageInfo, ...]:
        """Returns all images that `scan` yields."""
        return tuple(self.scan())

    def load(self, source: BinaryIO | Path) -> tuple[ImageInfo, ...]:
        """Loads all images from a `docker save` or OCI archive (plain, gzip, xz, bzip2 or zstd).

        Each image becomes visible once its digests are verified. If one fails, earlier images stay loaded. The results
        have only the names that the archive gives them.

        Raises:
            ArchiveRefused: the archive is malformed, unsafe or too large.
        """
        with self.ingesting():
            found = archive.load(source, self.layers, self._staging, self._archive_limits, self._unpack_limits)
            infos = []
            for image in found:
                names = self.permitted(image.references, is_verified=True)
                info = self.register(
                    image.config_raw,
                    references=names,
                    manifest_raw=image.manifest_raw,
                    indexes=image.documents,
                    is_loaded=True,
                )
                self.announce("load", info)
                infos.append(replace(info, references=tuple(sorted(name.familiar for name in names))))
        self.collect_garbage()
        return tuple(infos)

    def accept(self, source: BinaryIO | Path, requested: str, name: str, tagged_at_unix_ms: int = 0) -> ImageInfo:
        """Loads one requested image from another node's archive, which may omit layers that this node has.

        Names in the archive are ignored. The image gets only `name` and the requested digest, once verified.

        Args:
            source: the archive.
            requested: the image's ID, or a registry reference with a digest.
            name: the name to assign, or "" for none.
            tagged_at_unix_ms: when the name was assigned on the other node. A later local assignment is kept.

        Raises:
            ArchiveRefused: the archive is malformed, unsafe or too large, or contains a different image.
            InvalidReference: the name is malformed.
        """
        parsed = reference.parse(name) if name else None
        pinned = reference.parse(requested) if "@" in requested else None
        with self.ingesting():
            found = archive.load(source, self.layers, self._staging, self._archive_limits, self._unpack_limits)
            images = list(found)
            ids = [digests.of_bytes(image.config_raw) for image in images]
            # A registry's digest is not the image's ID, so `origin.names` checks it before the image gets a name.
            is_expected = len(ids) == 1 if pinned else ids == [requested]
            if not is_expected:
                raise DigestMismatch(
                    f"the archive received for {name} is not the image {requested[:19]}; check the node that sent it"
                )
            # The second copy that the leader keeps of an image has no manifests, so it cannot prove a digest. An image
            # sent from that copy gets no name.
            if parsed is None or (parsed.digest and not pinned and not images[0].documents):
                return self.register(images[0].config_raw)
            documents = origin.referring_documents(ids[0], images[0].documents)
            names = origin.names(pinned or parsed, documents)
            info = self.register(
                images[0].config_raw,
                references=names if parsed.digest else (parsed, *names),
                manifest_raw=documents[0] if documents else b"",
                indexes=documents[1:],
                tagged_at_unix_ms=tagged_at_unix_ms,
                is_loaded=not pinned,
            )
        self.announce("pull", info, parsed)
        self.collect_garbage()
        return info

    def import_rootfs(
        self, tar: BinaryIO | Path, name: str | None, *, configure: rootfs.ConfigEdit | None = None, platform: str = ""
    ) -> ImageInfo:
        """Creates a single-layer image from a root file system archive (plain, gzip, xz, bzip2 or zstd).

        `configure` changes the image's default configuration. `platform` is OS/ARCH[/VARIANT]; the default is this
        node's.

        Raises:
            ArchiveRefused: the tar is malformed, unsafe or too large.
            InvalidReference: the name is malformed.
        """
        names = self.permitted((reference.parse(name),) if name else ())
        with self.ingesting():
            document = rootfs.import_rootfs(tar, self.layers, self._unpack_limits, configure, platform)
            info = self.register(write_config(document), references=names)
        for each in names:
            self.announce("tag", info, each)
        self.announce("import", info)
        self.collect_garbage()
        return info
