"""Computes the overlay MTU: the MTU of the data-path interface minus the encapsulation headers."""

import fcntl
import socket
import struct
import sys
from pathlib import Path

from orch_network import limits
from orch_network.addresses import IPV4, IPV6
from orch_network.kernel import vxlan, wireguard
from orch_proto import defaults

_SIOCGIFADDR, _SIOCGIFMTU = 0x8915, 0x8921  # linux/sockios.h
_IPV6_ADDRESSES = Path("/proc/thread-self/net/if_inet6")
_IFREQ = struct.Struct("=16s24s")


def overhead_bytes(address: str) -> int:
    """Returns the bytes that VXLAN adds to each packet, which depends on the data-path address's IP version."""
    return vxlan.overhead_bytes(IPV6 if ":" in address else IPV4)


def encryption_bytes(address: str) -> int:
    """Returns the bytes that WireGuard adds to each packet of an encrypted network, on top of the VXLAN overhead."""
    return wireguard.overhead_bytes(IPV6 if ":" in address else IPV4)


def overlay_mtu(address: str) -> int:
    """Returns the MTU of overlay networks for a data-path address: its interface's MTU minus the VXLAN overhead.

    Returns the default MTU if no interface other than loopback has the address.
    """
    found = interface_with(address)
    if found is None:
        return defaults.NETWORK_MTU
    _, interface_mtu = found
    return max(limits.MIN_MTU, min(interface_mtu - overhead_bytes(address), limits.MAX_MTU))


def interface_with(address: str) -> tuple[str, int] | None:
    """Returns the name and MTU of the non-loopback interface that has an address, if any."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        name = _interface_with_ipv6(address) if ":" in address else _interface_with_ipv4(sock, address)
        if not name:
            return None
        return name, int.from_bytes(_ioctl(sock, _SIOCGIFMTU, name)[:4], sys.byteorder)


def _interface_with_ipv4(sock: socket.socket, address: str) -> str:
    """Returns the name of the non-loopback interface that has an IPv4 address, or an empty string."""
    packed = socket.inet_aton(address)
    for _, name in socket.if_nameindex():
        if name != "lo" and _ioctl(sock, _SIOCGIFADDR, name)[4:8] == packed:  # sockaddr_in.sin_addr
            return name
    return ""


def _interface_with_ipv6(address: str) -> str:
    """Returns the name of the non-loopback interface that has an IPv6 address, or an empty string."""
    packed = socket.inet_pton(socket.AF_INET6, address).hex()
    if not _IPV6_ADDRESSES.exists():  # a kernel without IPv6
        return ""
    for line in _IPV6_ADDRESSES.read_text().splitlines():
        found, *_, name = line.split()
        if found == packed and name != "lo":
            return name
    return ""


def _ioctl(sock: socket.socket, request: int, name: str) -> bytes:
    """Runs an ioctl on the named interface, and returns the data part of its struct ifreq, or zeros if it fails."""
    try:
        response = fcntl.ioctl(sock, request, _IFREQ.pack(name.encode(), bytes(24)))
    except OSError:
        return bytes(24)
    return response[16:]
