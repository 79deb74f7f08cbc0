"""Rules and batches of set elements, applied by the real kernel."""

import errno
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from orch_kernel import KernelError
from orch_network.addresses import IPV4, IPV6, Family, parse_subnet
from orch_network.datapath.rules.node import node_ruleset
from orch_network.datapath.rules.router import RouterSettings, router_ruleset
from orch_network.datapath.rules.ruleset import ElementSet, Rule, Ruleset
from orch_network.datapath.rules.task import task_ruleset
from orch_network.datapath.tables import install, remove, repair_elements, repair_ruleset
from orch_network.datapath.uplink import Uplink
from orch_network.kernel import libnftables
from orch_network.kernel.netlink import NetlinkSocket
from orch_network.kernel.nftables import Chain, Nftables
from orch_network.limits import TABLE
from support.network.netlab import tool
from support.process_state import in_network_namespace

if TYPE_CHECKING:
    from support.network.lab import Lab

PORT_MAP = ElementSet("places", "type ipv4_addr . inet_service : ipv4_addr", "a test")


@pytest.fixture
def nftables(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nftables]:
    """Yields a table with an empty map, accessed through a socket with the kernel's default buffer limit."""
    monkeypatch.setattr("orch_network.kernel.netlink._BUFFER_BYTES", 212_992)  # the default net.core.wmem_max
    nftables = in_network_namespace(lab.client_path, Nftables)
    install(nftables, Ruleset(chains={Chain("user"): None}, sets=(PORT_MAP,)))
    yield nftables
    nftables.close()


def test_batch_is_atomic(nftables: Nftables) -> None:
    """An error in the middle of a batch rolls it back and does not affect the next batch."""
    good = {b"\1" * 8: b"\2" * 4}
    batch = nftables.batch("try")
    batch.add_elements(TABLE, PORT_MAP.name, good)
    batch.add_elements(TABLE, "nowhere", good)
    batch.add_elements(TABLE, "nowhere either", good)
    batch.add_elements(TABLE, PORT_MAP.name, {b"\3" * 8: b"\4" * 4})
    with pytest.raises(KernelError) as refused:
        nftables.commit(batch)
    assert refused.value.number == errno.ENOENT
    assert nftables.elements(TABLE, PORT_MAP.name) == {}
    again = nftables.batch("try again")
    again.add_elements(TABLE, PORT_MAP.name, good)
    nftables.commit(again)
    assert nftables.elements(TABLE, PORT_MAP.name) == good


def test_more_elements_than_a_message_can_hold_are_repaired(nftables: Nftables) -> None:
    """A large map is restored after it loses all elements, as happens with ``nft flush ruleset``."""
    expected = {number.to_bytes(8, "big"): number.to_bytes(4, "big") for number in range(30_000)}
    assert repair_elements(nftables, {PORT_MAP.name: expected}) == ["30000 elements of places differed"]
    assert repair_elements(nftables, {PORT_MAP.name: expected}) == []


def test_a_refused_rule_changes_nothing(nftables: Nftables) -> None:
    """The error has the library's reason."""
    with pytest.raises(KernelError, match="syntax error"):
        repair_ruleset(nftables, Ruleset({Chain("new"): [Rule("good", "drop"), Rule("bad", "nonsense")]}))
    assert list(nftables.chains(TABLE)) == ["user"]


def test_the_library_never_sees_foreign_tables(lab: Lab, nftables: Nftables, monkeypatch: pytest.MonkeyPatch) -> None:
    """It crashes on the sets of a newer nft, which a task with NET_ADMIN or a program on the host may use."""
    tool(lab.client_path, "nft", "flush ruleset; add table ip vpn")
    run, seen = libnftables.run, []

    def record(commands: str, description: str, beside: NetlinkSocket) -> None:
        seen.append(Nftables(IPV4, beside).tables())
        run(commands, description, beside)

    monkeypatch.setattr(libnftables, "run", record)
    assert repair_ruleset(nftables, task_ruleset(1, 2)) == ["table orch was missing"]
    assert seen == [[]]


@pytest.mark.parametrize("family", [IPV4, IPV6], ids=["ip", "ip6"])
def test_every_rule_loads_and_shows_its_purpose(lab: Lab, nftables: Nftables, family: Family) -> None:
    """It lands in the socket's namespace, not the caller's, and is recognised afterwards. A repair makes the same."""
    subnet = parse_subnet(family.pick("10.0.1.0/24", "fd00::/64"), "subnet", family)
    router = RouterSettings([subnet], subnet.network, Uplink(1), subnet.network, internal=True, isolated=True)
    rulesets = [node_ruleset(family, only_own_links=True), router_ruleset(router)]
    if family is IPV4:
        rulesets += [task_ruleset(1, 2), task_ruleset(1, 2, translate=True)]
    nftables = nftables.for_family(family)
    for ruleset in rulesets:
        remove(nftables)
        install(nftables, ruleset)
        assert repair_ruleset(nftables, ruleset) == []
        listing = tool(lab.client_path, "nft", "list", "ruleset")
        assert all(rule.purpose in listing for rules in ruleset.chains.values() for rule in rules or ())
        remove(nftables)
        repair_ruleset(nftables, ruleset)
        assert tool(lab.client_path, "nft", "list", "ruleset") == listing


def test_a_chain_of_the_wrong_type_is_replaced(lab: Lab, nftables: Nftables) -> None:
    """It gets its hook and its rules in one repair."""
    tool(lab.client_path, "nft", "add chain ip orch answers; add rule ip orch answers drop")
    assert "chain answers was of the wrong type" in repair_ruleset(nftables, task_ruleset(1, 2))
    assert repair_ruleset(nftables, task_ruleset(1, 2)) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["orch_network.netd --node a --root root", "orch_agent.orchd --state-dir=state --run-dir=run"]
)
def test_a_node_does_not_start_without_the_library(lab: Lab, tmp_path: Path, command: str) -> None:
    """It says what to install, and creates nothing."""
    broken = tmp_path / "libnftables.so.1"
    broken.touch()
    argv = ["nsenter", f"--net={lab.node_path}", "env", f"LD_LIBRARY_PATH={tmp_path}", sys.executable, "-m"]
    result = subprocess.run(
        [*argv, *command.split()], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode == 1
    assert "apt install nftables" in result.stderr
    assert "Traceback" not in result.stderr
    assert list(tmp_path.iterdir()) == [broken]


CROWDED_PROCESS = """
import os, resource
from orch_network.datapath.rules.task import task_ruleset
from orch_network.datapath.tables import repair_ruleset
from orch_network.kernel import libnftables
from orch_network.kernel.nftables import Nftables

resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
libnftables.load()
nftables = Nftables()
for port in range(1, 4):
    while os.dup(2) < 1024:
        pass
    before = len(os.listdir("/proc/self/fd"))
    assert repair_ruleset(nftables, task_ruleset(port, port))
    assert len(os.listdir("/proc/self/fd")) == before
"""


@pytest.mark.slow
def test_rules_load_in_a_process_with_many_descriptors(lab: Lab) -> None:
    """Tasks, ports and DNS queries can use up the descriptors that the library's select(2) accepts."""
    subprocess.run(["nsenter", f"--net={lab.client_path}", sys.executable, "-c", CROWDED_PROCESS], check=True)


def test_the_nodes_sets_suit_older_versions_of_nft(lab: Lab, nftables: Nftables) -> None:
    """Those crash on the expressions that newer ones store with a set, and cannot save a set of a raw payload."""
    repair_ruleset(nftables, Ruleset({}, [ElementSet("typed", "typeof ip saddr : ip daddr", "a map")]))
    repair_ruleset(nftables, node_ruleset(IPV4, only_own_links=True))
    listing = tool(lab.client_path, "nft", "list", "ruleset")
    assert [line.strip() for line in listing.splitlines() if "typeof" in line] == ["typeof tcp sequence"]
    assert 'comment "a map"' in listing
