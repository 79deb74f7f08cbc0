"""Which published ports use the proxy instead of NAT."""

import pytest
from msgspec.structs import replace

from orch_network.addresses import IPV4, IPV6, Family
from orch_network.protocol import PublishedPort
from orch_network.proxy.config import proxy_addresses

PORT = PublishedPort("tcp", 8080, "net1", "web", 80)


@pytest.mark.parametrize(
    ("host_ip", "families", "expected"),
    [
        ("", [IPV4, IPV6], ()),
        ("", [IPV4], ("::",)),
        ("", [IPV6], ("0.0.0.0",)),
        ("192.0.2.1", [IPV4], ()),
        ("::1", [IPV4], ("::1",)),
        ("::", [IPV4], ("::",)),
    ],
)
def test_proxy_serves_the_family_that_the_network_lacks(
    host_ip: str, families: list[Family], expected: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy listens only for TCP, on the port's addresses in the missing family."""
    monkeypatch.setattr("os.path.exists", lambda _path: True)
    port = replace(PORT, host_ip=host_ip)
    assert proxy_addresses(port, families) == expected
    assert proxy_addresses(replace(port, protocol="udp"), families) == ()


def test_a_host_without_ipv6_needs_no_proxy_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """An IPv4-only network needs no proxy on a host without IPv6."""
    monkeypatch.setattr("os.path.exists", lambda _path: False)
    assert proxy_addresses(PORT, [IPV4]) == ()


def test_proxy_protocol_uses_the_proxy_in_both_families() -> None:
    """A port with the PROXY protocol uses the proxy on all of its addresses."""
    port = replace(PORT, proxy_protocol=2)
    assert proxy_addresses(port, [IPV4, IPV6]) == ("",)
    assert proxy_addresses(replace(port, host_ip="192.0.2.1"), [IPV4]) == ("192.0.2.1",)
