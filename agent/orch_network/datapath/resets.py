"""Resets the TCP connections to a task that is gone, even if their other end is idle. See decision 122.

A TCP socket accepts a RST only with the exact sequence number, which the router does not know. But a connected socket
answers any SYN with a challenge ACK that contains this number (RFC 5961, section 4). So the router sends a SYN-ACK in
the name of the task. The challenge ACK finds no conntrack entry and gets a valid RST, either from another backend or
from a rule of the router. Unlike a bare SYN or ACK, the SYN-ACK passes the conntrack and NAT of the host.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import Final

from orch_network.addresses import IPV4, Family, family_of, format_address, internet_checksum
from orch_network.kernel.conntrack import Direction

#: Ports, sequence numbers (zero), header length, flags, window (zero), checksum, urgent pointer (zero); RFC 9293.
_TCP_HEADER: Final = struct.Struct(">2s2s8xBB2xH2x")
_HEADER_LENGTH: Final = (_TCP_HEADER.size // 4) << 4
_SYN_ACK: Final = 0x12
#: Version and header length, protocol and so on; RFC 791. The kernel fills in the total length and the checksum.
_IPV4_HEADER: Final = struct.Struct(">B7xBB2x4s4s")
#: Version, payload length, next header, hop limit, source and destination; RFC 8200.
_IPV6_HEADER: Final = struct.Struct(">B3xHBB16s16s")
_HOP_LIMIT: Final = 64


def open_socket(family: Family) -> socket.socket:
    """Opens a raw socket for `send_challenge` in the current network namespace. It receives no packets."""
    return socket.socket(family.number, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)


def send_challenge(sock: socket.socket, direction: Direction) -> None:
    """Sends a SYN-ACK to the source of a TCP flow, in the name of the flow's destination.

    Errors are ignored, because the source still gets a reset when it sends its next packet.
    """
    source, destination = direction.destination, direction.source
    fields = (direction.destination_port, direction.source_port, _HEADER_LENGTH, _SYN_ACK)
    # The pseudo-headers of IPv4 and IPv6 differ only in zeros and in the order of their fields.
    pseudo_header = source + destination + struct.pack(">HH", socket.IPPROTO_TCP, _TCP_HEADER.size)
    segment = _TCP_HEADER.pack(*fields, internet_checksum(pseudo_header + _TCP_HEADER.pack(*fields, 0)))
    if family_of(source) is IPV4:
        header = _IPV4_HEADER.pack(0x45, _HOP_LIMIT, socket.IPPROTO_TCP, source, destination)
    else:
        header = _IPV6_HEADER.pack(0x60, len(segment), socket.IPPROTO_TCP, _HOP_LIMIT, source, destination)
    with suppress(OSError):
        sock.sendto(header + segment, (format_address(destination), 0))
