"""Parses DNS queries and encodes responses. Invalid messages raise only ``MalformedMessage``.

Source: RFC 1035, RFC 6891 (EDNS), RFC 2782 (SRV).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass

TYPE_A = 1
TYPE_PTR = 12
TYPE_AAAA = 28
TYPE_SRV = 33
TYPE_OPT = 41
TYPE_ANY = 255
CLASS_IN, CLASS_ANY = 1, 255
NOERROR = 0
SERVFAIL = 2
NXDOMAIN = 3
NOTIMP = 4
REFUSED = 5
BADVERS = 16
MIN_UDP_BYTES = 512
#: The advertised EDNS payload size, which avoids fragmentation on any path.
EDNS_UDP_BYTES = 1232
_MAX_UDP_BYTES = 65_507
#: The offset at which the search for a query's EDNS record stops, to limit its cost. Two names of the maximum length
#: fit before this offset.
_LAST_RECORD_OFFSET = 600
_FLAG_QR = 0x8000  # a response
_FLAG_AA = 0x0400  # authoritative
_FLAG_TC = 0x0200  # truncated
_FLAG_RD = 0x0100  # recursion desired
_FLAG_RA = 0x0080  # recursion available
#: The message header: the ID, the flags, and the number of records in each of the four sections.
_HEADER = struct.Struct(">HHHHHH")
#: The fields that follow a record's name: type, class, TTL and the length of the data.
_RECORD = struct.Struct(">HHIH")
_HEX_DIGITS = frozenset("0123456789abcdef")
_POINTER_TO_QUESTION = b"\xc0\x0c"


class MalformedMessage(Exception):  # noqa: N818 - bad input is expected
    """The data is not a valid DNS query."""


@dataclass(frozen=True, slots=True)
class Query:
    """A parsed DNS query."""

    #: The message ID.
    id: int
    #: The name in lower case, without the trailing dot.
    name: str
    #: The requested record type (QTYPE), such as `TYPE_A`.
    kind: int
    klass: int
    #: The original question section, so that the response preserves its letter case.
    question: bytes
    #: Whether the client has set the RD (recursion desired) bit.
    recursion_desired: bool
    #: The kind of operation, which is 0 for a standard query.
    opcode: int
    #: The maximum size of a UDP response.
    udp_limit_bytes: int
    #: The client's EDNS version, or None if the query has no EDNS record.
    edns_version: int | None


def parse_query(data: bytes) -> Query:
    """Parses a DNS query from its wire format, or raises MalformedMessage."""
    if len(data) < _HEADER.size:
        raise MalformedMessage("shorter than a header")
    number, flags, questions, answers, authorities, additional = _HEADER.unpack_from(data)
    if flags & _FLAG_QR:
        raise MalformedMessage("a response, not a query")
    if questions != 1:
        raise MalformedMessage("expected exactly one question")
    labels, offset = _read_plain_name(data, _HEADER.size)
    if offset + 4 > len(data):
        raise MalformedMessage("the question is truncated")
    kind, klass = struct.unpack_from(">HH", data, offset)
    limit, version = MIN_UDP_BYTES, None
    end = offset + 4
    if answers or authorities or additional:
        limit, version = _find_edns(data, end, answers + authorities + additional)
    return Query(
        id=number,
        name=b".".join(labels).decode("latin-1").lower(),
        kind=kind,
        klass=klass,
        question=bytes(data[_HEADER.size : end]),
        recursion_desired=bool(flags & _FLAG_RD),
        opcode=flags >> 11 & 15,
        udp_limit_bytes=limit,
        edns_version=version,
    )


def _read_plain_name(data: bytes, offset: int) -> tuple[list[bytes], int]:
    """Parses the uncompressed DNS name at ``offset``, and returns its labels and the offset after the name."""
    labels: list[bytes] = []
    start = offset
    while True:
        if offset >= len(data):
            raise MalformedMessage("a name is truncated")
        length = data[offset]
        if length == 0:
            return labels, offset + 1
        if length > 63:
            raise MalformedMessage("a question's name must not be compressed")
        label = bytes(data[offset + 1 : offset + 1 + length])
        if len(label) < length or b"." in label:
            raise MalformedMessage("a label is truncated or contains a dot")
        offset += 1 + length
        if offset - start > 254:
            raise MalformedMessage("a name is longer than 255 bytes")
        labels.append(label)


def _find_edns(data: bytes, offset: int, records: int) -> tuple[int, int | None]:
    """Finds the EDNS (OPT) record after a query's question, and returns its UDP payload size and EDNS version.

    Returns (512, None) if the query has no such record.
    """
    for _ in range(records):
        offset = _skip_name(data, offset)
        if offset + _RECORD.size > len(data):
            raise MalformedMessage("a record is truncated")
        kind, klass, ttl, length = _RECORD.unpack_from(data, offset)
        offset += _RECORD.size + length
        if offset > len(data):
            raise MalformedMessage("a record's data is truncated")
        if kind == TYPE_OPT:
            # An OPT record stores the payload size in its class field, and the version in its TTL (RFC 6891, 6.1).
            return max(MIN_UDP_BYTES, min(klass, _MAX_UDP_BYTES)), ttl >> 16 & 0xFF
    return MIN_UDP_BYTES, None


def _skip_name(data: bytes, offset: int) -> int:
    end = min(len(data), _LAST_RECORD_OFFSET)
    while offset < end:
        length = data[offset]
        if length == 0:
            return offset + 1
        if length >= 0xC0:  # a compression pointer ends the name
            return offset + 2
        if length > 63:
            break
        offset += 1 + length
    raise MalformedMessage("a record's name is truncated or too far into the query")


@dataclass(frozen=True, slots=True)
class Records:
    """An answer section: records of one type for the queried name."""

    kind: int
    data: Sequence[bytes]
    ttl_s: int
    #: Encoded records for the additional section. They are included if there is room.
    additional: Sequence[bytes] = ()


def build_answer(query: Query, rcode: int, records: Records | None = None, *, limit_bytes: int | None = None) -> bytes:
    """Encodes the response to a query.

    Args:
        query: The query.
        rcode: The response code, such as NOERROR or NXDOMAIN.
        records: The answer section, or None to leave it empty.
        limit_bytes: The maximum size, by default the query's UDP limit. Records that do not fit are omitted and TC is
            set.
    """
    limit = query.udp_limit_bytes if limit_bytes is None else limit_bytes
    tail = b""
    if query.edns_version is not None:
        # The header has only four bits for the response code, so the EDNS record carries the upper bits.
        tail = b"\0" + struct.pack(">HHBBHH", TYPE_OPT, EDNS_UDP_BYTES, rcode >> 4, 0, 0, 0)
    parts: list[bytes] = []
    extra: list[bytes] = []
    truncated = False
    if records is not None:
        room = limit - _HEADER.size - len(query.question) - len(tail)
        for data in records.data:
            record = _POINTER_TO_QUESTION + _RECORD.pack(records.kind, CLASS_IN, records.ttl_s, len(data)) + data
            room -= len(record)
            if room < 0:
                truncated = True
                break
            parts.append(record)
        extra = _fitting(records.additional, room) if not truncated else []
    flags = _FLAG_QR | _FLAG_AA | _FLAG_RA | query.opcode << 11 | (rcode & 15)
    if query.recursion_desired:
        flags |= _FLAG_RD
    if truncated:
        flags |= _FLAG_TC
    header = _HEADER.pack(query.id, flags, 1, len(parts), 0, len(extra) + (1 if tail else 0))
    return header + query.question + b"".join((*parts, *extra)) + tail


def _fitting(records: Sequence[bytes], room: int) -> list[bytes]:
    """Returns the leading records that fit into ``room`` bytes."""
    found = []
    for record in records:
        room -= len(record)
        if room < 0:
            break
        found.append(record)
    return found


def encode_record(name: bytes, kind: int, data: bytes, ttl_s: int) -> bytes:
    """Encodes a DNS resource record of class IN. ``name`` and ``data`` must already be in wire format."""
    return name + _RECORD.pack(kind, CLASS_IN, ttl_s, len(data)) + data


def encode_srv(port: int, name: bytes) -> bytes:
    """Encodes the data of an SRV record with priority and weight 0."""
    return struct.pack(">HHH", 0, 0, port) + name


def first_record(query: Query, response: bytes) -> tuple[int, int]:
    """Returns the offset and size of the first record in a response from ``build_answer``."""
    start = _HEADER.size + len(query.question)
    name_bytes = len(_POINTER_TO_QUESTION)
    *_, data_bytes = _RECORD.unpack_from(response, start + name_bytes)
    return start, name_bytes + _RECORD.size + data_bytes


def answers_query(data: bytes, query_id: int, question: bytes) -> bool:
    """Returns whether ``data`` is a DNS response with the ID and the question of a query that was sent upstream."""
    if len(data) < _HEADER.size + len(question):
        return False
    number, flags, questions, *_ = _HEADER.unpack_from(data)
    echoed = bytes(data[_HEADER.size : _HEADER.size + len(question)])
    is_response = number == query_id and bool(flags & _FLAG_QR)
    has_same_question = questions == 1 and echoed.lower() == question.lower()
    return is_response and has_same_question


def rcode_of(data: bytes) -> int:
    """Returns the 4-bit response code from the header of a DNS message, which must have at least 12 bytes."""
    return data[3] & 15


def is_truncated(data: bytes) -> bool:
    """Returns whether a DNS message has the TC (truncated) flag. The message must have at least 12 bytes."""
    return bool(data[2] & 2)


def with_id(data: bytes, number: int) -> bytes:
    """Returns a copy of an encoded DNS message whose message ID is replaced by ``number``."""
    return number.to_bytes(2, "big") + data[2:]


def encode_name(name: str) -> bytes:
    """Encodes a name in wire format. Raises ValueError if a label is empty or too long."""
    wire = bytearray()
    for label in name.split("."):
        raw = label.encode("latin-1")
        if not 0 < len(raw) < 64:
            raise ValueError(f"{name!r} has a label of {len(raw)} bytes")
        wire.append(len(raw))
        wire += raw
    return bytes(wire) + b"\0"


def reverse_address(name: str) -> bytes | None:
    """Returns the packed IP address that a reverse DNS name encodes, or None if it is not such a name.

    Reverse names end in in-addr.arpa or ip6.arpa (RFC 3596, 2.5).
    """
    labels = name.split(".")
    if len(labels) == 34 and labels[32:] == ["ip6", "arpa"]:
        digits = "".join(reversed(labels[:32]))
        return bytes.fromhex(digits) if len(digits) == 32 and set(digits) <= _HEX_DIGITS else None
    if len(labels) != 6 or labels[4:] != ["in-addr", "arpa"]:
        return None
    octets = []
    for label in reversed(labels[:4]):
        is_short_number = label.isascii() and label.isdigit() and len(label) <= 3
        if not is_short_number or int(label) > 255:
            return None
        octets.append(int(label))
    return bytes(octets)
