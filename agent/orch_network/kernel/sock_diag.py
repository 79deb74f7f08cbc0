"""Lists and aborts the TCP sockets of the calling thread's network namespace.

Source: sock_diag(7).
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final

from orch_kernel import KernelError
from orch_network.addresses import IPV4, IPV6
from orch_network.kernel.netlink import NetlinkSocket, Request

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY, _SOCK_DESTROY = 20, 21
_ESTABLISHED, _LISTEN = 1 << 1, 1 << 10
#: The layout of struct inet_diag_req_v2: the family, the protocol, the states and the socket's ID.
_REQUEST: Final = struct.Struct("=BB2xI48s")
#: Extracts the socket's ID and its owner's user ID from struct inet_diag_msg.
_RESPONSE: Final = struct.Struct("=4x48s12xI")
#: Extracts the remote port and address from a socket's ID.
_REMOTE: Final = struct.Struct("!2xH16x16s12x")
#: Extracts the local port and address from struct inet_diag_msg.
_LOCAL: Final = struct.Struct("!4xH2x16s")


def listeners() -> Iterator[tuple[bytes, int]]:
    """Yields the packed address and the port of each listening TCP socket.

    Raises:
        KernelError: The kernel was built without CONFIG_INET_DIAG, or cannot load that module.
    """
    with closing(NetlinkSocket(_NETLINK_SOCK_DIAG)) as netlink:
        for family in (IPV4, IPV6):
            body = _REQUEST.pack(family.number, socket.IPPROTO_TCP, _LISTEN, b"")
            for found in netlink.stream(Request("list listening sockets", _SOCK_DIAG_BY_FAMILY, 0, body)):
                port, address = _LOCAL.unpack_from(found)
                yield address[: family.size_bytes], port


def abort_connections(address: str, user_id: int) -> int:
    """Aborts a Unix user's established TCP connections to an address, given as ``IPV4:PORT`` or ``[IPV6]:PORT``.

    This makes HAProxy react as if a task had crashed. HAProxy's own ``shutdown sessions`` is not equivalent: in version
    3.0, it closes the client's connection instead of sending 502.

    Returns:
        The number of aborted connections. It is 0 if the kernel was built without CONFIG_INET_DIAG_DESTROY.
    """
    host, _, port = address.rpartition(":")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    remote = _REMOTE.pack(int(port), ip_address(host.strip("[]")).packed)

    def body(socket_id: bytes) -> bytes:
        return _REQUEST.pack(family, socket.IPPROTO_TCP, _ESTABLISHED, socket_id)

    already_closed = frozenset({errno.ENOENT, errno.ESTALE})
    count = 0
    with suppress(KernelError), closing(NetlinkSocket(_NETLINK_SOCK_DIAG)) as netlink:
        # The kernel filters only by port, so the address and the user are compared here.
        for found in netlink.dump(Request("list connections", _SOCK_DIAG_BY_FAMILY, 0, body(remote))):
            socket_id, owner = _RESPONSE.unpack_from(found)
            if owner == user_id and _REMOTE.unpack(socket_id) == _REMOTE.unpack(remote):
                netlink.execute([Request("abort a connection", _SOCK_DESTROY, 0, body(socket_id), already_closed)])
                count += 1
    return count
