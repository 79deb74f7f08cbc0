"""The address that `orch cluster init` chooses on the hosts of various providers."""

import pytest

from orch_agent.host.interfaces import HostAddress, cluster_addresses

PUBLIC = HostAddress("203.0.113.5", "eth0")
LOCAL_NETWORKS = [
    HostAddress("127.0.0.1", "lo"),
    HostAddress("10.255.255.254", "lo"),
    HostAddress("172.17.0.1", "docker0", "bridge"),
    HostAddress("192.168.122.1", "virbr0", "bridge"),
    HostAddress("192.168.56.1", "vboxnet0"),
    HostAddress("10.8.0.2", "wg0", "wireguard"),
    HostAddress("100.101.102.103", "tailscale0", "tun"),
    HostAddress("fd7a:115c:a1e0::1", "tailscale0", "tun"),
    HostAddress("10.244.0.0", "flannel.1", "vxlan"),
    HostAddress("169.254.0.2", "idrac"),
    HostAddress("10.7.0.1", "eth7", is_dependable=False),
]
#: The first address is the source of the default route.
HOSTS = {
    "only a public address": ([PUBLIC], "203.0.113.5"),
    "behind NAT": ([HostAddress("172.31.5.5", "ens5"), HostAddress("10.0.0.5", "ens6")], "172.31.5.5"),
    "a private network": ([PUBLIC, HostAddress("10.0.0.2", "enp7s0")], "10.0.0.2"),
    "a private VLAN": ([PUBLIC, HostAddress("10.0.0.2", "eth0.4000", "vlan")], "10.0.0.2"),
    "an anchor address": ([PUBLIC, HostAddress("10.18.0.5", "eth0")], "203.0.113.5"),
    "an anchor and a VPC": (
        [PUBLIC, HostAddress("10.18.0.5", "eth0"), HostAddress("10.110.0.2", "eth1")],
        "10.110.0.2",
    ),
    "a bridge as the uplink": ([HostAddress("192.168.1.5", "vmbr0", "bridge")], "192.168.1.5"),
    "a VPN with the default route": ([HostAddress("10.2.0.2", "wg1", "wireguard"), PUBLIC], "203.0.113.5"),
    "only IPv6": ([HostAddress("2001:db8::5", "eth0"), HostAddress("fd00::5", "eth1")], "fd00::5"),
    "a temporary IPv6 address": (
        [HostAddress("2001:db8::77", "eth0", is_dependable=False), HostAddress("2001:db8::5", "eth0")],
        "2001:db8::5",
    ),
    "both IP versions": ([PUBLIC, HostAddress("fd00::5", "eth1"), HostAddress("10.0.0.2", "eth1")], "10.0.0.2"),
}


@pytest.mark.parametrize("host", HOSTS)
def test_a_private_address_on_a_real_interface_is_preferred(host: str) -> None:
    """The addresses of bridges and VPNs are not even offered."""
    addresses, expected = HOSTS[host]
    found = cluster_addresses([*LOCAL_NETWORKS, *addresses], addresses[0].address)
    assert found[0].address == expected
    assert not set(found) & set(LOCAL_NETWORKS)
