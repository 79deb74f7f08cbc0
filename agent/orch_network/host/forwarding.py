"""Turns on the host's IP forwarding, and decides whether packets other than orch's own may be forwarded.

The forwarding sysctl makes the host a router for all its neighbours. So if orch enables the sysctl, it records that
fact, and by default allows only its own traffic and that of programs which use NAT, such as Docker. Both the record and
the sysctl last until the host reboots.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH121, PTH123, PTH208

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Sequence

from msgspec import Struct

from orch_kernel.user_namespace import in_user_namespace
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family
from orch_network.fields import read
from orch_network.kernel import netns
from orch_network.kernel.nftables import Hook, Nftables
from orch_network.protocol import ForwardingMode
from orch_network.store import DesiredStateStore

SYSCTLS = {IPV4: "ipv4/ip_forward", IPV6: "ipv6/conf/all/forwarding"}
_SYSCTL_PATHS = ("/etc/sysctl.conf", "/etc/sysctl.d", "/run/sysctl.d", "/usr/lib/sysctl.d")
_LEGACY_TABLES = {IPV4: "/proc/net/ip_tables_names", IPV6: "/proc/net/ip6_tables_names"}
_KIND, _KEY = "forwarding", "node"


class HostForwarding:
    """Decides whether the host's IP forwarding is restricted to orch's own traffic.

    The decision depends on the operator's `ForwardingMode`, and on the address families for which orch itself turned
    forwarding on. Both are stored, so that they survive a restart of the process.
    """

    def __init__(self, store: DesiredStateStore, nftables: Nftables) -> None:
        self._store = store
        self._nftables = nftables
        record = next(store.load(_KIND, _read_record), None)
        if record is None:
            record = (ForwardingMode.AUTO, self._unrecorded_claims())
        self._mode, self._claimed = record
        self._save()

    def _unrecorded_claims(self) -> set[Family]:
        """Guesses for which address families orch has enabled forwarding, if the record is missing."""
        used = (family for family in SYSCTLS if limits.TABLE in self._nftables.for_family(family).tables())
        return {family for family in used if not self._is_used_by_others(family)}

    def _save(self) -> None:
        self._store.save(_KIND, _KEY, _Record(self._mode, IPv4=IPV4 in self._claimed, IPv6=IPV6 in self._claimed))

    def set_mode(self, mode: ForwardingMode) -> None:
        """Stores the forwarding mode that the operator has chosen. The caller updates the firewall rules."""
        self._mode = mode
        self._save()

    def claim(self, family: Family) -> None:
        """Records that orch, rather than other software, is about to turn on IP forwarding for this address family."""
        self._claimed.add(family)
        self._save()

    def is_restricted(self, family: Family) -> bool:
        """Returns whether the host should forward only packets from and to orch's links, for this address family."""
        if self._mode is ForwardingMode.AUTO:
            return family in self._claimed
        # A kernel without IPv6 lacks the sysctl.
        return self._mode is ForwardingMode.OWN and bool(netns.read_sysctl(SYSCTLS[family]))

    @property
    def allows_translated(self) -> bool:
        """Whether restricted forwarding also allows the connections whose addresses another program translates."""
        return self._mode is ForwardingMode.AUTO

    def release(self) -> None:
        """Turns IP forwarding off again for the address families in which orch turned it on.

        Forwarding stays on if it is not restricted to orch, or if other software on the host seems to rely on it.
        """
        for family in self._claimed:
            if self.is_restricted(family) and not self._is_used_by_others(family):
                netns.write_sysctl(SYSCTLS[family], "0")

    def _is_used_by_others(self, family: Family) -> bool:
        """Returns whether a NAT table or a sysctl file suggests that other software relies on IP forwarding."""
        for listed in self._nftables.for_family(family).all_chains():
            translates_sources = listed.chain.kind == "nat" and listed.chain.hook == Hook.POSTROUTING
            # The prefix also covers the tables of playgrounds.
            if translates_sources and not listed.table.startswith(limits.TABLE):
                return True
        if "nat" in legacy_tables(family):
            return True
        return _has_boot_settings() and bool(enabling_file(family))


class _Record(Struct, frozen=True):
    mode: ForwardingMode
    IPv4: bool
    IPv6: bool


def _read_record(value: object) -> tuple[ForwardingMode, set[Family]]:
    record = read(value, _Record, "stored forwarding")
    claims = {IPV4: record.IPv4, IPV6: record.IPv6}
    return record.mode, {family for family, is_claimed in claims.items() if is_claimed}


def turn_on(family: Family) -> None:
    """Turns on the host's IP forwarding for one address family.

    For IPv6, it first raises accept_ra from 1 to 2 on every link. Otherwise a host that forwards would ignore router
    advertisements, and lose the default route that they provide.
    """
    if family is IPV6:
        for link_name in ("default", *(name for _, name in socket.if_nameindex())):
            name = f"ipv6/conf/{link_name}/accept_ra"
            if netns.read_sysctl(name) == "1":
                netns.write_sysctl(name, "2")
    netns.write_sysctl(SYSCTLS[family], "1")


def legacy_tables(family: Family) -> list[str]:
    """Returns the names of the tables of legacy iptables, whose rules orch cannot read."""
    return _lines(_LEGACY_TABLES[family])


def _has_boot_settings() -> bool:
    """Returns whether the process is in the host's initial network namespace, to which the sysctl files apply at boot.

    A rootless node and the nodes of a playground each have their own namespace.
    """
    try:
        return not in_user_namespace() and os.path.samefile("/proc/1/ns/net", "/proc/self/ns/net")
    except OSError:
        return True


def enabling_file(family: Family, paths: Sequence[str] = _SYSCTL_PATHS) -> str:
    """Returns the path of a sysctl.d(5) file that turns on IP forwarding at boot, or "" if there is none.

    ``paths`` are the files and directories to search.
    """
    settings = {f"net/{SYSCTLS[family]}=1", f"net/{family.name.lower()}/conf/all/forwarding=1"}
    files = list(paths)
    for path in paths:
        with contextlib.suppress(OSError):
            files += [f"{path}/{name}" for name in os.listdir(path) if name.endswith(".conf")]
    for path in files:
        if any(_normalise(line) in settings for line in _lines(path)):
            return path
    return ""


def _normalise(line: str) -> str:
    """Converts a line of a sysctl file to the form ``net/ipv4/ip_forward=1``, so that it can be compared.

    sysctl.d(5) allows spaces, dots in place of slashes, and a leading "-" that ignores errors.
    """
    return "".join(line.split()).replace(".", "/").removeprefix("-")


def _lines(path: str) -> list[str]:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read().splitlines()
    except OSError:
        return []
