"""Extended attributes of files that are copied: as headers of a tar, in the form that GNU tar and docker have.

Kept are a program's own (`user.`), access lists, and the capabilities of programs; never what steers overlayfs. A file
system that has no room for one is no reason to leave the file out.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress

from orch_agent.id_ranges import IdShift

_HEADER = "SCHILY.xattr."
_KEPT = ("user.", "security.capability", "system.posix_acl_")
_NEVER = "user.overlay."
_NOT_POSSIBLE = {errno.ENOTSUP, errno.EPERM, errno.ENOSPC, errno.E2BIG}
# include/uapi/linux/posix_acl.h: the entries that name a user or a group.
_ACL_TAGS_WITH_ID = (0x02, 0x08)
# include/uapi/linux/capability.h: revision 3 is revision 2 followed by the id of the namespace's root.
_CAPABILITY_V2_BYTES = 20


def _translate(name: str, value: bytes, convert: Callable[[int], int]) -> bytes:
    """Converts the user and group ids inside an access list or a file capability."""
    if name.startswith("system.posix_acl_") and len(value) % 8 == 4:
        return value[:4] + b"".join(
            struct.pack("<HHI", tag, access, convert(owner) if tag in _ACL_TAGS_WITH_ID else owner)
            for tag, access, owner in struct.iter_unpack("<HHI", value[4:])
        )
    if name == "security.capability" and len(value) in (_CAPABILITY_V2_BYTES, _CAPABILITY_V2_BYTES + 4):
        root = convert(int.from_bytes(value[_CAPABILITY_V2_BYTES:], "little"))
        flags, sets = value[:3], value[4:_CAPABILITY_V2_BYTES]
        return flags + b"\3" + sets + root.to_bytes(4, "little") if root else flags + b"\2" + sets
    return value


def is_copied(name: str) -> bool:
    """Whether an attribute goes with its file."""
    return name.startswith(_KEPT) and not name.startswith(_NEVER)


def headers_of(descriptor: int, shift: IdShift) -> dict[str, str]:
    """The tar headers for the attributes of an open file or folder; O_PATH is enough."""
    path = f"/proc/self/fd/{descriptor}"
    headers = {}
    with suppress(OSError):
        for name in filter(is_copied, os.listxattr(path)):
            # A tar's headers are text; bytes that are none come back as they were.
            value = _translate(name, os.getxattr(path, name), shift.to_container)
            headers[_HEADER + name] = value.decode(errors="surrogateescape")
    return headers


def set_from(headers: Mapping[str, str], descriptor: int, shift: IdShift) -> None:
    """Give an open file or folder the attributes that came with it.

    Raises:
        OSError: the disk failed.
    """
    for header, value in headers.items():
        name = header.removeprefix(_HEADER)
        if name == header or not is_copied(name):
            continue
        try:
            os.setxattr(descriptor, name, _translate(name, value.encode(errors="surrogateescape"), shift.to_host))
        except OSError as error:
            if error.errno not in _NOT_POSSIBLE:
                raise
