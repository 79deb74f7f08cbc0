"""Reads and atomically changes nftables tables over netlink.

Chains, sets and rules are opaque here: libnftables compiles them, and this module can copy them between namespaces. Set
elements are encoded and decoded here, because the library takes six times as long to read a large map.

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
from enum import IntEnum
from functools import lru_cache
from itertools import batched
from typing import NamedTuple

from orch_kernel import KernelError
from orch_network.addresses import IPV4, IPV6, Family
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
_BATCH_GENERATION = 1
_NFPROTO_UNSPEC, NFPROTO_INET = 0, 1
#: nft's name for each family of tables, by NFPROTO_* number.
FAMILY_NAMES = {NFPROTO_INET: "inet", IPV4.number: "ip", IPV6.number: "ip6"}
_NEWTABLE, _GETTABLE, _DELTABLE = 0xA00, 0xA01, 0xA02  # the high byte is the subsystem
_NEWCHAIN, _GETCHAIN, _DELCHAIN = 0xA03, 0xA04, 0xA05
_NEWRULE, _GETRULE, _DELRULE = 0xA06, 0xA07, 0xA08
_NEWSET, _GETSET = 0xA09, 0xA0A
_NEWSETELEM, _GETSETELEM, _DELSETELEM = 0xA0C, 0xA0D, 0xA0E
_GETGEN = 0xA10

# Attribute numbers. Attribute 1 of a table, chain, rule, set or list of elements is always the table's name.
_TABLE = 1
_CHAIN_NAME, _CHAIN_HOOK, _CHAIN_POLICY, _CHAIN_TYPE = 3, 4, 5, 7
_HOOK_NUMBER, _HOOK_PRIORITY = 1, 2
_RULE_CHAIN, _RULE_HANDLE, _RULE_EXPRESSIONS, _RULE_USERDATA = 2, 3, 4, 7
_SET_NAME, _SET_FLAGS, _SET_ID, _SET_TIMEOUT, _SET_USERDATA = 2, 3, 10, 11, 13
_SET_KEY_TYPE = 4
_SET_TYPES_AND_LENGTHS = (_SET_KEY_TYPE, 5, 6, 7)
_EXPRESSION_NAME, _EXPRESSION_DATA = 1, 2
_LIST_ELEMENTS = 3
_LIST_ITEM = 1
_ELEMENT_KEY, _ELEMENT_DATA, _ELEMENT_TIMEOUT = 1, 2, 4
_DATA_VALUE = 1
_GENERATION_ID = 1
# The attributes that define an object, and are copied to other namespaces. The remaining attributes in a dump, such as
# handles, are valid only in their own namespace.
_CHAIN_DEFINITION = (_TABLE, _CHAIN_NAME, _CHAIN_HOOK, _CHAIN_POLICY, _CHAIN_TYPE)
_RULE_DEFINITION = (_TABLE, _RULE_CHAIN, _RULE_EXPRESSIONS, _RULE_USERDATA)
_SET_DEFINITION = (_TABLE, _SET_NAME, _SET_FLAGS, *_SET_TYPES_AND_LENGTHS, _SET_TIMEOUT, _SET_USERDATA)

_POLICY_DROP = bytes(4)
_USERDATA_COMMENT = 0  # libnftnl/udata.h
_USERDATA_TYPEOF = (3, 4)  # the expressions for a set's key and data
_TYPE_INTEGER = (4).to_bytes(4, "big")  # nft's datatype.h
_MESSAGE_HEADER = 4
_ATTRIBUTE_HEADER = 4
#: The number of set elements in one message. It keeps the list attribute well below its limit of 65,535 bytes.
_ELEMENTS_PER_MESSAGE = 512


class Hook(IntEnum):
    """The point on a packet's path at which a base chain runs."""

    PREROUTING = 0
    INPUT = 1
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


@dataclass(frozen=True, slots=True)
class Chain:
    """The declaration of an nftables chain, without its rules.

    If ``hook`` is set, it is a base chain, and ``kind`` is its type, such as "filter" or "nat".
    """

    name: str
    kind: str = ""
    hook: int | None = None
    priority: int = 0


@dataclass(frozen=True, slots=True)
class ListedChain:
    """An nftables chain as listed by the kernel, with its table and policy. It may belong to another firewall."""

    #: The NFPROTO_* number of the table.
    family: int
    table: str
    chain: Chain
    drops_by_policy: bool


class Expression(NamedTuple):
    """One expression of an nftables rule, such as "cmp", with its raw netlink attributes by type."""

    name: str
    attributes: dict[int, bytes]


@dataclass(frozen=True, slots=True)
class Definitions:
    """The sets, chains and rules of an nftables table in the kernel's encoding, for copying to another namespace.

    Sets and chains are keyed by their names, and the rules by the name of their chain. `NftBatch` accepts the values as
    they are.
    """

    sets: dict[str, bytes]
    chains: dict[str, bytes]
    rules: dict[str, list[bytes]]


def _body(family: int, *attributes: bytes) -> bytes:
    return struct.pack(">BBH", family, 0, 0) + b"".join(attributes)


def _chain_selector(listed: ListedChain) -> bytes:
    return text(_TABLE, listed.table) + text(_RULE_CHAIN, listed.chain.name)


class NftBatch:
    """A batch of nftables changes that the kernel applies atomically.

    The methods only queue changes. `Nftables.commit` sends them. ``family`` is the NFPROTO_* number of the tables. If
    ``generation`` is not 0, the commit fails with ERESTART unless the ruleset still has that generation number.
    """

    def __init__(self, description: str, family: int = IPV4.number, generation: int = 0) -> None:
        self.description = description
        self._family = family
        self.generation = generation
        self.requests: list[Request] = []

    def _add(self, kind: int, flags: int, *attributes: bytes) -> None:
        self.requests.append(Request(self.description, kind, flags, _body(self._family, *attributes)))

    def add_table(self, table: str) -> None:
        """Queues the creation of a table. It is not an error if the table exists."""
        self._add(_NEWTABLE, NLM_F_CREATE, text(_TABLE, table))

    def delete_table(self, table: str) -> None:
        """Queues the deletion of a table and its contents. The table must exist."""
        self._add(_DELTABLE, 0, text(_TABLE, table))

    def add_chain(self, definition: bytes) -> None:
        """Queues the creation of a chain from its encoded definition. It is not an error if the chain exists."""
        self._add(_NEWCHAIN, NLM_F_CREATE, definition)

    def delete_chain(self, table: str, chain: str) -> None:
        """Queues the deletion of a chain, which must exist and be empty."""
        self._add(_DELCHAIN, 0, text(_TABLE, table), text(_CHAIN_NAME, chain))

    def flush_chain(self, table: str, chain: str) -> None:
        """Queues the deletion of all rules in a chain, which must exist."""
        self._add(_DELRULE, 0, text(_TABLE, table), text(_RULE_CHAIN, chain))

    def add_rule(self, definition: bytes) -> None:
        """Queues a rule to be appended to the chain that its encoded definition names."""
        self._add(_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, definition)

    def insert_rule(self, listed: ListedChain, expressions: bytes, comment: str) -> None:
        """Queues a rule to be inserted at the top of a chain, from its encoded expressions."""
        encoded = comment.encode() + b"\0"
        userdata = attribute(_RULE_USERDATA, bytes((_USERDATA_COMMENT, len(encoded))) + encoded)
        self._add(_NEWRULE, NLM_F_CREATE, _chain_selector(listed), nested(_RULE_EXPRESSIONS, expressions), userdata)

    def delete_rule(self, listed: ListedChain, handle: bytes) -> None:
        """Queues the deletion of one rule of a chain, by a handle from `Nftables.find_rules`."""
        self._add(_DELRULE, 0, _chain_selector(listed), attribute(_RULE_HANDLE, handle))

    def add_set(self, definition: bytes) -> None:
        """Queues the creation of a set or map from its encoded definition. It is not an error if the set exists."""
        unique_in_batch = len(self.requests).to_bytes(4, "big")
        self._add(_NEWSET, NLM_F_CREATE, definition, attribute(_SET_ID, unique_in_batch))

    def add_elements(self, table: str, name: str, elements: Mapping[bytes, bytes]) -> None:
        """Queues the insertion of elements into a set or map. Their keys must not exist yet.

        ``elements`` maps keys to values. For a plain set, the values are empty.
        """
        encoded = []
        for key, data in elements.items():
            head, middle = _element_frame(len(key), len(data))
            encoded.append(head + key + middle + data)
        self._elements(_NEWSETELEM, NLM_F_CREATE | NLM_F_EXCL, table, name, encoded)

    def add_expiring_elements(self, table: str, name: str, keys: Iterable[bytes], timeout_ms: int) -> None:
        """Queues the insertion of set elements that the kernel removes after ``timeout_ms``.

        The set must support timeouts, and the keys must not exist yet. With a timeout of 0, the elements would never
        expire.
        """
        timeout = attribute(_ELEMENT_TIMEOUT, timeout_ms.to_bytes(8, "big"))
        encoded = [nested(_LIST_ITEM, _value(_ELEMENT_KEY, key), timeout) for key in keys]
        self._elements(_NEWSETELEM, NLM_F_CREATE | NLM_F_EXCL, table, name, encoded)

    def flush_set(self, table: str, name: str) -> None:
        """Queues the deletion of all elements of a set, which must exist."""
        self._add(_DELSETELEM, 0, text(_TABLE, table), text(_SET_NAME, name))

    def delete_elements(self, table: str, name: str, keys: Iterable[bytes]) -> None:
        """Queues the deletion of the set elements with these keys, all of which must exist."""
        self._elements(_DELSETELEM, 0, table, name, [_element_frame(len(key), 0)[0] + key for key in keys])

    def _elements(self, kind: int, flags: int, table: str, name: str, encoded: list[bytes]) -> None:
        for part in batched(encoded, _ELEMENTS_PER_MESSAGE, strict=False):
            elements = nested(_LIST_ELEMENTS, *part)
            self._add(kind, flags, text(_TABLE, table), text(_SET_NAME, name), elements)


@lru_cache(maxsize=64)
def _element_frame(key_bytes: int, data_bytes: int) -> tuple[bytes, bytes]:
    """Returns the netlink attribute headers that precede the key and the data of a set element with these sizes.

    The headers are the same for every element of a set, so they are cached.
    """
    data = _value(_ELEMENT_DATA, bytes(data_bytes)) if data_bytes else b""
    element = nested(_LIST_ITEM, _value(_ELEMENT_KEY, bytes(key_bytes)), data)
    header_bytes = 3 * _ATTRIBUTE_HEADER
    return element[:header_bytes], element[header_bytes + key_bytes : len(element) - data_bytes]


def _value(kind: int, value: bytes) -> bytes:
    return nested(kind, attribute(_DATA_VALUE, value))


@dataclass(slots=True)
class _Generation:
    """The bookkeeping that detects changes to nftables by other software, without reading the whole ruleset.

    The kernel's generation number counts the transactions in a namespace. If orch's own commits account for that
    number, nobody else has changed anything. ``expected`` is the number that the kernel should report, or None if a
    full repair is needed.
    """

    expected: int | None = None
    commits: int = 0
    failures: int = 0


class Nftables:
    """Reads and changes the nftables tables of one address family, in the namespace where this object was created."""

    def __init__(
        self, family: Family = IPV4, netlink: NetlinkSocket | None = None, generation: _Generation | None = None
    ) -> None:
        self.family = family
        self.netlink = netlink or NetlinkSocket(NETLINK_NETFILTER)
        self._generation = generation or _Generation()

    def for_family(self, family: Family) -> Nftables:
        """Returns an `Nftables` object for another address family, which shares this object's netlink socket."""
        return Nftables(family, self.netlink, self._generation)

    def is_in_sync(self) -> bool:
        """Returns whether the nftables ruleset is known to match the desired state, so that a repair can be skipped.

        That is the case if, since the last full repair, only orch has changed the ruleset, no commit has failed and
        `invalidate` has not been called.
        """
        expected = self._generation.expected
        return expected is not None and expected == self.read_generation()

    @contextlib.contextmanager
    def full_repair(self) -> Iterator[None]:
        """A context manager around a full repair of the namespace's tables, which marks them as in sync afterwards.

        It records the kernel's generation number, so that `is_in_sync` can detect later changes by other software. If a
        commit fails inside the block, the tables stay marked as out of sync.
        """
        generation = self._generation
        generation.expected = None
        before = self.read_generation()
        commits, failures = generation.commits, generation.failures
        yield
        if failures == generation.failures:
            generation.expected = before + generation.commits - commits

    def invalidate(self) -> None:
        """Marks the tables as out of sync, so that the next repair compares them fully.

        Call it when the rules change.
        """
        self._generation.expected = None

    def read_generation(self) -> int:
        """Returns the kernel's nftables generation number, which changes with every transaction in the namespace."""
        (body,) = self.netlink.query(Request("read the nftables generation", _GETGEN, 0, _body(_NFPROTO_UNSPEC)))
        return int.from_bytes(parse_attributes(body, _MESSAGE_HEADER)[_GENERATION_ID], "big")

    def count_other_commits(self) -> int:
        """Returns a number that grows by one with every transaction that this object did not commit."""
        return self.read_generation() - self._generation.commits

    def batch(self, description: str) -> NftBatch:
        """Returns an empty batch of nftables changes for this family. ``description`` appears in error messages."""
        return NftBatch(description, self.family.number)

    def close(self) -> None:
        """Closes the socket."""
        self.netlink.close()

    def commit(self, batch: NftBatch) -> None:
        """Commits a batch as one transaction, or raises KernelError."""
        if not batch.requests:
            return
        generation = self._generation
        try:
            self._send(batch)
        except KernelError:
            generation.expected = None
            generation.failures += 1
            raise
        generation.commits += 1
        if generation.expected is not None:
            generation.expected += 1

    def _send(self, batch: NftBatch) -> None:
        """Sends a batch of nftables changes to the kernel, and raises KernelError unless the kernel acknowledges it.

        Only the last request asks for an acknowledgement, because kernels before 6.10 do not acknowledge the end of a
        batch. The kernel reports errors in other requests regardless. A missing response is an error.
        """
        netlink = self.netlink
        description = batch.description
        subsystem = struct.pack(">BBH", 0, 0, _SUBSYSTEM)
        generation = attribute(_BATCH_GENERATION, batch.generation.to_bytes(4, "big"))
        netlink.drain()
        _, begin = netlink.frame(Request(description, _BATCH_BEGIN, 0, subsystem + generation), acknowledge=False)
        others = [netlink.frame(request, acknowledge=False)[1] for request in batch.requests[:-1]]
        last_sequence, last = netlink.frame(batch.requests[-1])
        _, end = netlink.frame(Request(description, _BATCH_END, 0, subsystem), acknowledge=False)
        netlink.send(b"".join([begin, *others, last, end]), description)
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
        return [_text(parse_attributes(body, _MESSAGE_HEADER).get(_TABLE, b"")) for body in bodies]

    def chains(self, table: str) -> dict[str, Chain]:
        """Returns the chains of a table by name."""
        own = (self.family.number, table)
        return {each.chain.name: each.chain for each in self.all_chains() if (each.family, each.table) == own}

    def all_chains(self) -> list[ListedChain]:
        """Returns the chains of all tables in this family and in inet, including those of other firewalls."""
        found = []
        for family in (self.family.number, NFPROTO_INET):
            request = Request("list nftables chains", _GETCHAIN, 0, _body(family))
            found += [_read_chain(family, body) for body in self.netlink.dump(request)]
        return found

    def rules(self, family: int, table: str, chain: str) -> Iterator[list[Expression]]:
        """Yields each rule of a chain as a list of expressions. The table may belong to another firewall.

        ``family`` is the table's NFPROTO_* number.
        """
        query = _body(family, text(_TABLE, table), text(_RULE_CHAIN, chain))
        for body in self.netlink.dump(Request(f"list rules of chain {chain}", _GETRULE, 0, query)):
            expressions = parse_attributes(body, _MESSAGE_HEADER).get(_RULE_EXPRESSIONS, b"")
            yield [_read_expression(each) for _, each in iterate_attributes(expressions)]

    def find_rules(self, listed: ListedChain, comment: str) -> list[bytes]:
        """Returns the handles of the rules with this comment in a chain, which may belong to another firewall.

        The whole rule is searched, because iptables stores a comment in a match rather than in the rule's user data.
        """
        encoded = comment.encode() + b"\0"
        bodies = self._encoded_rules(listed)
        return [parse_attributes(body, _MESSAGE_HEADER)[_RULE_HANDLE] for body in bodies if encoded in body]

    def starts_with(self, listed: ListedChain, comment: str) -> bool:
        """Returns whether the first rule of a chain has this comment, which is searched as in `find_rules`."""
        return any(comment.encode() + b"\0" in body for body in self._encoded_rules(listed)[:1])

    def _encoded_rules(self, listed: ListedChain) -> list[bytes]:
        query = _body(listed.family, _chain_selector(listed))
        return self.netlink.dump(Request(f"list rules of chain {listed.chain.name}", _GETRULE, 0, query))

    def rule_comments(self, table: str) -> dict[str, list[str]]:
        """Returns the comments of a table's rules, as a list in rule order for each chain name.

        A rule without a comment appears as "". Chains without rules are left out.
        """
        comments: dict[str, list[str]] = {}
        for rule in self._dump(f"list rules of table {table}", _GETRULE, table):
            chain = _text(rule.get(_RULE_CHAIN, b""))
            comments.setdefault(chain, []).append(_read_comment(rule.get(_RULE_USERDATA, b"")))
        return comments

    def sets(self, table: str) -> set[str]:
        """Returns the names of a table's sets and maps."""
        return {_text(each.get(_SET_NAME, b"")) for each in self._dump(f"list sets of table {table}", _GETSET, table)}

    def elements(self, table: str, name: str) -> dict[bytes, bytes]:
        """Returns the elements of a set or map as raw {key: value}. A missing set counts as empty.

        For a plain set, the values are empty.
        """
        elements: dict[bytes, bytes] = {}
        for part in self._dump(f"list elements of {name}", _GETSETELEM, table, text(_SET_NAME, name)):
            elements.update(_read_elements(part.get(_LIST_ELEMENTS, b"")))
        return elements

    def definitions(self, table: str) -> Definitions:
        """Reads a table's sets, chains and rules in the kernel's encoding, so they can be copied to another namespace.

        The elements of the sets are not included.
        """
        description = f"read table {table}"
        found = Definitions(sets={}, chains={}, rules={})
        for element_set in self._dump(description, _GETSET, table):
            # nft needs a set's typeof expression only for a plain integer key, whose type does not tell its size.
            if element_set[_SET_KEY_TYPE] != _TYPE_INTEGER:
                element_set[_SET_USERDATA] = _without_typeof(element_set.get(_SET_USERDATA, b""))
            found.sets[_text(element_set[_SET_NAME])] = _encode_only(element_set, _SET_DEFINITION)
        for chain in self._dump(description, _GETCHAIN, table):
            name = _text(chain[_CHAIN_NAME])
            found.chains[name] = _encode_only(chain, _CHAIN_DEFINITION)
            found.rules[name] = []
        for rule in self._dump(description, _GETRULE, table):
            found.rules[_text(rule[_RULE_CHAIN])].append(_encode_only(rule, _RULE_DEFINITION))
        return found

    def _dump(self, description: str, kind: int, table: str, *selectors: bytes) -> Iterator[dict[int, bytes]]:
        """Dumps one kind of object (such as rules or sets) from a table, and yields each object's netlink attributes.

        A missing table counts as empty.
        """
        query = _body(self.family.number, text(_TABLE, table), *selectors)
        for body in self.netlink.dump(Request(description, kind, 0, query, frozenset({errno.ENOENT}))):
            attributes = parse_attributes(body, _MESSAGE_HEADER)
            if _text(attributes.get(_TABLE, b"")) == table:
                yield attributes


def _encode_only(attributes: Mapping[int, bytes], kinds: Sequence[int]) -> bytes:
    return b"".join(attribute(kind, attributes[kind]) for kind in kinds if kind in attributes)


def _without_typeof(userdata: bytes) -> bytes:
    """Returns an nftables set's user data without the ``typeof`` expressions for its key and data.

    From version 1.1.2, libnftables stores these expressions for every set, in a form that crashes an older nft. That
    would break containers that run their own nft on the host's network, such as fail2ban or a VPN.

    Each item of the user data is a type byte, a length byte and a value.
    """
    kept = b""
    while userdata:
        end = 2 + userdata[1]
        if userdata[0] not in _USERDATA_TYPEOF:
            kept += userdata[:end]
        userdata = userdata[end:]
    return kept


def _read_chain(family: int, body: bytes) -> ListedChain:
    attributes = parse_attributes(body, _MESSAGE_HEADER)
    hook = None
    priority = 0
    if _CHAIN_HOOK in attributes:
        where = parse_attributes(attributes[_CHAIN_HOOK])
        hook = int.from_bytes(where.get(_HOOK_NUMBER, b""), "big")
        priority = int.from_bytes(where.get(_HOOK_PRIORITY, b""), "big", signed=True)
    chain = Chain(_text(attributes.get(_CHAIN_NAME, b"")), _text(attributes.get(_CHAIN_TYPE, b"")), hook, priority)
    return ListedChain(family, _text(attributes.get(_TABLE, b"")), chain, attributes.get(_CHAIN_POLICY) == _POLICY_DROP)


def _read_expression(payload: bytes) -> Expression:
    parts = parse_attributes(payload)
    return Expression(_text(parts[_EXPRESSION_NAME]), parse_attributes(parts.get(_EXPRESSION_DATA, b"")))


def _read_comment(userdata: bytes) -> str:
    """Returns the comment from an nftables rule's user data, or "" if the data does not start with a comment.

    The data consists of a type byte, a length byte and the text.
    """
    if len(userdata) < 2 or userdata[0] != _USERDATA_COMMENT:
        return ""
    return _text(userdata[2 : 2 + userdata[1]])


def _read_elements(payload: bytes) -> Iterable[tuple[bytes, bytes]]:
    """Parses a netlink list of nftables set elements into (key, data) pairs.

    A map can have 100,000 elements. Usually they all have the same layout as the first element, which allows a fast
    path that unpacks them with `struct`.
    """
    if not payload:
        return ()
    _, first = next(iterate_attributes(payload))
    key, data = _read_element(first)
    head, middle = _element_frame(len(key), len(data))
    layout = struct.Struct(f"{len(head)}x{len(key)}s{len(middle)}x{len(data)}s")
    if _all_have_length(payload, layout.size):
        return layout.iter_unpack(payload)
    return (_read_element(element) for _, element in iterate_attributes(payload))


def _all_have_length(attributes: bytes, length: int) -> bool:
    """Returns whether every netlink attribute in a buffer is exactly ``length`` bytes long, without parsing them.

    It compares the two-byte length fields at all multiples of ``length``.
    """
    count, rest = divmod(len(attributes), length)
    if rest:
        return False
    encoded = length.to_bytes(2, sys.byteorder)
    return attributes[::length] == encoded[:1] * count and attributes[1::length] == encoded[1:] * count


def _read_element(element: bytes) -> tuple[bytes, bytes]:
    parts = parse_attributes(element)
    return _read_value(parts.get(_ELEMENT_KEY, b"")), _read_value(parts.get(_ELEMENT_DATA, b""))


def _read_value(payload: bytes) -> bytes:
    return parse_attributes(payload).get(_DATA_VALUE, b"")


def _text(payload: bytes) -> str:
    return payload.rstrip(b"\0").decode("utf-8", "replace")
