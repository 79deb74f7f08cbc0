"""The netlink codecs, checked against golden bytes and pyroute2."""

import struct

from hypothesis import given
from hypothesis import strategies as st
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg
from pyroute2.netlink.rtnl.ndmsg import ndmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from orch_network.addresses import IPV4, IPV6, parse_subnet
from orch_network.datapath.rules.node import node_ruleset
from orch_network.datapath.rules.router import RouterSettings, router_ruleset
from orch_network.datapath.rules.sets import read_slot_word, slot_word
from orch_network.datapath.rules.task import task_ruleset
from orch_network.datapath.uplink import Uplink
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import Request, attribute, iterate_attributes, nested, parse_attributes, text
from orch_network.kernel.nftables import NftBatch

MAC = bytes.fromhex("02420a000105")
ADDRESS = bytes((10, 0, 1, 5))


def _decoded(kind: type, request: Request) -> object:
    """Decodes a request with pyroute2."""
    message = kind(struct.pack("=IHHII", 16 + len(request.body), request.kind, request.flags, 1, 0) + request.body)
    message.decode()
    return message


def test_attributes_are_padded_and_nested() -> None:
    """Attributes are padded to four bytes, and nested attributes have the nested flag set."""
    assert attribute(3, b"ab") == bytes.fromhex("06000300 61620000")
    assert text(1, "lo") == bytes.fromhex("07000100 6c6f0000")
    assert nested(2, attribute(1, b"x")) == bytes.fromhex("0c000280 05000100 78000000")


@given(st.lists(st.tuples(st.integers(1, 0x3FFF), st.binary(max_size=50)), max_size=10))
def test_attributes_round_trip(pairs: list[tuple[int, bytes]]) -> None:
    """Parsing encoded attributes returns them unchanged and in order."""
    assert list(iterate_attributes(b"".join(attribute(kind, data) for kind, data in pairs))) == pairs


@given(st.binary(max_size=200))
def test_random_bytes_never_crash_the_attribute_reader(data: bytes) -> None:
    """The attribute parser accepts arbitrary bytes without raising."""
    parse_attributes(data)


def test_pyroute2_parses_a_veth_request() -> None:
    """A veth request encodes the name, MAC, MTU, index and namespace correctly."""
    near, far = rt.LinkEnd("t-1", MAC, 1000), rt.LinkEnd("eth0", MAC, 100, 7)
    message = _decoded(ifinfmsg, rt.create_veth(near, far, 1450))
    assert message["index"] == 1000  # type: ignore[index]
    assert message.get_attr("IFLA_IFNAME") == "t-1"  # type: ignore[attr-defined]
    assert message.get_attr("IFLA_MTU") == 1450  # type: ignore[attr-defined]
    info = message.get_attr("IFLA_LINKINFO")  # type: ignore[attr-defined]
    assert info.get_attr("IFLA_INFO_KIND") == "veth"
    peer = info.get_attr("IFLA_INFO_DATA").get_attr("VETH_INFO_PEER")
    assert peer["index"] == 100
    assert peer.get_attr("IFLA_IFNAME") == "eth0"
    assert peer.get_attr("IFLA_ADDRESS") == "02:42:0a:00:01:05"
    assert peer.get_attr("IFLA_NET_NS_FD") == 7


def test_pyroute2_parses_routes_and_neighbours() -> None:
    """An on-link default route and a permanent neighbour are encoded correctly."""
    route = _decoded(rtmsg, rt.replace_route(rt.Route(b"\0\0\0\0", 0, 100, bytes((169, 254, 1, 1)), ADDRESS)))
    assert route["flags"] == rt.RTNH_F_ONLINK  # type: ignore[index]
    assert route.get_attr("RTA_GATEWAY") == "169.254.1.1"  # type: ignore[attr-defined]
    assert route.get_attr("RTA_PREFSRC") == "10.0.1.5"  # type: ignore[attr-defined]
    neighbour = _decoded(ndmsg, rt.replace_neighbour(rt.Neighbour(100, ADDRESS, MAC)))
    assert neighbour["state"] == rt.NUD_PERMANENT  # type: ignore[index]
    assert neighbour.get_attr("NDA_LLADDR") == "02:42:0a:00:01:05"  # type: ignore[attr-defined]


ROUTES = st.builds(
    rt.Route,
    destination=st.binary(min_size=4, max_size=4),
    prefix_length=st.integers(1, 32),
    link=st.integers(1, 1 << 30),
    gateway=st.one_of(st.just(b""), st.binary(min_size=4, max_size=4)),
    source=st.one_of(st.just(b""), st.binary(min_size=4, max_size=4)),
    table=st.integers(1, 1 << 31),
)


@given(ROUTES)
def test_routes_round_trip(route: rt.Route) -> None:
    """Parsing an encoded route returns it unchanged, including table numbers above 255."""
    assert rt.read_route(rt.replace_route(route).body) == route


@given(st.integers(0, 3000))
def test_elements_are_split_below_the_attributes_limit(count: int) -> None:
    """However many elements are added, each message stays below 64 KiB and none is lost."""
    batch = NftBatch("test")
    batch.add_elements("orch", "m", {number.to_bytes(12, "big"): bytes(8) for number in range(count)})
    assert all(len(request.body) < 1 << 16 for request in batch.requests)
    found = sum(len(list(iterate_attributes(parse_attributes(request.body, 4)[3]))) for request in batch.requests)
    assert found == count


@given(st.integers(0, 119))
def test_slot_words_round_trip(slot: int) -> None:
    """Decoding an encoded slot number returns it unchanged."""
    assert read_slot_word(slot_word(slot)) == slot


def test_rule_comments_depend_on_content() -> None:
    """Equal rulesets have equal comments, and different rulesets have different comments."""
    subnet = parse_subnet("10.0.1.0/24", "test")
    routers = [
        router_ruleset(RouterSettings([subnet], ADDRESS, Uplink(n), internal=inner)) for n in (2, 6) for inner in (0, 1)
    ]
    comments = [tuple(rule.comment for rules in router.chains.values() for rule in rules or ()) for router in routers]
    assert len(set(comments)) == 4
    first, again, other = (node_ruleset(family, only_own_links=True) for family in (IPV4, IPV4, IPV6))
    assert first == again != other
    assert task_ruleset(1, 2) != task_ruleset(2, 1)
    assert task_ruleset(1, 2, translate=True) != task_ruleset(1, 2, translate=False)
