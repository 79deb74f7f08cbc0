"""Builds and parses netlink messages for WireGuard devices.

The private key is sent to the kernel once and ignored in responses.

Source: linux/wireguard.h, linux/genetlink.h.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from orch_kernel import KernelError
from orch_network.addresses import IPV4, Family, family_of
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NetlinkSocket,
    Request,
    attribute,
    iterate_attributes,
    nested,
    parse_attributes,
    text,
)

NETLINK_GENERIC: Final = 16
KEY_BYTES: Final = 32
_CONTROL_FAMILY, _GET_FAMILY = 16, 3
_FAMILY_ID, _FAMILY_NAME = 1, 2
_GET_DEVICE, _SET_DEVICE = 0, 1
_IFNAME, _PRIVATE_KEY, _PUBLIC_KEY, _LISTEN_PORT, _PEERS = 2, 3, 4, 6, 8
_PEER_KEY, _PEER_FLAGS, _PEER_ENDPOINT, _PEER_ALLOWED = 1, 3, 4, 9
_REMOVE_ME, _REPLACE_ALLOWED = 1, 2
_ALLOWED_FAMILY, _ALLOWED_ADDRESS, _ALLOWED_BITS = 1, 2, 3
_GENERIC_HEADER: Final = struct.Struct("=BBxx")
_IFINFO: Final = struct.Struct("=BxHiII")
_U32, _U16 = struct.Struct("=I"), struct.Struct("=H")


@dataclass(frozen=True, slots=True)
class WireGuardPeer:
    """The underlay address and public key of another node."""

    address: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class Device:
    """The state of a WireGuard device: its public key, UDP port and peers."""

    key: bytes
    port: int
    peers: frozenset[WireGuardPeer]


def overhead_bytes(underlay: Family) -> int:
    """Returns the bytes that WireGuard adds to a packet: IP, UDP and WireGuard headers, and the authentication tag."""
    return underlay.header_bytes + 8 + 32


def find_family() -> int:
    """Returns WireGuard's generic netlink family ID, or 0 if it is unsupported. Loads the module if necessary."""
    query = _GENERIC_HEADER.pack(_GET_FAMILY, 1) + text(_FAMILY_NAME, "wireguard")
    link = NetlinkSocket(NETLINK_GENERIC)
    try:
        (body,) = link.query(Request("probe for WireGuard", _CONTROL_FAMILY, 0, query))
    except KernelError as failure:
        if failure.number == errno.ENOENT:
            return 0
        raise
    finally:
        link.close()
    return int(_U16.unpack(parse_attributes(body, _GENERIC_HEADER.size)[_FAMILY_ID])[0])


def create(name: str, netns_fd: int) -> Request:
    """Builds a request that creates a WireGuard device in the namespace ``netns_fd``.

    The device's UDP socket stays in the namespace of the netlink socket that sends the request.
    """
    body = (
        _IFINFO.pack(rt.AF_UNSPEC, 0, 0, 0, 0)
        + text(rt.IFLA_IFNAME, name)
        + attribute(rt.IFLA_NET_NS_FD, _U32.pack(netns_fd))
        + nested(rt.IFLA_LINKINFO, text(rt.IFLA_INFO_KIND, "wireguard"))
    )
    return Request(f"create WireGuard device {name}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body)


def set_private_key(family: int, name: str, key: bytes) -> Request:
    """Builds a request that sets a device's private key. The key never appears in error messages."""
    return _set(family, name, f"set the private key of {name}", attribute(_PRIVATE_KEY, key))


def set_port(family: int, name: str, port: int) -> Request:
    """Builds a request that sets the UDP port on which a WireGuard device listens."""
    return _set(family, name, f"set the port of {name} to {port}/udp", attribute(_LISTEN_PORT, _U16.pack(port)))


def change_peers(
    family: int, name: str, port: int, added: Collection[WireGuardPeer], removed: Collection[WireGuardPeer]
) -> list[Request]:
    """Builds the requests that remove some peers from a WireGuard device, and then add others.

    ``port`` is the UDP port on which the added peers listen. Each peer gets its own request, to limit the size of the
    messages.
    """
    removals = [
        nested(0, attribute(_PEER_KEY, peer.key), attribute(_PEER_FLAGS, _U32.pack(_REMOVE_ME))) for peer in removed
    ]
    return [
        _set(family, name, f"change peers of {name}", nested(_PEERS, peer))
        for peer in (*removals, *(_peer(peer, port) for peer in added))
    ]


def _set(family: int, name: str, description: str, *attributes: bytes) -> Request:
    return Request(
        description, family, 0, _GENERIC_HEADER.pack(_SET_DEVICE, 1) + text(_IFNAME, name) + b"".join(attributes)
    )


def _peer(peer: WireGuardPeer, port: int) -> bytes:
    family = family_of(peer.address)
    packed_port = port.to_bytes(2, "big")
    if family is IPV4:
        endpoint = _U16.pack(socket.AF_INET) + packed_port + peer.address + bytes(8)
    else:
        endpoint = _U16.pack(socket.AF_INET6) + packed_port + bytes(4) + peer.address + bytes(4)
    allowed = nested(
        0,
        attribute(_ALLOWED_FAMILY, _U16.pack(family.number)),
        attribute(_ALLOWED_ADDRESS, peer.address),
        attribute(_ALLOWED_BITS, bytes((family.bits,))),
    )
    return nested(
        0,
        attribute(_PEER_KEY, peer.key),
        attribute(_PEER_FLAGS, _U32.pack(_REPLACE_ALLOWED)),
        attribute(_PEER_ENDPOINT, endpoint),
        nested(_PEER_ALLOWED, allowed),
    )


def read_device(link: NetlinkSocket, family: int, name: str) -> Device:
    """Reads a WireGuard device's public key, port and peers from the kernel.

    The kernel splits a long list of peers across several messages, which are merged here.
    """
    query = Request(f"read device {name}", family, 0, _GENERIC_HEADER.pack(_GET_DEVICE, 1) + text(_IFNAME, name))
    key = b""
    port = 0
    addresses: dict[bytes, bytes] = {}  # each peer's address, by public key
    for body in link.dump(query):
        attributes = parse_attributes(body, _GENERIC_HEADER.size)
        key = attributes.get(_PUBLIC_KEY, key)
        if _LISTEN_PORT in attributes:
            (port,) = _U16.unpack(attributes[_LISTEN_PORT])
        for _, peer in iterate_attributes(attributes.get(_PEERS, b"")):
            fields = parse_attributes(peer)
            addresses.setdefault(fields[_PEER_KEY], b"")
            for _, allowed in iterate_attributes(fields.get(_PEER_ALLOWED, b"")):
                addresses[fields[_PEER_KEY]] = parse_attributes(allowed).get(_ALLOWED_ADDRESS, b"")
    peers = frozenset(WireGuardPeer(address, peer_key) for peer_key, address in addresses.items())
    return Device(key, port, peers)
