"""Reads the TCP sockets of a task's network namespace, through sock_diag(7) or from /proc/PID/net/tcp and tcp6."""

import sys
from collections.abc import Collection
from contextlib import closing, suppress
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path
from typing import Final

from orch_kernel import KernelError
from orch_network.kernel.netns import Namespaces
from orch_network.kernel.sock_diag import listeners

#: The most that is read of a socket table. A larger table is assumed to contain connections.
_TABLE_BYTES: Final = 1 << 20
_LISTEN: Final = "0A"
#: The states of connections that are established, opening, or closing with data in flight (include/net/tcp_states.h).
_OPEN: Final = frozenset({"01", "03", "04", "08", "09", "0B"})


def listening_ports(pid: int) -> set[int]:
    """Returns the TCP ports that listen in a process's network namespace, except those bound only to loopback.

    Raises:
        OSError: the process has exited, or the node is out of file descriptors.
    """
    # For each table in /proc, the kernel walks its hash table of all connections, which grows with the host's memory.
    # That costs a hundred times as much as sock_diag, so /proc is only the fallback if the kernel refuses.
    with (
        suppress(KernelError, PermissionError),
        Path(f"/proc/{pid}/ns/net").open("rb") as namespace,
        closing(Namespaces()) as namespaces,
        namespaces.inside(namespace.fileno()),
    ):
        return {port for address, port in listeners() if not _unpacked(address).is_loopback}
    ports = _listening_ports_in(Path(f"/proc/{pid}/net/tcp"))
    with suppress(FileNotFoundError):  # The kernel may have been built or booted without IPv6.
        ports |= _listening_ports_in(Path(f"/proc/{pid}/net/tcp6"))
    return ports


def _listening_ports_in(table: Path) -> set[int]:
    ports = set()
    with table.open(encoding="ascii") as file:
        file.readline()  # the column headings
        for line in file:
            _, local, _, state = line.split(maxsplit=4)[:4]
            if state != _LISTEN:
                break  # The kernel lists listening sockets first, and a busy server has thousands of other rows.
            if not _address(local).is_loopback:
                ports.add(int(local.rpartition(":")[2], 16))
    return ports


def has_clients(pid: int, ignored: Collection[IPv4Network | IPv6Network] = ()) -> bool:
    """Returns whether any listening TCP port in a process's network namespace has an open connection.

    Connections from addresses in the `ignored` networks do not count.
    """
    listening: set[str] = set()
    connected: set[str] = set()
    for name in ("tcp", "tcp6"):
        try:
            with Path(f"/proc/{pid}/net/{name}").open(encoding="ascii") as file:
                table = file.read(_TABLE_BYTES)
        except OSError:
            continue
        if len(table) == _TABLE_BYTES:
            return True
        for line in table.splitlines()[1:]:
            _, local, remote, state = line.split(maxsplit=4)[:4]
            port = local.rpartition(":")[2]
            if state == _LISTEN:
                listening.add(port)
            elif state in _OPEN and port not in connected:
                is_ignored = any(_address(remote) in each for each in ignored)
                if not is_ignored:
                    connected.add(port)
    return not listening.isdisjoint(connected)


def _address(text: str) -> IPv4Address | IPv6Address:
    """Returns the IP address in an ADDRESS:PORT field of /proc/net/tcp or tcp6.

    The kernel writes the address in hexadecimal, as 32-bit words in the host's byte order.
    """
    digits = text.partition(":")[0]
    packed = b"".join(int(digits[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(digits), 8))
    return _unpacked(packed)


def _unpacked(packed: bytes) -> IPv4Address | IPv6Address:
    """Returns a packed address as an object. An IPv4-mapped address becomes an IPv4 address."""
    if len(packed) == 4:
        return IPv4Address(packed)
    return IPv6Address(packed).ipv4_mapped or IPv6Address(packed)
