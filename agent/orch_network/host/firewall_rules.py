"""Finds a firewall that lets nobody reach any published port, as those of Docker and ufw do by default.

A rule counts as a way in unless it is plainly about other traffic. So a firewall that admits some clients or some
ports, or that this module does not understand, is never reported.

Source: linux/netfilter/nf_tables.h, nf_tables_compat.h and xt_conntrack.h.
"""

from __future__ import annotations

import re
import socket
import struct
import sys
from collections.abc import Mapping, Sequence

from orch_network import limits
from orch_network.host.firewall_warnings import drops_forwarded
from orch_network.kernel.netlink import parse_attributes
from orch_network.kernel.nftables import Expression, ListedChain, Nftables

# The attributes of expressions, and some of their values.
_KEY = 2
_META_IIFNAME, _META_OIFNAME, _META_L4PROTO = 6, 7, 16
_CT_STATE = 0
_CMP_OPERATOR, _CMP_DATA = 2, 3
_EQUAL, _NOT_EQUAL = 0, 1
_BITWISE_MASK = 4
_IMMEDIATE_DATA = 2
_DATA_VALUE, _DATA_VERDICT = 1, 2
_VERDICT_CODE, _VERDICT_CHAIN = 1, 2
_ACCEPT = 1
_LOOKUP_RESULT = 3
_XT_NAME, _XT_INFO = 1, 3
#: Of xt_conntrack_mtinfo3: the tests, the inverted tests and the states.
_XT_CONNTRACK = struct.Struct("=146xHHH12x")
_XT_TESTS_STATE = 1
#: Invalid, established and related.
_OLD_STATES = 0b111
_DOCKER_BRIDGE = re.compile(rb"(docker0|docker_gwbridge|br-[0-9a-f]{12})\0+")


def blocking_chain(nftables: Nftables) -> ListedChain | None:
    """Returns a chain whose policy drops every new connection to a task. Raises `KernelError`."""
    dropping = filter(drops_forwarded, nftables.all_chains())
    return next((listed for listed in dropping if not _may_admit(nftables, listed)), None)


def _may_admit(nftables: Nftables, listed: ListedChain) -> bool:
    reached = [listed.chain.name]
    for name in reached:
        for rule in nftables.rules(listed.family, listed.table, name):
            if any(_excludes_clients(rule[start:]) for start in range(len(rule))):
                continue
            for expression in rule:
                verdict = _verdict(expression)
                if _number(verdict, _VERDICT_CODE) == _ACCEPT or _decides_elsewhere(expression):
                    return True
                target = verdict.get(_VERDICT_CHAIN, b"").rstrip(b"\0").decode(errors="replace")
                if target and target not in reached:
                    reached.append(target)
    return False


def _verdict(expression: Expression) -> dict[int, bytes]:
    if expression.name != "immediate":
        return {}
    return parse_attributes(parse_attributes(expression.attributes[_IMMEDIATE_DATA]).get(_DATA_VERDICT, b""))


def _decides_elsewhere(expression: Expression) -> bool:
    """Returns whether a map or a program may give the verdict."""
    if expression.name == "lookup":
        return _LOOKUP_RESULT in expression.attributes
    if expression.name == "target":
        return expression.attributes[_XT_NAME] == b"NFQUEUE\0"
    return expression.name == "queue"


def _excludes_clients(expressions: Sequence[Expression]) -> bool:
    """Returns whether these begin with a condition that no client's first packet to a published port meets."""
    match expressions:
        case [("meta", meta), ("cmp", comparison), *_] if _number(comparison, _CMP_OPERATOR) == _EQUAL:
            return _is_other_traffic(_number(meta, _KEY), _value(comparison, _CMP_DATA))
        case [("ct", ct), ("bitwise", bitwise), ("cmp", comparison), *_] if _number(ct, _KEY) == _CT_STATE:
            is_any_of = _number(comparison, _CMP_OPERATOR) == _NOT_EQUAL and not any(_value(comparison, _CMP_DATA))
            return is_any_of and not int.from_bytes(_value(bitwise, _BITWISE_MASK), sys.byteorder) & ~_OLD_STATES
        case [("match", xt), *_] if xt[_XT_NAME] == b"conntrack\0" and len(xt[_XT_INFO]) >= _XT_CONNTRACK.size:
            tests, inverted, states = _XT_CONNTRACK.unpack_from(xt[_XT_INFO])
            return bool(tests & ~inverted & _XT_TESTS_STATE) and not states & ~_OLD_STATES
    return False


def _is_other_traffic(key: int, value: bytes) -> bool:
    if key == _META_OIFNAME:  # a name with a wildcard is only its start
        prefix = limits.UPLINK_PREFIX.encode()
        return not prefix.startswith(value[: len(prefix)])
    if key == _META_IIFNAME:
        return bool(_DOCKER_BRIDGE.fullmatch(value))
    return key == _META_L4PROTO and value[0] == socket.IPPROTO_ICMP


def _number(attributes: Mapping[int, bytes], kind: int) -> int:
    return int.from_bytes(attributes.get(kind, b""), "big")


def _value(attributes: Mapping[int, bytes], kind: int) -> bytes:
    return parse_attributes(attributes.get(kind, b"")).get(_DATA_VALUE, b"")
