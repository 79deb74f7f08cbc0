"""Converts extended attributes to and from tar headers, in the format that GNU tar and Docker use.

User attributes (`user.`), ACLs and file capabilities are copied. Attributes that control overlayfs never are. A file is
still copied if the destination cannot store its attributes.
"""

import errno
import os
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress

from orch_agent.id_ranges import IdShift

_COPIED_PREFIXES = ("user.", "security.capability", "system.posix_acl_")
_EXCLUDED_PREFIX = "user.overlay."
_IGNORED_ERRORS = {errno.ENOTSUP, errno.EPERM, errno.ENOSPC, errno.E2BIG}
# The tags of the ACL entries that contain a user or group ID (include/uapi/linux/posix_acl.h).
_ACL_TAGS_WITH_ID = (0x02, 0x08)
_ACL_HEADER_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
# The size of a revision 2 file capability. Revision 3 appends the ID of the user namespace's root user
# (include/uapi/linux/capability.h).
_CAPABILITY_V2_BYTES = 20


def _translate(name: str, value: bytes, convert: Callable[[int], int]) -> bytes:
    """Returns an extended attribute's value with `convert` applied to the user and group IDs inside it.

    Only ACLs and file capabilities contain IDs. Other values are returned unchanged.
    """
    if name.startswith("system.posix_acl_") and len(value) % _ACL_ENTRY.size == _ACL_HEADER_BYTES:
        return _translate_acl(value, convert)
    if name == "security.capability" and len(value) in (_CAPABILITY_V2_BYTES, _CAPABILITY_V2_BYTES + 4):
        return _translate_capability(value, convert)
    return value


def _translate_acl(value: bytes, convert: Callable[[int], int]) -> bytes:
    parts = [value[:_ACL_HEADER_BYTES]]
    for tag, access, owner in _ACL_ENTRY.iter_unpack(value[_ACL_HEADER_BYTES:]):
        parts.append(_ACL_ENTRY.pack(tag, access, convert(owner) if tag in _ACL_TAGS_WITH_ID else owner))
    return b"".join(parts)


def _translate_capability(value: bytes, convert: Callable[[int], int]) -> bytes:
    flags = value[:3]  # The fourth byte is the revision.
    sets = value[4:_CAPABILITY_V2_BYTES]
    root = convert(int.from_bytes(value[_CAPABILITY_V2_BYTES:], "little"))
    if root == 0:
        return flags + b"\2" + sets
    return flags + b"\3" + sets + root.to_bytes(4, "little")


def is_copied(name: str) -> bool:
    """Returns whether the extended attribute with this name is preserved when a file is copied."""
    return name.startswith(_COPIED_PREFIXES) and not name.startswith(_EXCLUDED_PREFIX)


def to_headers(descriptor: int, shift: IdShift) -> dict[str, bytes]:
    """Returns the extended attributes of an open file or directory that belong in its tar header, by name.

    IDs inside the values are converted to the container's. An O_PATH descriptor is sufficient.
    """
    path = f"/proc/self/fd/{descriptor}"
    headers = {}
    with suppress(OSError):
        for name in filter(is_copied, os.listxattr(path)):
            headers[name] = _translate(name, os.getxattr(path, name), shift.to_container)
    return headers


def apply_headers(headers: Mapping[str, bytes], descriptor: int, shift: IdShift) -> None:
    """Applies a tar entry's extended attributes to an open file or directory.

    Raises:
        OSError: an I/O error occurred.
    """
    for name, value in headers.items():
        if not is_copied(name):
            continue
        try:
            os.setxattr(descriptor, name, _translate(name, value, shift.to_host))
        except OSError as error:
            if error.errno not in _IGNORED_ERRORS:
                raise
