"""The extended attributes that files keep when they are unpacked or copied."""

import errno
import os
from collections.abc import Mapping

_KEPT = ("user.", "security.capability", "system.posix_acl_")
#: Errors which mean that the file system or the type of file does not support an attribute. containerd ignores these
#: too.
_UNSUPPORTED = (errno.ENOTSUP, errno.EPERM)


def is_kept(name: str) -> bool:
    """Returns whether an extended attribute is preserved when a file is unpacked or copied.

    Attributes that are specific to overlayfs or to a host's security module are dropped.
    """
    return name.startswith(_KEPT) and not name.startswith("user.overlay.") and "\0" not in name


def apply(descriptor: int, attributes: Mapping[str, bytes]) -> None:
    """Sets extended attributes on an open file or directory, skipping excluded and unsupported ones."""
    for name, value in attributes.items():
        if is_kept(name):
            try:
                os.setxattr(descriptor, name, value)
            except OSError as error:
                if error.errno not in _UNSUPPORTED:
                    raise


def kept(path: str) -> dict[str, bytes]:
    """Returns the extended attributes of a file that a copy should keep, sorted by name.

    Symlinks are not followed.
    """
    names = sorted(filter(is_kept, os.listxattr(path, follow_symlinks=False)))
    return {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
