"""Published ports and the node's own programs: neither takes a port from the other.

The kernel passes the packets of a published port on whoever listens there: to publish port 22 would lock everybody out.
So a port is published where a socket of ours can be bound to it, and that socket keeps other programs from it.
"""

# pathlib is not loaded in this small process
# ruff: noqa: PTH115, PTH123, PTH208

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Collection, Iterable

from orch_network.addresses import IPV4, IPV6, Family, format_address

#: (host_ip, protocol, number), as ``PublishedPort.key``.
PortKey = tuple[str, str, int]
_KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_LISTENING = "0A"
#: The proxy listens at ports that we have published.
_OURS = b"orch_network.proxy.main"


class PortClaims:
    """The sockets that hold published ports, and the ports that others have."""

    def __init__(self) -> None:
        self._held: dict[PortKey, list[socket.socket]] = {}
        #: Ports that programs of the node have, with what is known of the program.
        self.refused: dict[PortKey, str] = {}

    def take(self, key: PortKey, families: Collection[Family]) -> bool:
        """Hold a port, if it is not held; False while a program of the node has it."""
        held = self._held.get(key)
        if held is not None:
            if key[0] or {each.family for each in held} == {each.number for each in families}:
                return True
            # The port leads to a network of other families now: the proxy may need the rest.
            self.release(key)
        holder = ""
        try:
            self._held[key] = bind_everywhere(key, families)
        except OSError as failure:
            # An address that this node does not have, or no room for a socket, is nobody else's claim.
            if failure.errno == errno.EADDRINUSE:
                holder = self.refused.get(key) or holder_of(key[1], key[2])
        if holder:
            self.refused[key] = holder
        else:
            self.refused.pop(key, None)
        return not holder

    def try_out(self, key: PortKey) -> str:
        """Who has a port: empty when it could be published, or is.

        Raises:
            OSError: the node does not have the address.
        """
        if any(held[1:] == key[1:] for held in self._held):
            return ""
        try:
            sockets = bind_everywhere(key, [IPV4])
        except OSError as failure:
            if failure.errno == errno.EADDRINUSE:
                return holder_of(key[1], key[2])
            raise
        for each in sockets:
            each.close()
        return ""

    def release(self, key: PortKey) -> None:
        """Let go of a port."""
        self.refused.pop(key, None)
        for held in self._held.pop(key, ()):
            held.close()

    def keep(self, keys: Iterable[PortKey]) -> None:
        """Let go of all ports but these."""
        for key in {*self._held, *self.refused} - set(keys):
            self.release(key)


def bind_everywhere(key: PortKey, families: Collection[Family]) -> list[socket.socket]:
    """Sockets bound to a port, at one address or at all of some families; none for protocols without sockets of ours.

    Raises:
        OSError: EADDRINUSE if somebody has the port, EADDRNOTAVAIL if the node does not have the address.
    """
    host_ip, protocol, number = key
    if protocol not in _KINDS:
        return []
    hosts = [host_ip] if host_ip else [format_address(family.any_address) for family in families]
    bound: list[socket.socket] = []
    try:
        for host in hosts:
            family = IPV6 if ":" in host else IPV4
            bound.append(socket.socket(family.number, _KINDS[protocol]))
            _bind(bound[-1], host, number)
    except OSError:
        for each in bound:
            each.close()
        raise
    return bound


def _bind(sock: socket.socket, host: str, number: int) -> None:
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    if sock.type == socket.SOCK_STREAM:
        # Connections of a server that has ended linger for a minute, and hold its port no longer.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((host, number))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)


def holder_of(protocol: str, number: int) -> str:
    """The program that has a port, as "nginx (pid 812)"; empty when it is one of ours."""
    inodes = set(_sockets_at(protocol, number))
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # it may have ended meanwhile
            if not inodes.isdisjoint(_open_files(pid)):
                return _name_of(pid)
    return "a program that cannot be seen from here"


def _open_files(pid: str) -> Iterable[str]:
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):  # it may have been closed meanwhile
            yield os.readlink(f"/proc/{pid}/fd/{fd}")


def _sockets_at(protocol: str, number: int) -> Iterable[str]:
    """The sockets of a port, as /proc names them."""
    for table in (protocol, f"{protocol}6"):
        try:
            with open(f"/proc/net/{table}", encoding="ascii") as file:
                lines = file.readlines()[1:]
        except OSError:
            continue  # a host without IPv6
        for words in map(str.split, lines):
            if int(words[1].rpartition(":")[2], 16) == number and (protocol == "udp" or words[3] == _LISTENING):
                yield f"socket:[{words[9]}]"


def _name_of(pid: str) -> str:
    if int(pid) == os.getpid():
        return ""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        if _OURS in file.read():
            return ""
    with open(f"/proc/{pid}/comm", encoding="utf-8", errors="replace") as file:
        return f"{file.read().strip()} (pid {pid})"
