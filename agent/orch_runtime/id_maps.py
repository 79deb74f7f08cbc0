"""UID and GID mappings for user namespaces and idmapped mounts."""

from __future__ import annotations

import os

from orch_kernel import process as kernel
from orch_runtime.cgroups.interface import write_file

#: One line of uid_map or gid_map: the first ID inside, the first ID outside, and the number of IDs.
type IdMap = tuple[int, int, int]


def open_mapped_namespace(maps: tuple[IdMap, ...]) -> int:
    """Creates an empty user namespace with these maps for both users and groups, and returns its descriptor.

    Raises:
        KernelError: The kernel rejected the namespace or a map.
    """
    waiting, done = os.pipe()
    pid, pidfd = kernel.clone3(kernel.CLONE_NEWUSER)
    if pid == 0:
        os.close(done)
        os.read(waiting, 1)
        os._exit(0)
    try:
        for file in ("uid_map", "gid_map"):
            write_file(f"/proc/{pid}/{file}", "".join(f"{inside} {outside} {size}\n" for inside, outside, size in maps))
        return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        for fd in (waiting, done, pidfd):
            os.close(fd)
        os.waitpid(pid, 0)
