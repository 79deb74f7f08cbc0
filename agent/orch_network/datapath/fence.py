"""A task's fence: a table that lets packets out of its namespace only until a deadline. See decision 108.

The kernel ends the lease, so it needs no process. The table is not part of the desired state: no repair touches it.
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
#: The kernel takes a timeout, not a deadline. A process that stalls between reading the clock and the system call would
#: therefore extend the lease. So a packet needs both sets, and one changes only while the other is right.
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
#: A set may last this much longer than the deadline. The leader's margin covers it.
_TOLERANCE_MS: Final = 500
#: The kernel rounds a timeout down to its ticks, and 0 means that there is none.
_SHORTEST_MS: Final = 50


def boot_time_ms() -> int:
    """Returns the clock of deadlines. All processes share it, nobody can set it, and it counts a suspend."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def set_fence(namespaces: netns.Namespaces, path: str, until_ms: int, now_ms: Callable[[], int] = boot_time_ms) -> None:
    """Lets packets leave the namespace at `path` until a time of `boot_time_ms`. Raises KernelError."""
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
        # The rules come last, so that a running task loses no packet.
        batch = nftables.batch("install the fence")
        if is_new:
            batch.add_chain(_compiled().chains[_CHAIN])
            for rule in _compiled().rules[_CHAIN]:
                batch.add_rule(rule)
        nftables.commit(batch)


def lift_fence(namespaces: netns.Namespaces, path: str) -> None:
    """Removes the fence, if there is one. Raises KernelError."""
    with closing(_open(namespaces, path)) as nftables:
        batch = nftables.batch("lift the fence")
        batch.add_table(TABLE)
        batch.delete_table(TABLE)
        nftables.commit(batch)


def _fill(nftables: Nftables, name: str, until_ms: int, now_ms: Callable[[], int]) -> None:
    """Gives a set the deadline, and repeats that if it took too long. Once the deadline has passed, nothing can."""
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
    """Compiles the table in an empty namespace, because `libnftables` must not see that of a running task."""
    with closing(netns.Namespaces()) as namespaces, namespaces.inside_new() as fd:
        scratch = Nftables(_BOTH_FAMILIES)
    os.close(fd)
    with closing(scratch):
        libnftables.run(_TEXT, "compile the fence", scratch.netlink)
        return scratch.definitions(TABLE)
