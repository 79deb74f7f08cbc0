"""Merging subnets changes the number of routes, but never which addresses they cover."""

from ipaddress import IPv4Network, collapse_addresses

from hypothesis import given
from hypothesis import strategies as st

from orch_network.addresses import IPV4, IPV6, Subnet, merge_subnets, parse_subnet


def subnets(*texts: str) -> set[Subnet]:
    return {parse_subnet(text, "subnet", IPV6 if ":" in text else IPV4) for text in texts}


@given(st.lists(st.tuples(st.integers(0, 31), st.integers(21, 24)), max_size=40))
def test_merged_subnets_agree_with_the_standard_library(drawn: list[tuple[int, int]]) -> None:
    """Adjacent, nested and repeated subnets become the fewest subnets that have the same addresses."""
    networks = [IPv4Network(f"10.0.{number}.0/{length}", strict=False) for number, length in drawn]
    assert merge_subnets(subnets(*map(str, networks))) == subnets(*map(str, collapse_addresses(networks)))


def test_families_are_merged_separately_and_never_into_a_default_route() -> None:
    """IPv6 subnets merge too, but not with IPv4 subnets that have the same leading bits."""
    mixed = subnets("10.0.0.0/24", "a00:100::/24", "fd00:0:0:2::/64", "fd00:0:0:3::/64")
    assert merge_subnets(mixed) == subnets("10.0.0.0/24", "a00:100::/24", "fd00:0:0:2::/63")
    everything = subnets(*(f"{number}.0.0.0/8" for number in range(256)))
    assert merge_subnets(everything) == everything
