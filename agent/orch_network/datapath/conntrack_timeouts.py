"""Connection tracking timeouts. When an entry expires its address translation is lost, and late replies with it."""

from __future__ import annotations

from orch_network import limits
from orch_network.kernel import netns


def raise_timeouts() -> list[str]:
    """Raises the current namespace's timeouts to orch's minimums. Longer timeouts are left alone.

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
