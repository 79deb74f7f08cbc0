"""Reads and atomically changes nftables tables over netlink.

Operations apply to one address family (``ip`` or ``ip6``) unless stated otherwise.

Source: linux/netfilter/nf_tables.h, linux/netfilter/nfnetlink.h.
"""

from __future__ import annotations

import contextlib
import errno
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from orch_kernel import KernelError
from orch_network.addresses import IPV4, Family
from orch_network.kernel.netlink import (
    NETLINK_NETFILTER,
    NLM_F_APPEND,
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

_SUBSYSTEM = 10
_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_NFPROTO_UNSPEC, NFPROTO_INET = 0, 1
(
    _NEWTABLE,
    _GETTABLE,
    _DELTABLE,
    _NEWCHAIN,
    _GETCHAIN,
    _DELCHAIN,
    _NEWRULE,
    _GETRULE,
    _DELRULE,
    _NEWSET,
    _GETSET,
    _DELSET,
    _NEWSETELEM,
    _GETSETELEM,
    _DELSETELEM,
    _NEWGEN,
    _GETGEN,
) = (_SUBSYSTEM << 8 | number for number in range(17))

HOOK_PREROUTING, HOOK_INPUT, HOOK_FORWARD, HOOK_OUTPUT, HOOK_POSTROUTING = range(5)
PRIORITY_RAW, PRIORITY_MANGLE, PRIORITY_DSTNAT, PRIORITY_FILTER, PRIORITY_SRCNAT = -300, -150, -100, 0, 100
_SET_IS_MAP, _SET_HAS_TIMEOUT, _SET_IS_DYNAMIC = 8, 0x10, 0x20
_ATTRIBUTE_HEADER = 4
#: Keeps each list attribute well below the maximum length of 65,535 bytes.
_ELEMENTS_PER_MESSAGE = 512

#: The data type numbers of the nft tool. The kernel stores them but does not interpret them.
TYPE_IPV4_ADDR, TYPE_IPV6_ADDR, TYPE_INET_PROTO, TYPE_INET_SERVICE, TYPE_MARK, TYPE_UID = 7, 8, 12, 13, 19, 24
TYPE_CLASSID, TYPE_IFNAME = 23, 41


@dataclass(frozen=True, slots=True)
class Chain:
    """An nftables chain. It is a base chain if ``hook`` is set."""

    name: str
    kind: str = ""
    hook: int | None = None
    priority: int = 0


@dataclass(frozen=True, slots=True)
class ElementSet:
    """A set, or a map if it has data types. Every field takes one or more whole 32-bit words."""

    name: str
    key_types: tuple[int, ...]
    data_types: tuple[int, ...] = ()
    #: If set, rules add the elements, which expire after this time.
    timeout_ms: int = 0


@dataclass(frozen=True, slots=True)
class NftRule:
    """A rule's expressions, and a tag that the kernel stores with it so that orch can recognise it."""

    expressions: bytes
    tag: bytes


def concatenated_type(types: Sequence[int]) -> int:
    """Returns the nft type number of a concatenation, which uses six bits per field."""
    number = 0
    for kind in types:
        number = number << 6 | kind
    return number


def _size_bytes(types: Sequence[int]) -> int:
    return sum(16 if kind in (TYPE_IPV6_ADDR, TYPE_IFNAME) else 4 for kind in types)


def _u32(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack(">I", value))


def _body(family: int, *attributes: bytes) -> bytes:
    return struct.pack(">BBH", family, 0, 0) + b"".join(attributes)


class NftBatch:
    """A list of changes that the kernel applies atomically."""

    def __init__(self, description: str, family: Family = IPV4) -> None:
        self.description = description
        self._family = family.number
        self.requests: list[Request] = []

    def _add(self, kind: int, flags: int, body: bytes) -> None:
        self.requests.append(Request(self.description, kind, flags, body))

    def add_table(self, table: str) -> None:
        """Creates a table unless it exists."""
        self._add(_NEWTABLE, NLM_F_CREATE, _body(self._family, text(1, table)))

    def delete_table(self, table: str) -> None:
        """Deletes an existing table and its contents."""
        self._add(_DELTABLE, 0, _body(self._family, text(1, table)))

    def add_chain(self, table: str, chain: Chain) -> None:
        """Creates a chain unless it exists."""
        parts = [text(1, table), text(3, chain.name)]
        if chain.hook is not None:
            priority = attribute(2, struct.pack(">i", chain.priority))
            parts += [nested(4, _u32(1, chain.hook), priority), _u32(5, 1), text(7, chain.kind)]
        self._add(_NEWCHAIN, NLM_F_CREATE, _body(self._family, *parts))

    def delete_chain(self, table: str, chain: str) -> None:
        """Deletes an existing, empty chain."""
        self._add(_DELCHAIN, 0, _body(self._family, text(1, table), text(3, chain)))

    def flush_chain(self, table: str, chain: str) -> None:
        """Deletes all rules of an existing chain."""
        self._add(_DELRULE, 0, _body(self._family, text(1, table), text(2, chain)))

    def add_rule(self, table: str, chain: str, rule: NftRule) -> None:
        """Appends a rule."""
        parts = (text(1, table), text(2, chain), nested(4, rule.expressions), attribute(7, rule.tag))
        self._add(_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, _body(self._family, *parts))

    def add_set(self, table: str, element_set: ElementSet, set_id: int) -> None:
        """Creates a set or map unless it exists. ``set_id`` must be unique within the batch."""
        keys, data = element_set.key_types, element_set.data_types
        parts = [text(1, table), text(2, element_set.name)]
        flags = _SET_IS_MAP if data else 0
        if element_set.timeout_ms:
            flags |= _SET_HAS_TIMEOUT | _SET_IS_DYNAMIC
            parts.append(attribute(11, struct.pack(">Q", element_set.timeout_ms)))
        parts += [_u32(3, flags), _u32(4, concatenated_type(keys)), _u32(5, _size_bytes(keys))]
        if data:
            parts += [_u32(6, concatenated_type(data)), _u32(7, _size_bytes(data))]
        parts.append(_u32(10, set_id))
        self._add(_NEWSET, NLM_F_CREATE, _body(self._family, *parts))

    def add_elements(self, table: str, name: str, elements: Mapping[bytes, bytes]) -> None:
        """Adds elements whose keys do not exist yet. For a plain set, the values are empty."""
        encoded = []
        for key, data in elements.items():
            head, middle = _element_frame(len(key), len(data))
            encoded.append(head + key + middle + data)
        self._elements(_NEWSETELEM, NLM_F_CREATE | NLM_F_EXCL, table, name, encoded)

    def delete_elements(self, table: str, name: str, keys: Iterable[bytes]) -> None:
        """Deletes elements, all of which must exist."""
        self._elements(_DELSETELEM, 0, table, name, [_element_frame(len(key), 0)[0] + key for key in keys])

    def _elements(self, kind: int, flags: int, table: str, name: str, encoded: list[bytes]) -> None:
        for start in range(0, len(encoded), _ELEMENTS_PER_MESSAGE):
            parts = (text(1, table), text(2, name), nested(3, *encoded[start : start + _ELEMENTS_PER_MESSAGE]))
            self._add(kind, flags, _body(self._family, *parts))


@lru_cache(maxsize=64)
def _element_frame(key_bytes: int, data_bytes: int) -> tuple[bytes, bytes]:
    """Returns the key and data headers, which are the same for every element of a set."""
    element = nested(1, _value(1, bytes(key_bytes)), _value(2, bytes(data_bytes)) if data_bytes else b"")
    header_bytes = 3 * _ATTRIBUTE_HEADER
    return element[:header_bytes], element[header_bytes + key_bytes : len(element) - data_bytes]


def _value(kind: int, value: bytes) -> bytes:
    return nested(kind, attribute(1, value))


@dataclass(slots=True)
class _Generation:
    """The expected ruleset generation of a namespace, and counts of orch's successful and failed commits."""

    expected: int | None = None
    commits: int = 0
    failures: int = 0


class Nftables:
    """The tables of one address family, in the namespace where this object was created."""

    def __init__(
        self, family: Family = IPV4, netlink: NetlinkSocket | None = None, generation: _Generation | None = None
    ) -> None:
        self.family = family
        self.netlink = netlink or NetlinkSocket(NETLINK_NETFILTER)
        self._generation = generation or _Generation()

    def for_family(self, family: Family) -> Nftables:
        """Returns a view of another family's tables that shares this socket."""
        return Nftables(family, self.netlink, self._generation)

    def is_in_sync(self) -> bool:
        """Returns whether only orch has changed the ruleset since the last full repair, and no commit has failed."""
        expected = self._generation.expected
        return expected is not None and expected == self._read_generation()

    @contextlib.contextmanager
    def full_repair(self) -> Iterator[None]:
        """Wraps a full repair of the namespace, after which ``is_in_sync`` detects changes by other programs."""
        generation = self._generation
        generation.expected = None
        before, commits, failures = self._read_generation(), generation.commits, generation.failures
        yield
        if failures == generation.failures:
            generation.expected = before + generation.commits - commits

    def invalidate(self) -> None:
        """Forces a full repair. Call it when the desired rules change."""
        self._generation.expected = None

    def _read_generation(self) -> int:
        (body,) = self.netlink.query(Request("read the nftables generation", _GETGEN, 0, _body(_NFPROTO_UNSPEC)))
        return int.from_bytes(parse_attributes(body, 4)[1], "big")

    def batch(self, description: str) -> NftBatch:
        """Returns an empty batch for this family."""
        return NftBatch(description, self.family)

    def close(self) -> None:
        """Closes the socket."""
        self.netlink.close()

    def commit(self, batch: NftBatch) -> None:
        """Commits a batch.

        Only the last request asks for an acknowledgement, because kernels before 6.10 do not acknowledge the end of a
        batch. The kernel reports errors in other requests regardless. A missing response is an error.
        """
        if not batch.requests:
            return
        generation = self._generation
        try:
            self._commit(batch)
        except KernelError:
            generation.expected = None
            generation.failures += 1
            raise
        generation.commits += 1
        if generation.expected is not None:
            generation.expected += 1

    def _commit(self, batch: NftBatch) -> None:
        netlink, description = self.netlink, batch.description
        netlink.drain()
        framed = [
            netlink.frame(
                Request(description, _BATCH_BEGIN, 0, struct.pack(">BBH", 0, 0, _SUBSYSTEM)), acknowledge=False
            )
        ]
        framed += [netlink.frame(request, acknowledge=False) for request in batch.requests[:-1]]
        last_sequence, last = netlink.frame(batch.requests[-1])
        framed.append((last_sequence, last))
        framed.append(
            netlink.frame(Request(description, _BATCH_END, 0, struct.pack(">BBH", 0, 0, _SUBSYSTEM)), acknowledge=False)
        )
        netlink.send(b"".join(data for _, data in framed), description)
        acknowledged = False
        while not acknowledged:
            for sequence, number, detail in netlink.read_acknowledgements(description):
                if number:
                    netlink.drain()
                    raise KernelError(description, number, reason=detail)
                acknowledged = acknowledged or sequence == last_sequence

    # ---- queries ---------------------------------------------------------------------------------------------------
    def tables(self) -> list[str]:
        """Returns the names of this family's tables."""
        bodies = self.netlink.dump(Request("list nftables tables", _GETTABLE, 0, _body(self.family.number)))
        return [_text(parse_attributes(body, 4).get(1, b"")) for body in bodies]

    def chains(self, table: str) -> dict[str, Chain]:
        """Returns the chains of a table by name."""
        own = (self.family.number, table)
        return {chain.name: chain for family, name, chain, _ in self.all_chains() if (family, name) == own}

    def all_chains(self) -> list[tuple[int, str, Chain, int]]:
        """Returns the chains of this family and inet as (family, table, chain, policy).

        Policy 1 is accept, and 0 is drop.
        """
        found = []
        for family in (self.family.number, NFPROTO_INET):
            request = Request("list nftables chains", _GETCHAIN, 0, _body(family))
            for body in self.netlink.dump(request):
                attributes = parse_attributes(body, 4)
                hook: int | None = None
                priority = 0
                if 4 in attributes:
                    where = parse_attributes(attributes[4])
                    hook = int.from_bytes(where.get(1, b""), "big")
                    priority = int.from_bytes(where.get(2, b""), "big", signed=True)
                chain = Chain(_text(attributes.get(3, b"")), _text(attributes.get(7, b"")), hook, priority)
                policy = int.from_bytes(attributes.get(5, b"\1"), "big")
                found.append((family, _text(attributes.get(1, b"")), chain, policy))
        return found

    def rule_tags(self, table: str) -> dict[str, list[bytes]]:
        """Returns the rule tags of each chain, in order. Untagged rules yield empty bytes."""
        body = _body(self.family.number, text(1, table))
        tags: dict[str, list[bytes]] = {}
        request = Request(f"list rules of table {table}", _GETRULE, 0, body, frozenset({errno.ENOENT}))
        for found in self.netlink.dump(request):
            attributes = parse_attributes(found, 4)
            if _text(attributes.get(1, b"")) == table:
                tags.setdefault(_text(attributes.get(2, b"")), []).append(attributes.get(7, b""))
        return tags

    def sets(self, table: str) -> set[str]:
        """Returns the names of a table's sets and maps."""
        request = Request(
            f"list sets of table {table}",
            _GETSET,
            0,
            _body(self.family.number, text(1, table)),
            frozenset({errno.ENOENT}),
        )
        found = (parse_attributes(body, 4) for body in self.netlink.dump(request))
        return {_text(attributes.get(2, b"")) for attributes in found if _text(attributes.get(1, b"")) == table}

    def elements(self, table: str, name: str) -> dict[bytes, bytes]:
        """Returns the elements of a set or map. A missing set counts as empty."""
        request = Request(
            f"list elements of {name}",
            _GETSETELEM,
            0,
            _body(self.family.number, text(1, table), text(2, name)),
            frozenset({errno.ENOENT}),
        )
        elements: dict[bytes, bytes] = {}
        for body in self.netlink.dump(request):
            elements.update(_read_elements(parse_attributes(body, 4).get(3, b"")))
        return elements


def _read_elements(payload: bytes) -> Iterable[tuple[bytes, bytes]]:
    """Parses a list of elements into (key, data) pairs, with a fast path for elements of equal size."""
    if not payload:
        return ()
    length = int.from_bytes(payload[:2], sys.byteorder)
    first = parse_attributes(next(iterate_attributes(payload))[1])
    key, data = _read_value(first.get(1, b"")), _read_value(first.get(2, b""))
    head, middle = (len(part) for part in _element_frame(len(key), len(data)))
    count = len(payload) // length
    is_regular = length == head + len(key) + middle + len(data) and len(payload) == count * length
    if is_regular and payload[::length] == payload[:1] * count and payload[1::length] == payload[1:2] * count:
        return struct.Struct(f"{head}x{len(key)}s{middle}x{len(data)}s").iter_unpack(payload)
    parts = (parse_attributes(element) for _, element in iterate_attributes(payload))
    return ((_read_value(entry.get(1, b"")), _read_value(entry.get(2, b""))) for entry in parts)


def _read_value(payload: bytes) -> bytes:
    return parse_attributes(payload).get(1, b"")


def _text(payload: bytes) -> str:
    return payload.rstrip(b"\0").decode("utf-8", "replace")
