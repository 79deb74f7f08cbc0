"""Prevents conflicts between published ports and processes on the host.

NAT redirects a published port even if a process listens on it, so publishing port 22 would lock users out. A port is
therefore published only after a socket has been bound to it. That socket also stops other processes from binding the
port.

The socket is bound even if the node does not have the port's host address, because the address may be assigned at any
time, as in a failover.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH115, PTH123, PTH208

from __future__ import annotations

import contextlib
import errno
import os
import socket
import sys
from collections.abc import Collection, Iterable
from itertools import islice
from typing import NamedTuple

from orch_network.addresses import IPV4, IPV6, Family, format_address, parse_address

#: Identifies a published port as (host_ip, protocol, number), like ``PublishedPort.key``.
type PortKey = tuple[str, str, int]
_KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_LISTENING, _UNCONNECTED = "0A", "07"
_IP_FREEBIND = 15  # linux/in.h; it applies to IPv6 sockets too
_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
#: Strings that identify the command lines of the port proxy, the container shim and orch's HAProxy. The listeners of
#: these processes are not conflicts.
_OWN_COMMANDS = (b"orch_network.proxy.main", b"orch_agent.ingress.launcher", b"orch-routes.cfg")


class _HostSocket(NamedTuple):
    """A socket on the host, as listed in a file such as /proc/net/tcp.

    The local address and the state are in that file's hexadecimal notation.
    """

    address: str
    port: int
    state: str
    inode: str


class PortReservations:
    """Reserves published ports by binding sockets to them, and tracks the ports that host processes already use."""

    def __init__(self) -> None:
        self._sockets: dict[PortKey, list[socket.socket]] = {}
        #: Ports that are in use on the host, each with a description of the process.
        self.conflicts: dict[PortKey, str] = {}

    def reserve(self, key: PortKey, families: Collection[Family]) -> bool:
        """Reserves a published port by binding a socket to it. Returns False if a host process is using the port.

        Reserving a port again has no effect, unless its address families have changed.
        """
        held = self._sockets.get(key)
        if held is not None:
            host_ip, _, _ = key
            has_same_families = {sock.family for sock in held} == {family.number for family in families}
            if host_ip or has_same_families:
                return True
            # The port moved to a network with different address families. Release all its sockets, because the port
            # proxy may need to listen in the family that the network lacks.
            self.release(key)
        used_by = ""
        try:
            self._sockets[key] = bind_port(key, families)
        except OSError as failure:
            if _is_in_use(key, failure):
                used_by = self.conflicts.get(key) or find_port_owner(key)
        if used_by:
            self.conflicts[key] = used_by
        else:
            self.conflicts.pop(key, None)
        return not used_by

    def probe(self, key: PortKey) -> str:
        """Checks whether a host process uses a port, without reserving the port.

        Returns a description of the process, or "" if the port is free or orch has already published it.
        """
        is_published_at_any_address = any(held[1:] == key[1:] for held in self._sockets)
        if is_published_at_any_address:
            return ""
        try:
            sockets = bind_port(key, [IPV4])
        except OSError as failure:
            return find_port_owner(key) if _is_in_use(key, failure) else ""
        for sock in sockets:
            sock.close()
        return ""

    def release(self, key: PortKey) -> None:
        """Closes the sockets that reserve a port, and forgets any conflict that was recorded for the port."""
        self.conflicts.pop(key, None)
        for held in self._sockets.pop(key, ()):
            held.close()

    def retain(self, keys: Iterable[PortKey]) -> None:
        """Releases the reservations of all ports except the given ones."""
        for key in {*self._sockets, *self.conflicts} - set(keys):
            self.release(key)


def _is_in_use(key: PortKey, failure: OSError) -> bool:
    """Returns whether another socket is using a port, given the error with which binding the port failed.

    For errors other than EADDRINUSE, as on a link-local address, the port may still be in use, so the host's sockets
    are searched.
    """
    return failure.errno == errno.EADDRINUSE or any(_sockets_at(key))


def lacks_address(host_ip: str) -> bool:
    """Returns whether ``host_ip``, the host address of a published port, is currently not an address of this node."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host_ip else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((host_ip, 0))
    except OSError:
        return True
    return False


def bind_port(key: PortKey, families: Collection[Family]) -> list[socket.socket]:
    """Binds sockets to a TCP or UDP port, on its host address or else on the wildcard address of each family.

    Returns the bound sockets, or an empty list for other protocols.

    Raises:
        OSError: The port is in use (EADDRINUSE), or the address cannot be bound.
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
    sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
    sock.bind((host, number))
    # This socket never listens, so if SO_REUSEADDR stayed set, another process could bind the port too.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)


def find_port_owner(key: PortKey) -> str:
    """Returns a description of the host process that uses a port, such as "nginx (pid 812)".

    Returns "" if only orch's own processes use the port, and "an unknown process" if no owner can be found.
    """
    inodes = set(_sockets_at(key))
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process may have exited
            if held := inodes.intersection(_open_files(pid)):
                if process := _describe_process(pid):
                    return process
                inodes -= held
                if not inodes:
                    return ""
    return "an unknown process"


def is_listened_on(number: int) -> bool:
    """Returns whether any socket on the host listens on this TCP port.

    A socket that only reserves a published port does not count, because it is bound but never listens.
    """
    return any(_sockets_at(("", "tcp", number)))


def _open_files(pid: str) -> Iterable[str]:
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):  # the descriptor may have been closed
            yield os.readlink(f"/proc/{pid}/fd/{fd}")


def server_ports(protocol: str) -> dict[int, set[bytes]]:
    """Returns the ports on which the host has servers, each with the packed addresses to which they are bound.

    A server is a listening socket if ``protocol`` is "tcp", and an unconnected socket if it is "udp".
    """
    ports: dict[int, set[bytes]] = {}
    for sock in _sockets(protocol):
        if sock.state in (_LISTENING, _UNCONNECTED):
            ports.setdefault(sock.port, set()).add(_read_address(sock.address))
    return ports


def _sockets_at(key: PortKey) -> Iterable[str]:
    """Yields the host's sockets that use a port, each as "socket:[INODE]" like the symlinks in /proc/PID/fd."""
    host_ip, protocol, number = key
    for sock in _sockets(protocol):
        if sock.port != number:
            continue
        if not host_ip or _overlaps(_read_address(sock.address), parse_address(host_ip, "host_ip")):
            yield f"socket:[{sock.inode}]"


def _sockets(protocol: str) -> Iterable[_HostSocket]:
    """Yields the host's IPv4 and IPv6 sockets of one protocol: all UDP sockets, or the TCP sockets that listen."""
    for table in (protocol, f"{protocol}6"):
        with contextlib.suppress(OSError):  # a host without IPv6 lacks the second file
            yield from _read_sockets(f"/proc/net/{table}", only_listeners=protocol != "udp")


def _read_sockets(path: str, *, only_listeners: bool) -> list[_HostSocket]:
    sockets = []
    with open(path, encoding="ascii") as file:
        for line in islice(file, 1, None):
            columns = line.split()
            state = columns[3]
            if only_listeners and state != _LISTENING:
                break  # listeners come first, and a busy host has very many connections
            address, _, port = columns[1].partition(":")
            sockets.append(_HostSocket(address, int(port, 16), state, inode=columns[9]))
    return sockets


def _read_address(text: str) -> bytes:
    """Converts a hexadecimal address from a file such as /proc/net/tcp to packed bytes.

    The file lists addresses as 32-bit words in host byte order. An IPv4-mapped address is returned as IPv4.
    """
    words = (int(text[start : start + 8], 16) for start in range(0, len(text), 8))
    return b"".join(word.to_bytes(4, sys.byteorder) for word in words).removeprefix(_MAPPED_PREFIX)


def _overlaps(bound: bytes, published: bytes) -> bool:
    if len(bound) != len(published):
        return bound == IPV6.any_address  # an IPv6 wildcard socket may accept IPv4 too
    wildcard = bytes(len(bound))
    return bound == published or wildcard in (bound, published)


def _describe_process(pid: str) -> str:
    if int(pid) == os.getpid():
        return ""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        command = file.read()
    if any(own in command for own in _OWN_COMMANDS):
        return ""
    with open(f"/proc/{pid}/comm", encoding="utf-8", errors="replace") as file:
        return f"{file.read().strip()} (pid {pid})"
