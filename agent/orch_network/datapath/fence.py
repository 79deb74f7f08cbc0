"""Fencing of tasks: an nftables table that blocks a task's outgoing packets once its lease has expired.

The table is in the task's network namespace. The lease is stored as set elements with a timeout, so the kernel enforces
the deadline even if no orch process is running. The table is not part of the desired state, and reconciliation never
touches it. See decision 108.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing
from functools import cache
from typing import Final

from orch_network.addresses import IPV4, IPV6, Family
from orch_network.kernel import libnftables, netns
from orch_network.kernel.nftables import NFPROTO_INET, Definitions, Nftables

TABLE: Final = "orch_lease"
_BOTH_FAMILIES: Final = Family(NFPROTO_INET, 0, "inet", b"")
#: The two sets that each store the lease. The kernel takes a timeout, not a deadline, so a process that stalls between
#: reading the clock and the system call would extend the lease. To prevent that, a packet must match both sets, and
#: each set is changed only while the other set has a correct timeout.
_SETS: Final = ("first", "second")
_CHAIN: Final = "output"
_TEXT: Final = f"""
table inet {TABLE} {{
    set first {{ type nf_proto; flags timeout; }}
    set second {{ type nf_proto; flags timeout; }}
    chain {_CHAIN} {{
        type filter hook output priority -400; policy accept;
        oif lo accept
        meta nfproto @first meta nfproto @second accept comment "the lease of the task's volumes is valid"
        drop
    }}
}}
"""
_KEYS: Final = (bytes([IPV4.number]), bytes([IPV6.number]))
#: How much later than the deadline a set's elements may expire. The leader's safety margin before a failover covers
#: this delay.
_TOLERANCE_MS: Final = 500
#: A lease with less time left counts as expired. The kernel rounds a timeout down to its ticks, and a timeout of 0
#: would never expire.
_SHORTEST_MS: Final = 50


def boot_time_ms() -> int:
    """Returns the milliseconds since boot (CLOCK_BOOTTIME), which is the clock for the deadlines of leases.

    All processes share this clock, nobody can set it, and it keeps counting while the host is suspended.
    """
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def set_fence(namespaces: netns.Namespaces, path: str, until_ms: int, now_ms: Callable[[], int] = boot_time_ms) -> None:
    """Installs or renews a task's fence, which drops the task's outgoing packets after the deadline ``until_ms``.

    ``path`` is the mount point of the task's network namespace. The deadline is on the clock of `boot_time_ms`.
    Loopback traffic is never blocked.

    Raises:
        KernelError: The namespace cannot be opened, or nftables refused a change.
    """
    with closing(_open(namespaces, path)) as nftables:
        is_new = not nftables.rule_comments(TABLE)
        batch = nftables.batch("prepare the fence")
        if is_new:
            batch.add_table(TABLE)
            for definition in _compiled().sets.values():
                batch.add_set(definition)
        nftables.commit(batch)
        for name in _SETS:
            _fill(nftables, name, until_ms, now_ms)
        # The rules are added only after the sets are filled, so that a task that is already running loses no packets.
        batch = nftables.batch("install the fence")
        if is_new:
            batch.add_chain(_compiled().chains[_CHAIN])
            for rule in _compiled().rules[_CHAIN]:
                batch.add_rule(rule)
        nftables.commit(batch)


def lift_fence(namespaces: netns.Namespaces, path: str) -> None:
    """Removes the fence, if any, from the task namespace at ``path``, so that its traffic needs no lease any more.

    Raises:
        KernelError: The namespace cannot be opened, or nftables refused the change.
    """
    with closing(_open(namespaces, path)) as nftables:
        batch = nftables.batch("lift the fence")
        batch.add_table(TABLE)
        batch.delete_table(TABLE)
        nftables.commit(batch)


def _fill(nftables: Nftables, name: str, until_ms: int, now_ms: Callable[[], int]) -> None:
    """Refills one of the fence's sets with elements that expire at ``until_ms``.

    If the update took longer than the tolerance, the elements would expire too late, so the update is repeated. Once
    the deadline has passed, the set is simply emptied, which no delay can make wrong.
    """
    while True:
        started_ms = now_ms()
        has_ended = until_ms - started_ms < _SHORTEST_MS
        batch = nftables.batch("renew the lease")
        batch.flush_set(TABLE, name)
        if not has_ended:
            batch.add_expiring_elements(TABLE, name, _KEYS, until_ms - started_ms)
        nftables.commit(batch)
        if has_ended or now_ms() - started_ms <= _TOLERANCE_MS:
            return


def _open(namespaces: netns.Namespaces, path: str) -> Nftables:
    fd = netns.open_namespace(path)
    try:
        with namespaces.inside(fd):
            return Nftables(_BOTH_FAMILIES)
    finally:
        os.close(fd)


@cache
def _compiled() -> Definitions:
    """Compiles the fence's nftables table, and returns its definitions for copying into task namespaces.

    It is compiled in an empty namespace, because a running task's own tables could crash `libnftables`.
    """
    with closing(netns.Namespaces()) as namespaces, namespaces.inside_new() as fd:
        scratch = Nftables(_BOTH_FAMILIES)
    os.close(fd)
    with closing(scratch):
        libnftables.run(_TEXT, "compile the fence", scratch.netlink)
        return scratch.definitions(TABLE)
