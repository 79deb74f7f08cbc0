"""The allocator never assigns a resource twice, and explains failures."""

import ipaddress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_manager.control_loops.allocator.ports import PortAllocations
from orch_manager.ipam.addresses import (
    AllocationError,
    NetworkAllocations,
    SubnetAllocations,
    check_subnet,
    choose_subnet,
)
from orch_manager.ipam.planning import unique_local_pool
from orch_proto.types_pb2 import IpamPool, PortConfig, PublishMode

_INGRESS = PublishMode.PUBLISH_MODE_INGRESS
_HOST = PublishMode.PUBLISH_MODE_HOST


@settings(deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 40)), max_size=200))
def test_no_address_has_two_owners(steps: list[tuple[bool, int]]) -> None:
    """After any allocations and releases, addresses are unique, inside the subnet, and never the gateway."""
    book = SubnetAllocations(IpamPool(subnet="10.1.2.0/27", gateway="10.1.2.1"))
    held: dict[str, str] = {}
    for take, number in steps:
        owner = f"task {number}"
        if not take:
            book.release(owner)
            held.pop(owner, None)
            continue
        try:
            address = book.allocate(owner)
        except AllocationError:
            assert len(held) == 29
            continue
        assert held.setdefault(owner, address) == address
        assert ipaddress.ip_address(address) in book.subnet
        assert address not in ("10.1.2.0", "10.1.2.1", "10.1.2.31")
        assert len(set(held.values())) == len(held)


def test_released_address_is_reused_last() -> None:
    """A client that still uses a dead task's address must not immediately reach another task."""
    book = SubnetAllocations(IpamPool(subnet="10.1.2.0/28", gateway="10.1.2.1"))
    first = book.allocate("a")
    book.release("a")
    others = [book.allocate(f"b{number}") for number in range(12)]
    assert first not in others
    assert book.allocate("c") == first
    with pytest.raises(AllocationError, match="no free address in"):
        book.allocate("d")


@settings(deadline=None)
@given(st.lists(st.integers(20, 28), max_size=12))
def test_chosen_subnets_never_overlap(lengths: list[int]) -> None:
    """Subnets of any size from one pool are disjoint and inside the pool."""
    used: list[ipaddress.IPv4Network] = []
    for length in lengths:
        new = choose_subnet(["10.8.0.0/16"], length, used)
        assert new.subnet_of(ipaddress.IPv4Network("10.8.0.0/16"))
        assert not any(new.overlaps(other) for other in used)
        used.append(new)


def test_subnets_avoid_host_addresses() -> None:
    """No subnet covers a host address, and an exhausted pool is reported."""
    assert str(choose_subnet(["10.0.0.0/8"], 24, [], avoid=["10.0.0.17"])) == "10.0.1.0/24"
    with pytest.raises(AllocationError, match=r"no free subnet of /24 in 10.0.0.0/24"):
        choose_subnet(["10.0.0.0/24"], 24, [ipaddress.IPv4Network("10.0.0.0/25")])
    with pytest.raises(AllocationError, match=r"overlaps 10.0.0.0/25 of network front"):
        check_subnet("10.0.0.0/24", [("front", ipaddress.IPv4Network("10.0.0.0/25"))])


def test_ingress_ports_are_unique() -> None:
    """A port conflict names the owner. Dynamic ports are stable and unique."""
    book = PortAllocations()
    ports, reason = book.allocate("one", [PortConfig(target_port=80, published_port=80, mode=_INGRESS)], [])
    assert [port.published_port for port in ports] == [80]
    assert not reason
    _, reason = book.allocate("two", [PortConfig(target_port=80, published_port=80, mode=_INGRESS)], [])
    assert reason == "port 80/tcp is published by service one"
    requested = [PortConfig(target_port=81, mode=_INGRESS), PortConfig(target_port=82, mode=_INGRESS)]
    first, _ = book.allocate("three", requested, [])
    second, _ = book.allocate("four", requested, [])
    numbers = [port.published_port for port in (*first, *second)]
    assert numbers == [30000, 30001, 30002, 30003]
    again, _ = book.allocate("three", requested, first)
    assert [port.published_port for port in again] == numbers[:2]
    book.release("one")
    assert not book.allocate("two", [PortConfig(target_port=80, published_port=80, mode=_INGRESS)], [])[1]


def test_ingress_and_host_ports_conflict() -> None:
    """An ingress port conflicts with a host-mode port, but two host-mode ports can use different nodes."""
    host, ingress = (PortConfig(target_port=80, published_port=80, mode=mode) for mode in (_HOST, _INGRESS))
    book = PortAllocations()
    assert book.allocate("one", [host], []) == ([host], "")
    assert book.allocate("two", [host], []) == ([host], "")
    assert book.allocate("three", [ingress], [])[1] == "port 80/tcp is published by service one"
    requested = PortConfig(target_port=80, mode=_HOST)
    first, second = (book.allocate(name, [requested, requested], [])[0] for name in ("four", "five"))
    assert len({port.published_port for port in (*first, *second)}) == 4, "dynamic ports are unique across modes"
    assert book.allocate("four", [requested, requested], first)[0] == first


def test_interface_port_conflicts_with_any_address() -> None:
    """A port on an interface conflicts with that port on any address, but not on another interface."""

    def at(host_ip: str) -> PortConfig:
        return PortConfig(target_port=80, published_port=80, mode=_INGRESS, host_ip=host_ip)

    def exclude(first: PortConfig, other: PortConfig) -> bool:
        book = PortAllocations()
        book.reserve("a", [first])
        return bool(book.owner_of(other))

    assert exclude(at("eth1"), at("192.0.2.1"))
    assert exclude(at("::"), at("eth1"))
    assert exclude(at(""), at("eth1"))
    assert not exclude(at("eth1"), at("eth2"))
    assert not exclude(at("192.0.2.1"), at("192.0.2.2"))
    assert not exclude(at("0.0.0.0"), at("2001:db8::1"))


def test_ipv6_allocation() -> None:
    """IPv6 subnets are /64s from the cluster's pool. Each owner gets one stable address per family."""
    pool = unique_local_pool("cluster")
    assert ipaddress.IPv6Network(pool).subnet_of(ipaddress.IPv6Network("fd00::/8"))
    assert pool == unique_local_pool("cluster") != unique_local_pool("other")
    first = choose_subnet([pool], 64, [ipaddress.IPv4Network("10.0.0.0/24")])
    second = choose_subnet([pool], 64, [first])
    assert first.prefixlen == 64
    assert not first.overlaps(second)
    with pytest.raises(AllocationError, match="no free subnet of /64"):
        choose_subnet([str(first)], 64, [first])
    gateway = str(first.network_address + 1)
    book = NetworkAllocations(
        [IpamPool(subnet="10.1.2.0/28", gateway="10.1.2.1"), IpamPool(subnet=str(first), gateway=gateway)]
    )
    ipv4, ipv6 = book.allocate("a")
    assert (ipv4, ipv6) == ("10.1.2.2", str(first.network_address + 2))
    assert book.allocate("a") == [ipv4, ipv6]
    assert book.with_prefix(ipv6) == f"{ipv6}/64"
    assert not book.claim("b", ipv6)
    assert book.claim("b", str(first.network_address + 9))
    assert not book.claim("b", "fd99::9")
    book.release("a")
    assert book.claim("b", ipv6)


@pytest.mark.parametrize("text", ["fe80::/64", "ff02::/64", "169.254.7.0/24", "127.0.0.0/16"])
def test_reserved_subnets_are_rejected(text: str) -> None:
    """Tasks cannot use link-local, loopback or multicast addresses."""
    with pytest.raises(AllocationError, match="is reserved for special use"):
        check_subnet(text, ())
