"""Declares the nftables sets and maps that the firewall rules use, and encodes their elements.

Elements are sent to the kernel as bytes, in which each field is padded to whole 32-bit words.
"""

from __future__ import annotations

import sys

from orch_network.addresses import Family
from orch_network.datapath.rules.ruleset import ElementSet, address_type

NODE_PUBLISHED = "published"
NODE_PUBLISHED_AT = "published_at"
NODE_PUBLISHED_PORTS = "published_ports"
NODE_PUBLISHERS = "publishers"
NODE_HOST_PORTS = "host_ports"
NODE_ROUTE_USERS = "route_users"
NODE_PEERS = "peers"
NODE_OVERLAY_VNIS = "overlay_vnis"
NODE_OVERLAY_PORTS = "overlay_ports"
NODE_DATA_PATH_PORTS = "data_path_ports"
NODE_NODES = "nodes"
NODE_CLUSTER_PORTS = "cluster_ports"

ROUTER_BACKENDS = "backends"
ROUTER_PUBLISHED = "published"
ROUTER_ROUTES = "routes"
ROUTER_HAIRPIN = "hairpin"

PROTOCOL_NUMBERS = {"tcp": 6, "udp": 17, "sctp": 132}
#: The nft expression for the VNI of a VXLAN packet and the zero byte after it (RFC 7348). Older versions of libnftables
#: cannot concatenate it with another field.
VNI = "@th,96,32"
#: The type of a set of 32-bit integers, for which nft has no name. With "typeof @th,96,32", version 1.0.2 would save a
#: ruleset that it cannot load.
_UINT32 = "typeof tcp sequence"
_PORT = "inet_proto . inet_service"


def node_sets(family: Family) -> list[ElementSet]:
    """Returns the declarations of the sets and maps in the host's nftables table, for one address family."""
    address = address_type(family)
    return [
        ElementSet(NODE_PUBLISHED, f"type {_PORT} : {address}", "the router of each port that is published everywhere"),
        ElementSet(
            NODE_PUBLISHED_AT, f"type {address} . {_PORT} : {address}", "the router of each port at one address"
        ),
        ElementSet(NODE_PUBLISHED_PORTS, f"type {_PORT}", "all published ports, from which tasks may not send"),
        ElementSet(NODE_PUBLISHERS, f"type {address} . {_PORT}", "the router that may send from each published port"),
        ElementSet(
            NODE_HOST_PORTS, f"type {_PORT}", "the ports of the host's servers, and those that several networks publish"
        ),
        ElementSet(NODE_ROUTE_USERS, "type uid", "HAProxy's user"),
        ElementSet(NODE_PEERS, f"type {address}", "the other nodes, which may send VXLAN"),
        ElementSet(NODE_OVERLAY_VNIS, _UINT32, "the VNIs of the unencrypted overlays, times 256"),
        ElementSet(NODE_OVERLAY_PORTS, f"type {_PORT}", "the ports of the unencrypted overlays"),
        ElementSet(NODE_DATA_PATH_PORTS, f"type {_PORT}", "the ports of VXLAN and WireGuard"),
        ElementSet("bridges", "type ifname . ifname", "the bridges in use, each paired with itself", timeout_s=60),
    ]


def mark_sets(family: Family) -> list[ElementSet]:
    """Returns the declarations of the sets with which the host's table marks the traffic between nodes."""
    return [
        ElementSet(NODE_NODES, f"type {address_type(family)}", "the addresses of the cluster's nodes"),
        ElementSet(NODE_CLUSTER_PORTS, f"type {_PORT}", "the ports on which nodes reach each other"),
    ]


def router_sets(family: Family) -> list[ElementSet]:
    """Returns the declarations of the sets and maps in a router's nftables table, for one address family."""
    address = address_type(family)
    target = f"{address} . inet_service"
    return [
        ElementSet(ROUTER_BACKENDS, f"type {address} . mark : {address}", "the task in each slot of a VIP"),
        ElementSet(ROUTER_PUBLISHED, f"type {_PORT} . mark : {target}", "the task in each slot of a published port"),
        ElementSet(ROUTER_ROUTES, f"type {_PORT} : {target}", "the task behind each port that HAProxy connects to"),
        ElementSet(ROUTER_HAIRPIN, f"type {address} . {address}", "the backends, each paired with itself"),
    ]


def port_words_of(key: bytes) -> bytes:
    """Returns the last eight bytes of an nftables key: the protocol and port, as `port_words` encodes them."""
    return key[-8:]


def port_of(key: bytes) -> int:
    """Decodes the port number from an nftables key whose last field is a port."""
    return int.from_bytes(key[-4:-2], "big")


def port_words(protocol: str, port: int) -> bytes:
    """Encodes a protocol and a port as the bytes of an nftables key of type ``inet_proto . inet_service``."""
    return bytes((PROTOCOL_NUMBERS[protocol], 0, 0, 0)) + port_word(port)


def port_word(port: int) -> bytes:
    """Encodes a port for an nftables element: two bytes in network byte order, padded to a 32-bit word."""
    return port.to_bytes(2, "big") + b"\0\0"


def vni_word(vni: int) -> bytes:
    """Encodes a VNI for an nftables element as it appears in the VXLAN header: three bytes and a zero byte."""
    return vni.to_bytes(3, "big") + b"\0"


def slot_word(slot: int) -> bytes:
    """Encodes a load balancer slot for an nftables key: a 32-bit word in host byte order, as ``numgen`` produces."""
    return slot.to_bytes(4, sys.byteorder)


def read_slot_word(word: bytes) -> int:
    """Decodes the number of a load balancer slot from a 32-bit word in host byte order. Reverses `slot_word`."""
    return int.from_bytes(word, sys.byteorder)
