"""Detects a host firewall that blocks all published ports, as the default rules of Docker and ufw do.

The check is conservative: it assumes that a rule may accept clients unless the rule clearly concerns other traffic. So
it never reports a firewall that accepts some clients or some ports, or whose rules it does not understand.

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

# The netlink attribute numbers of nftables expressions, and some of the attributes' values.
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
#: The fields of struct xt_conntrack_mtinfo3 that matter here: the tests, the inverted tests and the state mask.
_XT_CONNTRACK = struct.Struct("=146xHHH12x")
_XT_TESTS_STATE = 1
#: The bit mask of the conntrack states that a new connection cannot have: invalid, established and related.
_OLD_STATES = 0b111
_DOCKER_BRIDGE = re.compile(rb"(docker0|docker_gwbridge|br-[0-9a-f]{12})\0+")


def blocking_chain(nftables: Nftables) -> ListedChain | None:
    """Returns a forward chain of another firewall that blocks all new connections to published ports, or None.

    Such a chain has a drop policy, and no rule that might accept the connections.

    Raises:
        KernelError: The host's nftables rules could not be read.
    """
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
    """Returns whether an nftables expression may leave the packet's fate to a map or to a userspace queue (NFQUEUE)."""
    if expression.name == "lookup":
        return _LOOKUP_RESULT in expression.attributes
    if expression.name == "target":
        return expression.attributes[_XT_NAME] == b"NFQUEUE\0"
    return expression.name == "queue"


def _excludes_clients(expressions: Sequence[Expression]) -> bool:
    """Returns whether a rule's expressions start with a condition that new connections to published ports never meet.

    Examples are a match on established connections, on ICMP or on one of Docker's bridges.
    """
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
    if key == _META_OIFNAME:  # for a wildcard name, the value is only the prefix
        prefix = limits.UPLINK_PREFIX.encode()
        return not prefix.startswith(value[: len(prefix)])
    if key == _META_IIFNAME:
        return bool(_DOCKER_BRIDGE.fullmatch(value))
    return key == _META_L4PROTO and value[0] == socket.IPPROTO_ICMP


def _number(attributes: Mapping[int, bytes], kind: int) -> int:
    return int.from_bytes(attributes.get(kind, b""), "big")


def _value(attributes: Mapping[int, bytes], kind: int) -> bytes:
    return parse_attributes(attributes.get(kind, b"")).get(_DATA_VALUE, b"")
