"""Finds what lets a container get around the fence of a lease. See decision 108."""

from __future__ import annotations

from typing import Final

from orch_model.access.privileges import BIND, CAPABILITY, HOST_NETWORK, PRIVILEGED, all_privileges
from orch_proto.specs_pb2 import ContainerSpec

#: With these, a process can remove the fence, or send from another network namespace.
_LIFTS_FENCE: Final = {
    PRIVILEGED: "is privileged",
    HOST_NETWORK: "uses the host's network",
    "host-pid": "uses the host's PID namespace",
    **{f"{CAPABILITY}{name}": f"has cap_add {name}" for name in ("ALL", "NET_ADMIN", "SYS_ADMIN", "SYS_MODULE", "BPF")},
}


def fence_bypass(container: ContainerSpec, *, mounts_volume: bool = True) -> str:
    """Returns how a container could answer without a lease, as in "is privileged", or an empty string.

    Args:
        container: it mounts a volume with `failover`, or shares its network with one that does.
        mounts_volume: whether it is the former.
    """
    if any(hook.privileged for hook in (*container.post_start, *container.pre_stop)):
        return "has a privileged hook"
    for privilege in all_privileges(container):
        if privilege in _LIFTS_FENCE:
            return _LIFTS_FENCE[privilege]
        if mounts_volume and privilege.startswith(BIND):
            return f"can serve on a Unix socket in its writable bind mount {privilege.removeprefix(BIND)}"
    return ""
