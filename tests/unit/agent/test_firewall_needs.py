"""The rules that a node needs in its host's firewall. tests/e2e/cluster/hosts/test_openings.py runs such rules."""

import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from orch_agent.firewall.monitor import is_remote_address
from orch_agent.firewall.needs import FirewallFacts, is_obsolete, node_needs, port_rules
from orch_agent.firewall.ports import IncomingPort
from orch_agent.firewall.record import FirewallRecord, RecordedRule, RecordFile
from orch_agent.firewall.rules import Firewall, Firewalld, Iptables, NftTable, Ufw
from orch_model.network.firewall_openings import JOIN, NODES, ROUTES, TASKS
from orch_network.kernel.nftables import Hook

CHAINS = {Hook.INPUT: ("INPUT",), Hook.FORWARD: ("FORWARD",)}
UFW = Ufw("ufw", CHAINS, accepts_mark=True)
IPTABLES = Iptables("iptables", CHAINS, accepts_mark=True)
NFTABLES = NftTable("nftables", CHAINS, accepts_mark=True)
FIREWALLD = Firewalld("firewalld", {Hook.INPUT: ("filter_INPUT",)}, accepts_mark=False)
WEB = IncomingPort("tcp", 8080, "shop_web", is_forwarded=True)
MANAGER = FirewallFacts(
    is_manager=True,
    addresses=frozenset({"10.0.0.2", "2001:db8::3"}),
    published=(("shop:8080/tcp", WEB),),
    published_keys=frozenset({"shop:8080/tcp"}),
)


def commands(firewall: Firewall, key: str, facts: FirewallFacts = MANAGER) -> list[str]:
    return [rule.add for need in node_needs(facts, [firewall]) if need.key == key for rule in need.rules]


@pytest.mark.parametrize("firewall", [UFW, IPTABLES, NFTABLES])
def test_a_firewall_that_accepts_the_mark_needs_no_rules_for_tasks_and_nodes(firewall: Firewall) -> None:
    assert not commands(firewall, TASKS) + commands(firewall, NODES)
    unmarked = replace(firewall, accepts_mark=False)
    assert commands(unmarked, TASKS)
    assert all(re.search("10.0.0.2|2001:db8::3", command) for command in commands(unmarked, NODES))


@pytest.mark.parametrize("firewall", [UFW, IPTABLES, NFTABLES])
def test_a_published_port_opens_no_forwarding_to_other_programs(firewall: Firewall) -> None:
    """Docker's container with the same port number must stay behind the firewall."""
    (rule,) = port_rules([replace(WEB, protocol="udp")], [firewall])
    assert "orn-" in rule.add
    assert "orch: shop_web" in rule.add


def test_each_program_of_iptables_gets_only_the_addresses_of_its_version() -> None:
    ip6tables = Iptables("ip6tables", CHAINS, accepts_mark=False, ip_version=6)
    assert ["-s 2001:db8::3" in command for command in commands(ip6tables, NODES)] == [True] * 3


def test_a_port_at_one_address_is_opened_only_there() -> None:
    private = replace(WEB, is_forwarded=False, host_ip="10.0.0.1")
    for firewall in (UFW, IPTABLES, NFTABLES, FIREWALLD):
        assert all("10.0.0.1" in rule.add.partition("orch:")[0] for rule in port_rules([private], [firewall]))


def test_a_name_cannot_become_a_command() -> None:
    hostile = replace(WEB, purpose="a'; reboot; \"$(reboot)|")
    for rule in port_rules([hostile], [UFW, IPTABLES, NFTABLES]):
        assert not {";", "$"} & set(rule.add + rule.remove)
        assert shlex.split(rule.add)


def test_the_address_of_another_node_cannot_become_a_command() -> None:
    """Python accepts any text as the zone of an IPv6 address."""
    assert is_remote_address("2001:db8::3")
    assert not is_remote_address("2001:db8::3%$(reboot)")


def test_the_join_port_is_open_only_on_a_manager() -> None:
    worker = replace(MANAGER, is_manager=False)
    assert commands(UFW, JOIN)
    assert not commands(UFW, JOIN, worker)
    assert is_obsolete(JOIN, "", worker)


def test_nothing_is_obsolete_before_the_first_assignments() -> None:
    """After a reboot, the node does not know its ports and the other nodes yet."""
    recorded = [("shop:8080/tcp", ""), (NODES, "10.0.0.2"), (ROUTES, ""), (TASKS, "")]
    starting = FirewallFacts(is_manager=True)
    assert not any(is_obsolete(key, address, starting) for key, address in recorded)
    alone = replace(starting, published_keys=frozenset())
    assert [is_obsolete(key, address, alone) for key, address in recorded] == [True, True, False, False]


def test_the_script_for_uninstalling_removes_only_the_rules_that_orch_has_added(tmp_path: Path) -> None:
    ours, theirs = port_rules([WEB], [UFW])
    rules = [RecordedRule("shop", "", ours, is_ours=True), RecordedRule("shop", "", theirs, is_ours=False)]
    RecordFile(tmp_path).save(FirewallRecord({"shop"}, rules))
    assert (tmp_path / "firewall-undo.sh").read_text() == f"{ours.remove}\n"
    assert RecordFile(tmp_path).load().rules == rules


def test_a_damaged_record_opens_nothing(tmp_path: Path) -> None:
    (tmp_path / "firewall.json").write_text('{"agreed": ["nod')
    assert RecordFile(tmp_path).load() == FirewallRecord()
