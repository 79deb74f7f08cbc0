"""Encodes the nftables rule that accepts packets with a bit of the packet mark, for the table of another program.

iptables must be able to read every rule in its tables, so the rule has exactly the expressions that iptables uses.
libnftables cannot compile one of its two forms, which uses a match of iptables.

Source: linux/netfilter/nf_tables.h, nf_tables_compat.h and xt_mark.h.
"""

from __future__ import annotations

import struct

from orch_network.kernel.netlink import attribute, nested, text

_LIST_ITEM = 1
_EXPRESSION_NAME, _EXPRESSION_DATA = 1, 2
_META_DESTINATION, _META_KEY = 1, 2
_BITWISE_SOURCE, _BITWISE_DESTINATION, _BITWISE_LENGTH, _BITWISE_MASK, _BITWISE_XOR = 1, 2, 3, 4, 5
_CMP_SOURCE, _CMP_OPERATOR, _CMP_DATA = 1, 2, 3
_MATCH_NAME, _MATCH_REVISION, _MATCH_INFO = 1, 2, 3
_IMMEDIATE_DESTINATION, _IMMEDIATE_DATA = 1, 2
_DATA_VALUE, _DATA_VERDICT = 1, 2
_VERDICT_CODE = 1
_VERDICT_REGISTER, _REGISTER = 0, 1
_KEY_MARK = 3
_EQUAL = 0
_ACCEPT = 1
#: struct xt_mark_mtinfo1: the mark, the mask, and a flag that inverts the match, which stays 0.
_XT_MARK = struct.Struct("=II8x")


def native_expressions(bit: int) -> bytes:
    """Returns the encoded expressions of ``meta mark & BIT == BIT counter accept``."""
    value = attribute(_DATA_VALUE, struct.pack("=I", bit))
    load = _expression("meta", _number(_META_DESTINATION, _REGISTER), _number(_META_KEY, _KEY_MARK))
    mask = _expression(
        "bitwise",
        _number(_BITWISE_SOURCE, _REGISTER),
        _number(_BITWISE_DESTINATION, _REGISTER),
        _number(_BITWISE_LENGTH, 4),
        nested(_BITWISE_MASK, value),
        nested(_BITWISE_XOR, attribute(_DATA_VALUE, bytes(4))),
    )
    compare = _expression(
        "cmp", _number(_CMP_SOURCE, _REGISTER), _number(_CMP_OPERATOR, _EQUAL), nested(_CMP_DATA, value)
    )
    return load + mask + compare + _count_and_accept()


def iptables_expressions(bit: int) -> bytes:
    """Returns the encoded expressions of ``-m mark --mark BIT/BIT -j ACCEPT``, as all versions of iptables read it."""
    info = attribute(_MATCH_INFO, _XT_MARK.pack(bit, bit))
    return _expression("match", text(_MATCH_NAME, "mark"), _number(_MATCH_REVISION, 1), info) + _count_and_accept()


def _count_and_accept() -> bytes:
    accept = nested(_IMMEDIATE_DATA, nested(_DATA_VERDICT, _number(_VERDICT_CODE, _ACCEPT)))
    return _expression("counter") + _expression("immediate", _number(_IMMEDIATE_DESTINATION, _VERDICT_REGISTER), accept)


def _expression(name: str, *attributes: bytes) -> bytes:
    return nested(_LIST_ITEM, text(_EXPRESSION_NAME, name), nested(_EXPRESSION_DATA, *attributes))


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(4, "big"))
