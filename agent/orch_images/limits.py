"""Resource limits for untrusted archives."""

from dataclasses import dataclass

MEBIBYTE = 1024 * 1024
GIBIBYTE = 1024 * MEBIBYTE


@dataclass(frozen=True, slots=True)
class UnpackLimits:
    """Limits for one layer. The defaults are several times what the largest public images need."""

    #: The number of entries in one layer. Each uses an inode, and the largest public layers have about 300,000.
    entries: int = 1_000_000

    #: The decompressed size of one layer.
    unpacked_bytes: int = 64 * GIBIBYTE

    #: The combined size of a layer and all layers below it.
    image_bytes: int = 128 * GIBIBYTE

    #: The length of a path. This is the kernel's PATH_MAX.
    path_bytes: int = 4096

    #: The number of components in a path, which limits the depth of directory walks and cleanup.
    path_depth: int = 255

    #: The size of a pax or GNU long-name header, which is held in memory.
    extended_header_bytes: int = 1 * MEBIBYTE


@dataclass(frozen=True, slots=True)
class ArchiveLimits:
    """Limits for a whole image archive."""

    #: The decompressed size of the outer tar.
    unpacked_bytes: int = 256 * GIBIBYTE

    #: The number of files in the outer tar. Each takes one entry in an in-memory table.
    members: int = 100_000

    #: The number of images in one archive.
    images: int = 1_000

    #: The number of layers in one image. overlayfs supports up to 500 lower directories.
    layers: int = 500

    #: The size of a manifest, config or index. The distribution specification suggests this limit for manifests.
    document_bytes: int = 4 * MEBIBYTE

    #: The number of labels of one image. This is limited because every listing of the node's images includes them.
    labels: int = 1_000

    #: The number of volumes that one image declares. The node creates them for each task.
    volumes: int = 250

    #: The number of indexes and manifests to read while looking for one platform's image.
    index_documents: int = 64


DEFAULT_UNPACK_LIMITS = UnpackLimits()
DEFAULT_ARCHIVE_LIMITS = ArchiveLimits()
#: The memory limit for decompressing an xz stream. Output from `xz -9` needs 65 MiB.
XZ_MEMORY_BYTES = 256 * MEBIBYTE
#: The maximum window size of a zstd stream, which corresponds to `zstd --long=29`.
ZSTD_WINDOW_BYTES = 512 * MEBIBYTE
#: The maximum compression ratio. Ordinary files reach about 10:1, and gzipped zeros reach 1,000:1.
EXPANSION_RATIO = 200
#: The output that decompression may produce beyond `EXPANSION_RATIO`, for layers with preallocated files such as an
#: empty database.
EXPANSION_MARGIN_BYTES = 1 * GIBIBYTE
