"""Implements `linux.netDevices`, which moves host network devices and their addresses into a container."""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import errno
import os
import struct

from orch_kernel import KernelError
from orch_kernel import process as kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# include/uapi/linux/netlink.h, rtnetlink.h, if_link.h, if_addr.h
_NETLINK_ROUTE = 0
_NEWLINK, _GETLINK, _NEWADDR, _GETADDR = 16, 18, 20, 22
_REQUEST, _ACK, _DUMP, _REPLACE, _CREATE = 1, 4, 0x300, 0x100, 0x400
_ERROR, _DONE = 2, 3
_IFLA_IFNAME, _IFLA_NET_NS_FD = 3, 28
_IFA_FLAGS = 8
_IFA_CACHEINFO = 6
_PERMANENT = 0x80
_GLOBAL = 0
_IFF_UP = 1
_RECEIVE_BYTES = 1 << 16
_TIMEOUT_S = 10.0


def _attribute(kind: int, payload: bytes) -> bytes:
    return struct.pack("=HH", len(payload) + 4, kind) + payload + bytes(-len(payload) % 4)


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= 4:
        length, kind = struct.unpack_from("=HH", data)
        if length < 4:
            return
        yield kind & 0x3FFF, data[4:length]
        data = data[(length + 3) & ~3 :]


class _Route:
    """An rtnetlink socket in the current network namespace."""

    def __init__(self) -> None:
        self._socket = _socket.socket(_socket.AF_NETLINK, _socket.SOCK_RAW, _NETLINK_ROUTE)
        self._socket.settimeout(_TIMEOUT_S)

    def close(self) -> None:
        self._socket.close()

    def request(self, kind: int, flags: int, body: bytes, what: str) -> list[tuple[int, bytes]]:
        """Sends a request and returns the (type, body) of each response message."""
        self._socket.send(struct.pack("=IHHII", 16 + len(body), kind, flags | _REQUEST, 1, 0) + body)
        found: list[tuple[int, bytes]] = []
        while True:
            data = self._socket.recv(_RECEIVE_BYTES)
            while len(data) >= 16:
                length, message_type, _, _, _ = struct.unpack_from("=IHHII", data)
                if message_type == _ERROR:
                    number = -struct.unpack_from("=i", data, 16)[0]
                    if number:
                        raise KernelError(what, number)
                    return found
                if message_type == _DONE:
                    return found
                found.append((message_type, data[16:length]))
                data = data[(length + 3) & ~3 :]


def _index(route: _Route, name: str) -> int:
    body = struct.pack("=BxHiII", 0, 0, 0, 0, 0) + _attribute(_IFLA_IFNAME, name.encode() + b"\0")
    responses = route.request(_GETLINK, _ACK, body, f"linux.netDevices: find {name}")
    if not responses:
        raise KernelError(f"linux.netDevices: find {name}", errno.ENODEV)
    return int(struct.unpack_from("=i", responses[0][1], 4)[0])


def _addresses(route: _Route, index: int) -> list[bytes]:
    """Returns a device's permanent global addresses as request bodies without the interface index."""
    found = []
    for _, body in route.request(
        _GETADDR, _DUMP, struct.pack("=BBBBi", 0, 0, 0, 0, 0), "linux.netDevices: read addresses"
    ):
        _, _, flags, scope, owner = struct.unpack_from("=BBBBi", body)
        attributes = list(_attributes(body[8:]))
        flags = next((struct.unpack("=I", value)[0] for kind, value in attributes if kind == _IFA_FLAGS), flags)
        if owner == index and scope == _GLOBAL and flags & _PERMANENT:
            copied = (_attribute(kind, value) for kind, value in attributes if kind not in (_IFA_CACHEINFO, 3))
            found.append(body[:4] + b"".join(copied))
    return found


def move_devices(devices: Sequence[tuple[str, str]], pid: int) -> None:
    """Moves devices, given as (host name, container name), into the network namespace of `pid` and brings them up.

    The kernel drops a device's addresses during the move, so its permanent global addresses are restored afterwards.

    Raises:
        KernelError: A device does not exist or cannot be moved.
    """
    if not devices:
        return
    own = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    theirs = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    host = _Route()
    moved = []
    try:
        for name, inside in devices:
            index = _index(host, name)
            addresses = _addresses(host, index)
            attributes = _attribute(_IFLA_NET_NS_FD, struct.pack("=I", theirs))
            attributes += _attribute(_IFLA_IFNAME, inside.encode() + b"\0")
            # A device cannot be renamed while it is up.
            host.request(_NEWLINK, _ACK, struct.pack("=BxHiII", 0, 0, index, 0, _IFF_UP), f"set {name} down")
            host.request(
                _NEWLINK, _ACK, struct.pack("=BxHiII", 0, 0, index, 0, 0) + attributes, f"linux.netDevices: move {name}"
            )
            moved.append((inside, addresses))
        kernel.setns(theirs, kernel.CLONE_NEWNET, "the container's network namespace")
        container = _Route()
        for inside, addresses in moved:
            index = _index(container, inside)
            for body in addresses:
                request = body[:4] + struct.pack("=i", index) + body[4:]
                container.request(
                    _NEWADDR, _ACK | _REPLACE | _CREATE, request, f"linux.netDevices: address of {inside}"
                )
            container.request(_NEWLINK, _ACK, struct.pack("=BxHiII", 0, 0, index, _IFF_UP, _IFF_UP), f"set {inside} up")
        container.close()
    finally:
        kernel.setns(own, kernel.CLONE_NEWNET, "the runtime's network namespace")
        host.close()
        os.close(own)
        os.close(theirs)
