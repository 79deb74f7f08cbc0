"""Resource limits for untrusted archives."""

from dataclasses import dataclass

MEBIBYTE = 1024 * 1024
GIBIBYTE = 1024 * MEBIBYTE


@dataclass(frozen=True, slots=True)
class UnpackLimits:
    """Limits for one layer. The defaults are several times what the largest public images need."""

    #: Entries of one layer. The largest public layers hold about 300,000; each entry costs an inode.
    entries: int = 1_000_000

    #: Bytes of one layer after decompression.
    unpacked_bytes: int = 64 * GIBIBYTE

    #: Bytes of a layer together with all layers below it.
    image_bytes: int = 128 * GIBIBYTE

    #: Length of one path, the kernel's PATH_MAX.
    path_bytes: int = 4096

    #: Components of one path; keeps the directory walk and the clean-up shallow.
    path_depth: int = 255

    #: One pax or GNU long-name header; held in memory.
    extended_header_bytes: int = 1 * MEBIBYTE


@dataclass(frozen=True, slots=True)
class ArchiveLimits:
    """Limits for a whole image archive."""

    #: Bytes of the outer tar after decompression.
    unpacked_bytes: int = 256 * GIBIBYTE

    #: Files in the outer tar; each is held as one entry of a table in memory.
    members: int = 100_000

    #: Images in one archive.
    images: int = 1_000

    #: Layers of one image. overlayfs supports 500 lower directories.
    layers: int = 500

    #: One JSON document (manifest, config or index). The distribution specification suggests this for manifests.
    document_bytes: int = 4 * MEBIBYTE

    #: Indexes and manifests that are read to find the image for one platform.
    index_documents: int = 64


DEFAULT_UNPACK_LIMITS = UnpackLimits()
DEFAULT_ARCHIVE_LIMITS = ArchiveLimits()
#: Memory an xz stream may ask for; `xz -9` needs 65 MiB to decompress.
XZ_MEMORY_BYTES = 256 * MEBIBYTE
#: Largest window of a zstd stream, as written by `zstd --long=29`.
ZSTD_WINDOW_BYTES = 512 * MEBIBYTE
#: How many times its size compressed data may expand. Ordinary files reach about 10; gzip of zeros reaches 1,000.
EXPANSION_RATIO = 200
#: Output allowed on top of the ratio, for layers with preallocated files such as an empty database.
EXPANSION_ALLOWANCE_BYTES = 1 * GIBIBYTE
