"""Encodes expressions for the nftables virtual machine.

A rule is a list of expressions that operate on registers. This module uses the 32-bit registers (``NFT_REG32_00`` = 8
and up), so concatenated keys occupy consecutive registers.

Source: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import struct

from orch_network.addresses import IPV4, Family
from orch_network.kernel.netlink import attribute, nested, text

REG_VERDICT = 0
#: The sixteen 32-bit registers.
REG = tuple(range(8, 24))

NF_DROP, _NF_ACCEPT = 0, 1
_NFT_JUMP = -3
PROTOCOL_TCP, PROTOCOL_UDP, PROTOCOL_SCTP = 6, 17, 132

IPS_DST_NAT = 0x20
_NAT_HAS_PORTS, _NAT_RANDOM_PORT = 2, 16  # NF_NAT_RANGE_PROTO_SPECIFIED and _RANDOM_FULLY
CT_STATE_ESTABLISHED, CT_STATE_RELATED, CT_STATE_NEW = 2, 4, 8

_EXPR_NAME, _EXPR_DATA = 1, 2
_DATA_VALUE, _DATA_VERDICT = 1, 2
_RTN_LOCAL = 2
_PAYLOAD_NETWORK, _PAYLOAD_TRANSPORT = 1, 2
_INTERNET_CHECKSUM = 1
_CHECKSUM_OFFSET = {PROTOCOL_TCP: 16, PROTOCOL_UDP: 6}


def _u32(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack(">I", value))


def _expression(name: str, *attributes: bytes) -> bytes:
    return nested(1, text(_EXPR_NAME, name), nested(_EXPR_DATA, *attributes))


def source_address(family: Family, register: int) -> bytes:
    """Loads ``ip saddr`` or ``ip6 saddr``. An IPv6 address fills four registers."""
    return _payload(register, _PAYLOAD_NETWORK, 12 if family is IPV4 else 8, family.size_bytes)


def destination_address(family: Family, register: int) -> bytes:
    """Loads ``ip daddr`` or ``ip6 daddr``. An IPv6 address fills four registers."""
    return _payload(register, _PAYLOAD_NETWORK, 16 if family is IPV4 else 24, family.size_bytes)


def destination_port(register: int) -> bytes:
    """Loads ``th dport``."""
    return _payload(register, _PAYLOAD_TRANSPORT, 2, 2)


def source_port(register: int) -> bytes:
    """Loads ``th sport``."""
    return _payload(register, _PAYLOAD_TRANSPORT, 0, 2)


def is_tcp_syn(register: int) -> bytes:
    """Matches the first packet of a TCP connection: ``tcp flags syn / syn,ack``."""
    is_tcp = layer4_protocol(register) + equals(register, b"\x06")
    flags = _payload(register, _PAYLOAD_TRANSPORT, 13, 1)
    return is_tcp + flags + masked(register, b"\x12") + equals(register, b"\x02")


def vxlan_vni(register: int) -> bytes:
    """Loads the VNI of a VXLAN packet and the zero byte after it (RFC 7348): ``@th,96,32``."""
    return _payload(register, _PAYLOAD_TRANSPORT, 12, 4)


def is_vxlan_for(register: int, mac_prefix: bytes) -> bytes:
    """Matches a packet, of any protocol and port, that has VXLAN's flags and a frame for a MAC with this prefix."""
    has_flags = _payload(register, _PAYLOAD_TRANSPORT, 8, 4) + equals(register, b"\x08\0\0\0")
    return has_flags + _payload(register, _PAYLOAD_TRANSPORT, 16, len(mac_prefix)) + equals(register, mac_prefix)


def resembles_fragment_for(register: int, port: int) -> bytes:
    """Matches a payload that could be read as an IPv6 fragment header and the start of a datagram for this port."""
    is_udp = _payload(register, _PAYLOAD_TRANSPORT, 0, 1) + equals(register, bytes((PROTOCOL_UDP,)))
    offset = _payload(register, _PAYLOAD_TRANSPORT, 2, 2) + masked(register, b"\xff\xf8")
    has_port = _payload(register, _PAYLOAD_TRANSPORT, 10, 2) + equals(register, port.to_bytes(2, "big"))
    return is_udp + offset + equals(register, bytes(2)) + has_port


def next_header(register: int) -> bytes:
    """Loads ``ip6 nexthdr``."""
    return _payload(register, _PAYLOAD_NETWORK, 6, 1)


def has_next_header(register: int, number: int) -> bytes:
    """Matches ``ip6 nexthdr``."""
    return next_header(register) + equals(register, bytes((number,)))


def set_destination_port(protocol: int, register: int) -> bytes:
    """Sets the TCP or UDP destination port from a register and updates the checksum."""
    return _set_port(protocol, 2, register)


def set_source_port(protocol: int, register: int) -> bytes:
    """Sets the TCP or UDP source port from a register and updates the checksum."""
    return _set_port(protocol, 0, register)


def _set_port(protocol: int, offset: int, register: int) -> bytes:
    where = (_u32(2, _PAYLOAD_TRANSPORT), _u32(3, offset), _u32(4, 2))
    checksum = (_u32(6, _INTERNET_CHECKSUM), _u32(7, _CHECKSUM_OFFSET[protocol]))
    return _expression("payload", _u32(5, register), *where, *checksum)


def _payload(register: int, base: int, offset: int, length: int) -> bytes:
    return _expression("payload", _u32(1, register), _u32(2, base), _u32(3, offset), _u32(4, length))


def layer4_protocol(register: int) -> bytes:
    """Loads ``meta l4proto``."""
    return _expression("meta", _u32(2, 16), _u32(1, register))


def comes_from_group(register: int, group: int) -> bytes:
    """Matches packets from the links of a group: ``iifgroup``."""
    return _expression("meta", _u32(2, 21), _u32(1, register)) + equals(register, struct.pack("=I", group))


def input_link_name(register: int) -> bytes:
    """Loads ``iifname`` (16 bytes)."""
    return _expression("meta", _u32(2, 6), _u32(1, register))


def output_link_name(register: int) -> bytes:
    """Loads ``oifname`` (16 bytes)."""
    return _expression("meta", _u32(2, 7), _u32(1, register))


def comes_from_bridge(register: int) -> bytes:
    """Matches ``meta iifkind bridge``."""
    return _expression("meta", _u32(2, 26), _u32(1, register)) + equals(register, b"bridge".ljust(16, b"\0"))


def socket_user(register: int) -> bytes:
    """Loads ``meta skuid``. The rule stops if the packet has no local socket."""
    return _expression("meta", _u32(2, 10), _u32(1, register))


def connection_state(register: int) -> bytes:
    """Loads ``ct state``."""
    return _expression("ct", _u32(2, 0), _u32(1, register))


def connection_status(register: int) -> bytes:
    """Loads ``ct status``."""
    return _expression("ct", _u32(2, 2), _u32(1, register))


def original_source(family: Family, register: int) -> bytes:
    """Loads the source of the flow's first packet: ``ct original ip saddr`` or ``ip6 saddr``."""
    return _expression("ct", _u32(2, 19 if family is IPV4 else 21), _u32(1, register), attribute(3, b"\0"))


def original_destination(family: Family, register: int) -> bytes:
    """Loads the destination of the flow's first packet: ``ct original ip daddr`` or ``ip6 daddr``."""
    return _expression("ct", _u32(2, 20 if family is IPV4 else 22), _u32(1, register), attribute(3, b"\0"))


def is_original(register: int) -> bytes:
    """Matches packets from the side that started the flow: ``ct direction original``."""
    return _expression("ct", _u32(2, 1), _u32(1, register)) + equals(register, b"\0")


def is_reply(register: int) -> bytes:
    """Matches reply packets: ``ct direction reply``."""
    return _expression("ct", _u32(2, 1), _u32(1, register)) + equals(register, b"\1")


def set_mark(register: int) -> bytes:
    """Sets ``meta mark`` from a register."""
    return _expression("meta", _u32(2, 3), _u32(3, register))


def priority(register: int) -> bytes:
    """Loads ``meta priority``."""
    return _expression("meta", _u32(2, 2), _u32(1, register))


def set_priority(register: int) -> bytes:
    """Sets ``meta priority`` from a register."""
    return _expression("meta", _u32(2, 2), _u32(3, register))


def local_destination(register: int) -> bytes:
    """Matches packets for a local address: ``fib daddr type local``."""
    load = _expression("fib", _u32(3, 2), _u32(2, 3), _u32(1, register))
    return load + equals(register, struct.pack("=I", _RTN_LOCAL))


def local_source(register: int) -> bytes:
    """Matches packets from a local address: ``fib saddr type local``."""
    load = _expression("fib", _u32(3, 1), _u32(2, 3), _u32(1, register))
    return load + equals(register, struct.pack("=I", _RTN_LOCAL))


def fails_reverse_path(register: int) -> bytes:
    """Matches packets whose source is not routed through the incoming link: ``fib saddr . iif oif 0``."""
    load = _expression("fib", _u32(3, 1 | 8), _u32(2, 1), _u32(1, register))
    return load + equals(register, bytes(4))


def equals(register: int, value: bytes) -> bytes:
    """Matches if the register starts with ``value``."""
    return _compare(register, 0, value)


def differs(register: int, value: bytes) -> bytes:
    """Matches if the register does not start with ``value``."""
    return _compare(register, 1, value)


def _compare(register: int, operation: int, value: bytes) -> bytes:
    return _expression("cmp", _u32(1, register), _u32(2, operation), nested(3, attribute(_DATA_VALUE, value)))


def masked(register: int, mask: bytes) -> bytes:
    """Applies a bitwise AND mask to the register."""
    zeros = bytes(len(mask))
    return _expression(
        "bitwise",
        _u32(1, register),
        _u32(2, register),
        _u32(3, len(mask)),
        nested(4, attribute(_DATA_VALUE, mask)),
        nested(5, attribute(_DATA_VALUE, zeros)),
    )


def in_subnet(register: int, network: bytes, prefix_length: int) -> bytes:
    """Matches if the address in the register is in the subnet. This masks the register."""
    bits = 8 * len(network)
    mask = ((1 << bits) - (1 << bits - prefix_length)).to_bytes(len(network), "big")
    return masked(register, mask) + equals(register, network)


def is_new_connection(register: int) -> bytes:
    """Matches packets that start a flow: ``ct state new``."""
    bit = struct.pack("=I", CT_STATE_NEW)
    return connection_state(register) + masked(register, bit) + equals(register, bit)


def has_no_connection(register: int) -> bytes:
    """Matches packets that belong to no tracked connection: ``ct state invalid,untracked``."""
    tracked = struct.pack("=I", CT_STATE_ESTABLISHED | CT_STATE_RELATED | CT_STATE_NEW)
    return connection_state(register) + masked(register, tracked) + equals(register, bytes(4))


def is_untranslated(register: int) -> bytes:
    """Matches flows without destination NAT: ``ct status & dnat == 0``."""
    bit = struct.pack("=I", IPS_DST_NAT)
    return connection_status(register) + masked(register, bit) + equals(register, bytes(4))


def random_slot(register: int, slots: int) -> bytes:
    """Loads a random number below ``slots``: ``numgen random mod``."""
    return _expression("numgen", _u32(1, register), _u32(2, slots), _u32(3, 1), _u32(4, 0))


def lookup(set_name: str, key_register: int, data_register: int) -> bytes:
    """Loads a value from a map. The rule stops if the key is missing."""
    return _expression("lookup", text(1, set_name), _u32(2, key_register), _u32(3, data_register))


def member(set_name: str, key_register: int) -> bytes:
    """Matches if the key is in the set."""
    return _expression("lookup", text(1, set_name), _u32(2, key_register))


def not_member(set_name: str, key_register: int) -> bytes:
    """Matches if the key is not in the set."""
    return _expression("lookup", text(1, set_name), _u32(2, key_register), _u32(5, 1))


def remember(set_name: str, key_register: int) -> bytes:
    """Adds the key to a set, or renews its timeout: ``update @set``."""
    return _expression("dynset", text(1, set_name), _u32(3, 1), _u32(4, key_register))


def immediate(register: int, value: bytes) -> bytes:
    """Loads a constant."""
    return _expression("immediate", _u32(1, register), nested(2, attribute(_DATA_VALUE, value)))


def destination_nat(family: Family, address_register: int, port_register: int | None = None) -> bytes:
    """Applies ``dnat`` to the address and optional port in the registers, and ends the rule."""
    return _nat(family, 1, address_register, port_register)


def source_nat(family: Family, address_register: int) -> bytes:
    """Applies ``snat`` to the address in a register, and ends the rule."""
    return _nat(family, 0, address_register, None)


def source_nat_to(family: Family, address_register: int, ports: range) -> bytes:
    """Applies ``snat`` with a random port of a range. This overwrites the first two registers."""
    flags = _u32(7, _NAT_HAS_PORTS | _NAT_RANDOM_PORT)
    return _port_range(ports) + _nat(family, 0, address_register, REG[0], _u32(6, REG[1]), flags)


def _port_range(ports: range) -> bytes:
    return immediate(REG[0], ports[0].to_bytes(2, "big")) + immediate(REG[1], ports[-1].to_bytes(2, "big"))


def _nat(family: Family, kind: int, address_register: int, port_register: int | None, *more: bytes) -> bytes:
    parts = [_u32(1, kind), _u32(2, family.number), _u32(3, address_register)]
    if port_register is not None:
        parts.append(_u32(5, port_register))
    return _expression("nat", *parts, *more)


def masquerade() -> bytes:
    """Applies source NAT to the address of the outgoing link: ``masquerade``."""
    return _expression("masq")


def masquerade_to(ports: range, *, random: bool = False) -> bytes:
    """Applies ``masquerade to :FIRST-LAST``. Without ``random``, a source port that is in the range stays."""
    flags = _NAT_HAS_PORTS | _NAT_RANDOM_PORT if random else _NAT_HAS_PORTS
    return _port_range(ports) + _expression("masq", _u32(1, flags), _u32(2, REG[0]), _u32(3, REG[1]))


def drop() -> bytes:
    """Drops the packet."""
    return _verdict(NF_DROP)


def accept() -> bytes:
    """Ends the chain and lets the packet pass."""
    return _verdict(_NF_ACCEPT)


def jump(chain: str) -> bytes:
    """Jumps to a chain in the same table."""
    return _verdict(_NFT_JUMP, chain)


def _verdict(code: int, chain: str = "") -> bytes:
    parts = [attribute(1, struct.pack(">i", code))]
    if chain:
        parts.append(text(2, chain))
    return _expression("immediate", _u32(1, REG_VERDICT), nested(2, nested(_DATA_VERDICT, *parts)))


def reject_with_reset() -> bytes:
    """Rejects the packet with a TCP reset."""
    return _expression("reject", _u32(1, 1))


def reject_closed_port(family: Family) -> bytes:
    """Rejects the packet with an ICMP or ICMPv6 ``port-unreachable`` error."""
    return _expression("reject", _u32(1, 0), attribute(2, b"\x03" if family is IPV4 else b"\x04"))


def reject_prohibited(family: Family) -> bytes:
    """Rejects the packet with an ICMP or ICMPv6 ``admin-prohibited`` error."""
    return _expression("reject", _u32(1, 0), attribute(2, b"\x0d" if family is IPV4 else b"\x01"))
