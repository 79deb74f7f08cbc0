"""Image errors.

    ImageError
    ├── InvalidReference    an image name does not follow the grammar
    ├── ImageNotFound       this node has no image with that name or ID
    ├── ImageInUse          the image cannot be removed now
    ├── NotPermitted        the caller's scope or `orchd --deny` forbids the operation
    ├── DiskFull            there is not enough disk space
    ├── ArchiveRefused      an archive is malformed, unsafe or in an unknown format
    │   ├── DigestMismatch  its content does not match its digest
    │   └── LimitExceeded   it is larger than this node accepts
    └── StoreCorrupt        the store's own files are missing or damaged
        └── ImageDamaged    those of one image; it is also an ImageNotFound

Each message says what failed, why, and what to do.
"""

from orch_support.errors import AdvisedError


class ImageError(AdvisedError):
    """The base class of image errors."""


class InvalidReference(ImageError):
    """Raised by `reference.parse` for a name that the distribution grammar does not allow."""


class ImageNotFound(ImageError):
    """Raised by the store when neither a reference nor an ID matches."""


class NotPermitted(ImageError):
    """Raised for an image name that the caller may not use, or a privilege that a build does not have."""


class ImageInUse(ImageError):
    """Raised by `ImageStore.remove` when the image is used by a task or has other references."""


class DiskFull(ImageError):
    """Raised when an image would use the disk space reserved for tasks and managers."""


class ArchiveRefused(ImageError):
    """Raised when an archive or layer is malformed, unsafe or in an unknown format."""


class DigestMismatch(ArchiveRefused):
    """Raised when content does not match its digest."""


class LimitExceeded(ArchiveRefused):
    """Raised when an archive has more entries or bytes than `limits.UnpackLimits` allows."""


class StoreCorrupt(ImageError):
    """Raised when a file that the index refers to is missing or unreadable."""


class ImageDamaged(StoreCorrupt, ImageNotFound):
    """Raised when one of an image's files is damaged. The image is treated as missing, so it is fetched again."""


def changed_layer_error(diff_id: str) -> DigestMismatch:
    """Returns the error for a stored layer whose original tar cannot be reproduced.

    That happens if the layer's files were modified, or if its tar record, which has the original headers, is missing.
    """
    return DigestMismatch(
        f"cannot reproduce the layer {diff_id[:19]}: its files or its tar record have changed; remove the "
        "image from this node, and load, pull or build it again"
    )
