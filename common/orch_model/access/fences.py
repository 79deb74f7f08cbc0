"""Detects container settings that could bypass the fencing of a volume with automatic failover.

When a node's lease expires, a fence in the kernel blocks the traffic of the containers that mount the volume, to
prevent split brain. See decision 108.
"""

from __future__ import annotations

from typing import Final

from orch_model.access.privileges import BIND, CAPABILITY, HOST_NETWORK, PRIVILEGED, all_privileges
from orch_proto.specs_pb2 import ContainerSpec

#: The privileges with which a process can remove the fence or send from another network namespace, each with its
#: description for messages.
_LIFTS_FENCE: Final = {
    PRIVILEGED: "is privileged",
    HOST_NETWORK: "uses the host's network",
    "host-pid": "uses the host's PID namespace",
    **{f"{CAPABILITY}{name}": f"has cap_add {name}" for name in ("ALL", "NET_ADMIN", "SYS_ADMIN", "SYS_MODULE", "BPF")},
}


def fence_bypass(container: ContainerSpec, *, mounts_volume: bool = True) -> str:
    """Returns how a container could bypass failover fencing and keep serving after its node's lease expires.

    Args:
        container: a container that mounts a volume with `failover`, or shares the network namespace of such a
            container.
        mounts_volume: whether the container mounts the volume itself, rather than only sharing the network.

    Returns:
        A phrase such as "is privileged", or an empty string if the container cannot bypass the fence.
    """
    if any(hook.privileged for hook in (*container.post_start, *container.pre_stop)):
        return "has a privileged hook"
    for privilege in all_privileges(container):
        if privilege in _LIFTS_FENCE:
            return _LIFTS_FENCE[privilege]
        if mounts_volume and privilege.startswith(BIND):
            return f"can serve on a Unix socket in its writable bind mount {privilege.removeprefix(BIND)}"
    return ""
