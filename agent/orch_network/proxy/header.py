"""Encodes PROXY protocol headers, which pass the client's address to a server.

Source: the PROXY protocol, versions 1 and 2 (haproxy.org, proxy-protocol.txt).
"""

from __future__ import annotations

import socket
from typing import Final

_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
_VERSION_2_PROXIED: Final = 0x21
_STREAM_OVER_IPV4, _STREAM_OVER_IPV6 = 0x11, 0x21
_MAPPED: Final = "::ffff:"
Address = tuple[str, int]


def header(version: int, client: Address, server: Address) -> bytes:
    """Returns the PROXY protocol header to send to the server at the start of a connection.

    Args:
        version: 1 for text, 2 for binary, or 0 for no header.
        client: The client's address.
        server: The address that the client connected to, in the same family.
    """
    if not version:
        return b""
    source = _plain_host(client[0])
    destination = _plain_host(server[0])
    is_ipv6 = ":" in source
    if version == 1:
        return f"PROXY TCP{6 if is_ipv6 else 4} {source} {destination} {client[1]} {server[1]}\r\n".encode()
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    addresses = socket.inet_pton(family, source) + socket.inet_pton(family, destination)
    addresses += client[1].to_bytes(2, "big") + server[1].to_bytes(2, "big")
    kind = _STREAM_OVER_IPV6 if is_ipv6 else _STREAM_OVER_IPV4
    return _SIGNATURE + bytes((_VERSION_2_PROXIED, kind)) + len(addresses).to_bytes(2, "big") + addresses


def _plain_host(host: str) -> str:
    """Returns an IP address without its zone ID, and without the ``::ffff:`` prefix of an IPv4-mapped address."""
    return host.removeprefix(_MAPPED).partition("%")[0]
