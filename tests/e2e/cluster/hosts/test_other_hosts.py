"""orch behind firewalld and plain rules, and without IPv4, set up by running only the commands that orch prints."""

from pathlib import Path

import pytest

from orch_proto import defaults
from support.hosts.outside import fetch, url
from support.hosts.real_hosts import IPTABLES
from support.hosts.rented_servers import PAGE, PUBLISHED_PORT, RentedServers, rented_servers

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

#: The rules of Oracle Cloud's Ubuntu images, with fewer of its services.
ORACLE_RULES = """\
*filter
:INPUT ACCEPT
:FORWARD ACCEPT
:OUTPUT ACCEPT
:InstanceServices -
-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p icmp -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -p udp --sport 123 -j ACCEPT
-A INPUT -p tcp -m state --state NEW -m tcp --dport 22 -j ACCEPT
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-A FORWARD -j REJECT --reject-with icmp-host-prohibited
-A OUTPUT -d 169.254.0.0/16 -j InstanceServices
-A InstanceServices -d 169.254.0.2/32 -p tcp -m owner --uid-owner 0 -m tcp --dport 3260 -j ACCEPT
-A InstanceServices -d 169.254.2.0/24 -p tcp -m owner --uid-owner 0 -m tcp --dport 3260 -j ACCEPT
-A InstanceServices -d 169.254.169.254/32 -p udp -m udp --dport 53 -j ACCEPT
-A InstanceServices -d 169.254.169.254/32 -p tcp -m tcp --dport 80 -j ACCEPT
-A InstanceServices -d 169.254.0.0/16 -p tcp -m tcp -j REJECT --reject-with tcp-reset
-A InstanceServices -d 169.254.0.0/16 -p udp -m udp -j REJECT --reject-with icmp-port-unreachable
COMMIT
"""
#: Debian's /etc/nftables.conf, as an administrator fills it in. Loading it also deletes orch's own tables.
NFTABLES_CONF = """\
flush ruleset
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop;
    iif lo accept
    ct state established,related accept
    meta l4proto ipv6-icmp accept
    tcp dport 22 accept
  }
  chain forward { type filter hook forward priority filter; policy drop; }
  chain output { type filter hook output priority filter; }
}
"""


def create_cluster(servers: RentedServers) -> None:
    """Creates a cluster of two hosts with closed firewalls."""
    first, second = servers.hosts
    servers.open_firewall(first, servers.init())
    servers.open_firewall(second, servers.join(second))


def set_up_behind_firewalls(servers: RentedServers) -> None:
    """Creates a cluster and deploys the stack, whose published port must stay closed until the user opens it."""
    create_cluster(servers)
    deployed = servers.deploy()
    assert not servers.outside.can_connect(servers.hosts[0].address, PUBLISHED_PORT)
    for host in servers.hosts:
        servers.open_firewall(host, deployed)
    check(servers)


def check(servers: RentedServers) -> None:
    """Checks that all traffic flows, and that the manager's port is closed to the outside host."""
    servers.check_traffic()
    assert not servers.outside.can_connect(servers.hosts[0].address, defaults.MANAGER_PORT)
    servers.check_status()


@pytest.mark.parametrize("packages", ["firewalls", "firewalls-debian-13"])
def test_firewalld(tmp_path: Path, busybox: str, packages: str) -> None:
    """A cluster works behind firewalld, also after a reload. Uninstalling restores firewalld's settings."""
    settings = "firewall-cmd --list-all-zones; firewall-cmd --list-all-policies; firewall-cmd --get-ipsets"
    with rented_servers(tmp_path, busybox, 2, (*IPTABLES, "firewall-cmd"), packages) as servers:
        first = servers.hosts[0]
        for host in servers.hosts:
            host.start_firewalld()
            host.shell("firewall-cmd --permanent --add-interface eth0; firewall-cmd --reload")  # as NetworkManager does
        settings_before = first.shell(settings, quiet=True).stdout
        create_cluster(servers)
        # By default, firewalld accepts every connection that DNAT forwards, so the published port needs no rule.
        assert servers.deploy().status == 0
        check(servers)
        for host in servers.hosts:
            host.shell("firewall-cmd --reload")
        check(servers)
        first.uninstall_orch()
        assert first.shell(settings, quiet=True).stdout == settings_before
        first.shell("firewall-cmd --reload")
        assert first.shell(settings, quiet=True).stdout == settings_before


@pytest.mark.parametrize(
    ("load", "rules"), [("iptables-restore", ORACLE_RULES), ("nft -f -", NFTABLES_CONF)], ids=["oracle", "nftables"]
)
def test_plain_rules(tmp_path: Path, busybox: str, load: str, rules: str) -> None:
    """A cluster works behind rules from a file, also after the file is loaded again. Uninstalling restores them."""
    listing = "iptables -S" if rules == ORACLE_RULES else "nft list table inet filter"
    with rented_servers(tmp_path, busybox, 2, IPTABLES if rules == ORACLE_RULES else ()) as servers:
        first = servers.hosts[0]
        for host in servers.hosts:
            host.shell(load, stdin=rules)
        rules_before = first.shell(listing).stdout
        set_up_behind_firewalls(servers)
        assert fetch(first.node.namespace_path, url("127.0.0.1", PUBLISHED_PORT)) == PAGE
        for host in servers.hosts:
            host.shell(load, stdin=rules)
        check(servers)
        first.uninstall_orch()
        assert first.shell(listing).stdout == rules_before


@pytest.mark.parametrize("firewall", ["none", "ufw"])
def test_ipv6_only(tmp_path: Path, busybox: str, firewall: str) -> None:
    """A cluster works with the default settings on hosts that have no IPv4 address."""
    with rented_servers(tmp_path, busybox, 2, (*IPTABLES, "ufw")) as servers:
        servers.use_only_ipv6()
        if firewall == "ufw":
            for host in servers.hosts:
                host.enable_ufw()
            set_up_behind_firewalls(servers)
        else:
            assert "'[fd85::1]:2377'" in servers.init().stdout, "without quotes, zsh takes the address for a pattern"
            servers.join(servers.hosts[1])
            assert servers.deploy().status == 0
            servers.check_traffic()
            servers.check_status()
