"""Prevents conflicts between published ports and programs on the host.

NAT redirects a published port even if a program listens on it, so publishing port 22 would lock users out. A port is
therefore published only after a socket has been bound to it. That socket also keeps other programs off the port.
"""

# pathlib is avoided to save memory.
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
#: These identify the command lines of the proxy, the keeper and orch's HAProxy. Their listeners are not conflicts.
_OWN_COMMANDS = (b"orch_network.proxy.main", b"orch_agent.ingress.launcher", b"orch-routes.cfg")


class PortReservations:
    """The sockets that reserve published ports, and the ports that could not be reserved."""

    def __init__(self) -> None:
        self._sockets: dict[PortKey, list[socket.socket]] = {}
        #: Ports that are in use on the host, each with a description of the program.
        self.conflicts: dict[PortKey, str] = {}

    def reserve(self, key: PortKey, families: Collection[Family]) -> bool:
        """Reserves a port unless it is already reserved. Returns False if a host program is using it."""
        held = self._sockets.get(key)
        if held is not None:
            if key[0] or {sock.family for sock in held} == {family.number for family in families}:
                return True
            # The port moved to a network with different families. The proxy may need the one that is released.
            self.release(key)
        holder = ""
        try:
            self._sockets[key] = bind_port(key, families)
        except OSError as failure:
            # Other errors, such as a non-local address or too many open files, are not conflicts.
            if failure.errno == errno.EADDRINUSE:
                holder = self.conflicts.get(key) or find_port_owner(key[1], key[2])
        if holder:
            self.conflicts[key] = holder
        else:
            self.conflicts.pop(key, None)
        return not holder

    def probe(self, key: PortKey) -> str:
        """Returns the program that uses a port, or "" if the port is free or already published.

        Raises:
            OSError: The node does not have the address.
        """
        if any(held[1:] == key[1:] for held in self._sockets):
            return ""
        try:
            sockets = bind_port(key, [IPV4])
        except OSError as failure:
            if failure.errno == errno.EADDRINUSE:
                return find_port_owner(key[1], key[2])
            raise
        for sock in sockets:
            sock.close()
        return ""

    def release(self, key: PortKey) -> None:
        """Releases a port."""
        self.conflicts.pop(key, None)
        for held in self._sockets.pop(key, ()):
            held.close()

    def retain(self, keys: Iterable[PortKey]) -> None:
        """Releases all ports except the given ones."""
        for key in {*self._sockets, *self.conflicts} - set(keys):
            self.release(key)


def bind_port(key: PortKey, families: Collection[Family]) -> list[socket.socket]:
    """Binds a TCP or UDP port on its host address, or on the wildcard address of each family.

    Returns no sockets for other protocols.

    Raises:
        OSError: The port is in use (EADDRINUSE), or the node does not have the address (EADDRNOTAVAIL).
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
        for sock in bound:
            sock.close()
        raise
    return bound


def _bind(sock: socket.socket, host: str, number: int) -> None:
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    if sock.type == socket.SOCK_STREAM:
        # Ignore the TIME_WAIT connections of a server that has exited.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((host, number))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)


def find_port_owner(protocol: str, number: int) -> str:
    """Describes the program that uses a port, as in "nginx (pid 812)". Returns "" if it is part of orch."""
    inodes = set(_sockets_at(protocol, number))
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process may have exited
            if not inodes.isdisjoint(_open_files(pid)):
                return _describe_process(pid)
    return "an unknown program"


def is_listened_on(number: int) -> bool:
    """Returns whether any socket listens on a TCP port. One that merely reserves a published port does not."""
    return any(_sockets_at("tcp", number))


def _open_files(pid: str) -> Iterable[str]:
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):  # the descriptor may have been closed
            yield os.readlink(f"/proc/{pid}/fd/{fd}")


def _sockets_at(protocol: str, number: int) -> Iterable[str]:
    """Yields the sockets bound to a port, in the format of the links in /proc/PID/fd."""
    for table in (protocol, f"{protocol}6"):
        try:
            with open(f"/proc/net/{table}", encoding="ascii") as file:
                lines = file.readlines()[1:]
        except OSError:
            continue  # a host without IPv6
        for words in map(str.split, lines):
            if int(words[1].rpartition(":")[2], 16) == number and (protocol == "udp" or words[3] == _LISTENING):
                yield f"socket:[{words[9]}]"


def _describe_process(pid: str) -> str:
    if int(pid) == os.getpid():
        return ""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        command = file.read()
    if any(own in command for own in _OWN_COMMANDS):
        return ""
    with open(f"/proc/{pid}/comm", encoding="utf-8", errors="replace") as file:
        return f"{file.read().strip()} (pid {pid})"
