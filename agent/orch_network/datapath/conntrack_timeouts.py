"""Raises the kernel's conntrack timeouts, so that idle flows keep their NAT mapping for long enough.

When a conntrack entry expires, its address translation is lost, and late replies no longer reach the client.
"""

from __future__ import annotations

from orch_network import limits
from orch_network.kernel import netns


def raise_timeouts() -> list[str]:
    """Increases the conntrack timeouts of the current network namespace to orch's minimums.

    Timeouts that are already longer are left alone.

    Returns:
        The names of the sysctls that were changed.
    """
    changed = []
    for timeout, minimum_s in limits.MIN_CONNTRACK_TIMEOUTS_S.items():
        name = f"netfilter/nf_conntrack_{timeout}"
        current = netns.read_sysctl(name)
        if current and int(current) < minimum_s:
            netns.write_sysctl(name, str(minimum_s))
            changed.append(name)
    return changed
