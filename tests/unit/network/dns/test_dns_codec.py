"""The DNS codec and the zones, against dnslib and against random bytes."""

import dnslib
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from orch_network.dns import message, zone
from orch_network.dns.cache import DnsCache
from orch_network.dns.message import MalformedMessage, Records, build_answer, parse_query
from orch_network.dns.upstream import parse_resolv_conf
from orch_network.protocol import Endpoint, Service

LABEL = st.text("abcdefghijklmnopqrstuvwxyzABCXYZ0123456789-_", min_size=1, max_size=63)
NAME = st.lists(LABEL, min_size=1, max_size=3).map(".".join)


@given(st.binary(max_size=600))
def test_random_bytes_are_a_query_or_malformed(data: bytes) -> None:
    """The parser raises nothing but MalformedMessage."""
    try:
        query = parse_query(data)
    except MalformedMessage:
        return
    answer = build_answer(query, message.NOERROR, Records(message.TYPE_A, [b"\1\2\3\4"], 5))
    assert answer[:2] == data[:2]


@given(st.integers(0, 65535), NAME, st.sampled_from([1, 12, 28, 33]), st.binary(max_size=40), st.integers(0, 70))
def test_a_damaged_query_never_crashes_the_reader(number: int, name: str, kind: int, noise: bytes, cut: int) -> None:
    """A truncated or corrupted query is either parsed or rejected."""
    packed = bytes(dnslib.DNSRecord(dnslib.DNSHeader(id=number), q=dnslib.DNSQuestion(name, kind)).pack())
    for damaged in (packed[:cut], packed[:cut] + noise, packed[:cut] + noise + packed[cut + len(noise) :]):
        try:
            parse_query(damaged)
        except MalformedMessage:
            continue


@given(st.integers(0, 65535), NAME, st.lists(st.binary(min_size=4, max_size=4), max_size=20), st.booleans())
def test_dnslib_parses_responses(number: int, name: str, addresses: list[bytes], edns: bool) -> None:  # noqa: FBT001
    """Responses keep the ID, the question's case and the address order, and use EDNS only if the query did."""
    question = dnslib.DNSRecord(dnslib.DNSHeader(id=number), q=dnslib.DNSQuestion(name))
    if edns:
        question.add_ar(dnslib.EDNS0(udp_len=4096))
    query = parse_query(question.pack())
    assert (query.name, query.id) == (name.lower(), number)
    assert query.udp_limit_bytes == (4096 if edns else 512)
    answer = dnslib.DNSRecord.parse(build_answer(query, message.NOERROR, Records(message.TYPE_A, addresses, 5)))
    assert answer.header.id == number
    assert answer.header.get_aa() == 1
    assert str(answer.q.qname) == f"{name}."
    assert [bytes(map(int, str(record.rdata).split("."))) for record in answer.rr] == addresses
    assert len(answer.ar) == int(edns)


@given(NAME, st.integers(0, 300), st.integers(512, 2000))
def test_an_answer_never_exceeds_its_limit(name: str, count: int, limit: int) -> None:
    """A response fits its size limit, and TC is set exactly when records are omitted."""
    query = parse_query(dnslib.DNSRecord(q=dnslib.DNSQuestion(name)).pack())
    answer = build_answer(query, 0, Records(message.TYPE_A, [b"\1\2\3\4"] * count, 5), limit_bytes=limit)
    assert len(answer) <= limit
    assert message.is_truncated(answer) == (int.from_bytes(answer[6:8], "big") < count)


@given(st.lists(st.binary(min_size=4, max_size=4), min_size=1, max_size=60, unique=True), st.integers(0, 100))
def test_cached_response_is_rotated(addresses: list[bytes], rotation: int) -> None:
    """A cached response rotates its addresses until the zone changes. Truncated responses are not cached."""
    names = zone.Zone("front")
    cache = DnsCache([names])
    data = bytes(dnslib.DNSRecord(q=dnslib.DNSQuestion("web")).pack())
    query = parse_query(data)
    first = build_answer(query, 0, Records(message.TYPE_A, addresses, 5))
    cache.put(query, data, first, "local", len(addresses))
    found = cache.find(b"\7\7" + data[2:], rotation)
    if message.is_truncated(first):
        assert found is None
        return
    assert found is not None
    answer = dnslib.DNSRecord.parse(found[0])
    returned = [bytes(record.rdata.data) for record in answer.rr]
    assert (answer.header.id, returned) == (0x0707, list(zone.rotated(addresses, rotation)))
    names.put(_service("web", "10.0.1.5"))
    assert cache.find(data, rotation) is None


def test_compressed_and_overlong_names_are_rejected() -> None:
    """A question is malformed if its name is compressed or longer than 255 bytes."""
    head = bytes.fromhex("000101000001000000000000")
    for name in (b"\xc0\x0c", b"\x3f" + b"a" * 63, (b"\x3f" + b"a" * 63) * 5 + b"\0"):
        with pytest.raises(MalformedMessage):
            parse_query(head + name + b"\0\1\0\1")


def test_reverse_names() -> None:
    """A name under in-addr.arpa must consist of exactly four decimal octets."""
    assert message.reverse_address("5.1.0.10.in-addr.arpa") == b"\x0a\0\1\5"
    for name in ("1.0.10.in-addr.arpa", "256.1.0.10.in-addr.arpa", "x.1.0.10.in-addr.arpa", "5.1.0.10.ip6.arpa", ""):
        assert message.reverse_address(name) is None


def test_resolv_conf() -> None:
    """The first three servers are used. Comments, other directives and invalid addresses are ignored."""
    text = "search a b\n# nameserver 9.9.9.9\nnameserver 10.0.0.1 ; x\nnameserver fe80::1%eth0\nnameserver fe80::g\n"
    assert parse_resolv_conf(text) == ("10.0.0.1", "fe80::1%eth0")
    assert parse_resolv_conf("nameserver 10.0.0.1\n" * 5) == ("10.0.0.1",) * 3
    assert parse_resolv_conf("nameserver") == ()


def _service(name: str, *addresses: str, alias: str = "shared") -> Service:
    endpoints = tuple(Endpoint(f"{name}{n}", n, address, (f"{name}-{n}",)) for n, address in enumerate(addresses, 1))
    return Service(f"id-{name}", name, (alias,), "", endpoints)


def test_shared_alias_resolves_to_both_services() -> None:
    """A shared alias resolves to both services until one of them is removed."""
    records = zone.Zone("Front")
    records.put(_service("a", "10.0.1.5"))
    records.put(_service("b", "10.0.1.6"))
    assert records.lookup("shared") == ((b"\x0a\0\1\5", b"\x0a\0\1\6"), ())
    assert records.lookup("shared.front") == records.lookup("shared")
    records.remove("id-a")
    assert records.lookup("shared") == ((b"\x0a\0\1\6",), ())


def test_hostname_does_not_shadow_the_service_name() -> None:
    """The service's name still resolves to its VIP, and a shared hostname resolves to all of its tasks."""
    endpoints = tuple(Endpoint(f"t{n}", n, f"10.0.1.{n}", ("Web", "box")) for n in (5, 6))
    records = zone.Zone("front")
    records.put(Service("id", "web", (), "10.0.1.2", endpoints))
    assert records.lookup("web") == ((b"\x0a\0\1\2",), ())
    assert records.lookup("box") == ((b"\x0a\0\1\5", b"\x0a\0\1\6"), ())


@given(st.lists(st.tuples(st.sampled_from("abc"), st.lists(st.sampled_from(["10.0.1.5", "10.0.1.6"])), st.booleans())))
@example([("b", ["10.0.1.6", "10.0.1.5"], False), ("b", ["10.0.1.5", "10.0.1.5"], False)])
def test_incremental_updates_match_a_fresh_zone(changes: list[tuple[str, list[str], bool]]) -> None:
    """After any sequence of changes, a zone holds exactly the records of the remaining services."""
    changed, remaining = zone.Zone("n"), {}
    for name, addresses, remove in changes:
        if remove:
            changed.remove(f"id-{name}")
            remaining.pop(name, None)
        else:
            remaining[name] = _service(name, *addresses)
            changed.put(remaining[name])
    fresh = zone.Zone("n")
    for service in remaining.values():
        fresh.put(service)
    for name in ("a", "b", "tasks.a", "1.b", "a-1", "shared"):
        assert set((changed.lookup(name) or ((),))[0]) == set((fresh.lookup(name) or ((),))[0])
        assert (changed.lookup(name) is None) == (fresh.lookup(name) is None)
    for address in (b"\x0a\0\1\5", b"\x0a\0\1\6"):
        assert set(changed.reverse(address)) == set(fresh.reverse(address))
